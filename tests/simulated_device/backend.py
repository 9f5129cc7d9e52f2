"""Registers the simulated device as torch's PrivateUse1 backend. Each operator runs the CPU's kernel on its memory."""

import contextlib
import functools
import types

import torch
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from tests.simulated_device import streams
from tests.simulated_device.collectives import BACKEND, SimulatedProcessGroup
from tests.simulated_device.memory import device_view, host_view, is_on_device, run_cpu_kernel
from tests.simulated_device.streams import Allocation, thread_state

aten = torch.ops.aten
_VIEWS = {aten.as_strided.default, aten.view.default, aten._reshape_alias.default, aten.unfold.default}
_INDEXING = {aten.index.Tensor, aten.index.Tensor_out, aten._index_put_impl_.default}  # CUDA takes indices of the CPU
_READ_BY_HOST = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
_registered = {}  # the bytes of pinned memory, by its address
_libraries = []  # torch removes the kernels of a library that is garbage collected


class DeviceModule(types.ModuleType):
    """`torch.sim`: the part of `torch.cuda` that every accelerator has.

    Attributes:
        counts: `bytes_to_device`, `bytes_to_host`, `transfers`, `collectives`, `races`, and the
            waits for the device, which include blocking copies: `waits` of the threads that have used the default
            stream, and `background_waits` of the others.
        has_bfloat16, is_capturing, memory_bytes: tests set these to imitate an old GPU, the capture of a graph, or a
            small GPU.
        has_faulty_streams: a test sets this so that queued copies from and to the host do nothing.
        can_register_memory: a test clears this so that existing memory cannot be pinned.
    """

    Event = streams.Event
    Stream = streams.Stream

    def __init__(self):
        super().__init__("torch.sim")
        self.counts = streams.counts
        self.generator = torch.Generator()
        self.has_bfloat16 = True
        self.is_capturing = False
        self.memory_bytes = 2**34
        self.has_faulty_streams = False
        self.can_register_memory = True
        self.sync_debug_mode = "default"

    def is_available(self):
        return True

    is_initialized = is_available

    def _is_in_bad_fork(self):
        return False

    def init(self):
        pass

    def device_count(self):
        return 2

    def current_device(self):
        return thread_state.device_index

    def set_device(self, device):
        thread_state.device_index = device if isinstance(device, int) else torch.device(device).index or 0

    @contextlib.contextmanager
    def device(self, device):
        before = self.current_device()
        self.set_device(device)
        try:
            yield
        finally:
            self.set_device(before)

    def current_stream(self, device=None):
        return thread_state.stream

    def set_stream(self, stream):
        thread_state.stream = stream

    @contextlib.contextmanager
    def stream(self, stream):
        before = thread_state.stream
        thread_state.stream = stream or before
        try:
            yield
        finally:
            thread_state.stream = before

    def cudart(self):
        return self

    def cudaHostRegister(self, address, num_bytes, flags):
        """Returns 0 for success."""
        if not self.can_register_memory:
            return 1
        assert not any(address < begin + size and begin < address + num_bytes for begin, size in _registered.items())
        _registered[address] = num_bytes
        return 0

    def cudaHostUnregister(self, address):
        del _registered[address]

    def sleep(self, seconds):
        """Keeps the current stream busy, as `torch.cuda._sleep` does. The host runs up to three such calls ahead."""
        thread_state.stream.sleep(seconds)

    def set_sync_debug_mode(self, mode):
        self.sync_debug_mode = mode

    def is_current_stream_capturing(self):
        return self.is_capturing

    def synchronize(self, device=None):
        all_work = streams.Stream()
        for stream in list(streams.used_streams):
            all_work.wait_stream(stream)
        all_work.synchronize()

    def get_device_name(self, device=None):
        return "Simulated"

    def mem_get_info(self, device=None):
        return max(0, self.memory_bytes - Allocation.total_bytes), self.memory_bytes

    def memory_allocated(self, device=None):
        return Allocation.total_bytes

    def max_memory_allocated(self, device=None):
        return Allocation.peak_bytes

    memory_reserved = memory_allocated
    max_memory_reserved = max_memory_allocated

    def reset_peak_memory_stats(self, device=None):
        Allocation.peak_bytes = Allocation.total_bytes

    def get_amp_supported_dtype(self):
        return [torch.float16, torch.bfloat16]

    def is_bf16_supported(self):
        return self.has_bfloat16

    def manual_seed_all(self, seed):
        self.generator.manual_seed(seed)

    def get_rng_state(self, device=None):
        return self.generator.get_state()

    def set_rng_state(self, state, device=None):
        self.generator.set_state(state)

    def get_rng_state_all(self):
        return [self.get_rng_state(index) for index in range(self.device_count())]

    def set_rng_state_all(self, states):
        self.set_rng_state(states[0])


def register():
    _setup_privateuseone_for_python_backend("sim", backend_module=DeviceModule())
    torch.distributed.Backend.register_backend(BACKEND, SimulatedProcessGroup, devices=["sim"])
    fallbacks, kernels = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    _libraries.extend([fallbacks, kernels])
    fallbacks.fallback(_dispatch, "PrivateUse1")
    fallbacks.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")  # autocast changes no dtype
    kernels.impl(aten.copy_.default, _copy, "PrivateUse1")
    kernels.impl(aten._foreach_copy_.default, _foreach_copy, "PrivateUse1")
    # As with CUDA, `model.to(device)` then keeps the Parameter objects, which an optimizer may hold.
    kernels.impl(aten._has_compatible_shallow_copy_type.default, lambda *_: True, "PrivateUse1")
    for operator in (aten.convolution.default, aten.convolution_backward.default):  # their defaults pick a backend
        kernels.impl(operator, functools.partial(_dispatch, operator), "PrivateUse1")
    torch.Tensor.pin_memory = _pin_memory  # a backend in Python has no allocator for pinned memory
    torch.Tensor.is_pinned = _is_pinned
    torch.Tensor.record_stream = lambda tensor, stream: Allocation.of(tensor).recorded_streams.add(stream)


def _pin_memory(tensor):
    if tensor.device.type != "cpu":
        raise RuntimeError(f"cannot pin a tensor of {tensor.device}: only dense CPU tensors can be pinned")
    pinned = tensor.clone()
    pinned.untyped_storage().is_page_locked = True
    return pinned


def _is_pinned(tensor):
    first, end = tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes
    for begin, size in [*_registered.items()]:
        if begin < end and first < begin + size:
            assert begin <= first < end <= begin + size, "CUDA refuses a copy that is pinned only in part"
            return True
    return hasattr(tensor.untyped_storage(), "is_page_locked")


def _copy(target, source, non_blocking=False):
    streams.queue_operator("copy_", reads=filter(is_on_device, [source]), writes=filter(is_on_device, [target]))
    to, values = (host_view(tensor) if is_on_device(tensor) else tensor.detach() for tensor in (target, source))
    if is_on_device(target) == is_on_device(source):
        to.copy_(values)
        return target
    is_to_host = is_on_device(source)
    streams.counts["transfers"] += 1
    streams.counts["bytes_to_host" if is_to_host else "bytes_to_device"] += source.nbytes
    on_host, on_device = (to, values) if is_to_host else (values, to)
    if not (on_host.is_pinned() and non_blocking and on_host.is_contiguous()):  # CUDA goes through pageable memory
        thread_state.stream.synchronize()
        to.copy_(values)
    elif not torch.sim.has_faulty_streams:
        streams.copy_late(on_host, on_device, is_to_host=is_to_host)
    return target


def _foreach_copy(targets, sources, non_blocking=False):
    if len({target.dtype for target in targets}) > 1:
        raise RuntimeError("_foreach_copy_ got several dtypes: up to torch 2.10, CUDA writes all as the first one")
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source, non_blocking)


def _dispatch(operator, *args, **kwargs):
    if operator in _VIEWS:
        return run_cpu_kernel(operator, *args, **kwargs)
    tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
    is_mixed = any(not is_on_device(tensor) and tensor.dim() for tensor in tensors)  # CUDA takes scalars of the CPU
    if is_mixed and not (operator in _INDEXING and is_on_device(args[0])):
        raise RuntimeError(f"Expected all tensors to be on the same device, but found sim:0 and cpu in {operator}")
    must_wait = is_mixed if operator in _INDEXING else not _READ_BY_HOST.isdisjoint(operator.tags)
    if operator is aten.resize_.default and torch.Size(args[1]).numel() > args[0].numel():
        args[0].data = device_view(torch.empty(args[1], dtype=args[0].dtype, **kwargs))
        return args[0]
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    with torch.no_grad(), _device_generator() if is_random else contextlib.nullcontext():
        result = _run_on_host(operator, _wrap_numbers(operator, args), kwargs)
    changed = [args[index] if index < len(args) else kwargs.get(name) for index, name in _written_arguments(operator)]
    writes = filter(is_on_device, tree_leaves((result, changed)))
    streams.queue_operator(operator, reads=filter(is_on_device, tensors), writes=writes)
    if must_wait:
        thread_state.stream.synchronize()
    return result


@functools.cache
def _written_arguments(operator):
    arguments = enumerate(operator._schema.arguments)
    return [(index, each.name) for index, each in arguments if each.alias_info and each.alias_info.is_write]


def _wrap_numbers(operator, args):
    """Turns numbers back into tensors where the operator needs them. torch has unwrapped the 3 of `tensor & 3`."""
    if torch._C._should_allow_numbers_as_tensors(operator.overloadpacket.__name__):
        return args
    pairs = zip(args, operator._schema.arguments, strict=False)
    return [
        torch.tensor(value, device="cpu")
        if isinstance(value, int | float) and str(argument.type) == "Tensor"
        else value
        for value, argument in pairs
    ]


def _run_on_host(operator, args, kwargs):
    arguments = {}  # the id of a host view -> that view, and its tensor of the device

    def to_host(value):
        if not is_on_device(value):
            return torch.device("cpu") if isinstance(value, torch.device) else value
        view = host_view(value)
        arguments[id(view)] = view, value
        return view

    def to_device(value):
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) not in arguments:
            return device_view(value)
        _, argument = arguments[id(value)]  # an operator in place, or with `out=`, returns its argument
        if (argument.shape, argument.stride()) != (value.shape, value.stride()):
            argument.data = device_view(value)
        return argument

    return tree_map(to_device, operator(*tree_map(to_host, args), **tree_map(to_host, kwargs)))


@contextlib.contextmanager
def _device_generator():
    """Lets the CPU's kernels draw from the device's generator."""
    of_cpu = torch.get_rng_state()
    torch.set_rng_state(torch.sim.generator.get_state())
    try:
        yield
    finally:
        torch.sim.generator.set_state(torch.get_rng_state())
        torch.set_rng_state(of_cpu)
