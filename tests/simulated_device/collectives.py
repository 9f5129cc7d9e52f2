"""The collective backend of the simulated device. gloo moves the data."""

import torch
from torch import distributed
from torch._C._distributed_c10d import _create_work_from_future
from torch.utils._pytree import tree_map

from tests.simulated_device.memory import host_view, is_on_device
from tests.simulated_device.streams import finish_queued_copies

BACKEND = "simccl"


class SimulatedProcessGroup(distributed.ProcessGroup):
    """Refuses tensors of the CPU, and waits for all ranks at shutdown."""

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._gloo = distributed.ProcessGroupGloo(store, rank, size, timeout)
        self._group_name = ""

    def allreduce(self, tensors, opts=None):
        return _finish(self._gloo.allreduce(_views(tensors), opts or distributed.AllreduceOptions()), tensors)

    def broadcast(self, tensors, opts=None):
        return _finish(self._gloo.broadcast(_views(tensors), opts or distributed.BroadcastOptions()), tensors)

    def allgather(self, output_tensors, input_tensors, opts=None):
        return _finish(self._gloo.allgather(_views(output_tensors), _views(input_tensors)), output_tensors)

    def barrier(self, opts=None):
        return _finish(self._gloo.barrier(), [])

    def shutdown(self):
        self._gloo.barrier().wait()

    def getBackendName(self):
        return BACKEND

    @property
    def group_name(self):
        return self._group_name

    def _set_group_name(self, name):
        self._group_name = name


def _views(tensors):
    def view(tensor):
        if not is_on_device(tensor):
            raise RuntimeError("No backend type associated with device type cpu")
        return host_view(tensor)

    finish_queued_copies()
    return tree_map(view, tensors)


def _finish(work, result):
    work.wait()
    torch.sim.counts["collectives"] += 1
    future = torch.futures.Future()
    future.set_result(result)
    return _create_work_from_future(future)
