"""A round has one result, whatever the device, the memory format and the default dtype, and if memory runs out."""

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.support.lone_rounds import LonePeer
from ray_gossip.state.tensors.host_link import OutOfMemoryError
from tests import simulated_device


@pytest.fixture(scope="module")
def on_device():
    with simulated_device.process() as call:
        yield call


def make_peer(device, dtype, memory_format=torch.contiguous_format, *, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3), nn.Conv2d(3, 40, (2, 5)), nn.BatchNorm2d(40))
    model.to(device, dtype, memory_format=memory_format)
    return LonePeer(model, torch.optim.AdamW(model.parameters(), lr=0.0, foreach=False), is_sampled=True)


def run_rounds(peer, groupmate):
    """Applies the groupmate's messages as means. Returns the peer's messages, its state and its second moments."""
    messages = []
    for _ in range(3):
        if wait := peer.encode():
            wait()
        messages.append(peer.memory.message.clone())
        groupmate.run_round()
        peer.memory.answer.copy_(groupmate.memory.message)
        peer.apply()
    peer.state.read_state(state := torch.empty(peer.state.averaged.size, dtype=torch.float32))
    return messages, state, [each["exp_avg_sq"].cpu() for each in peer.state.optimizer.state.values()]


def check_same_result(dtype, default_dtype, has_room):
    expected = run_rounds(make_peer("cpu", dtype), make_peer("cpu", dtype, seed=1))
    for device in ("cpu", "sim"):
        peer, groupmate = make_peer(device, dtype, torch.channels_last), make_peer("cpu", dtype, seed=1)
        torch.set_default_dtype(default_dtype)  # as Lightning's bf16-true does during a step
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(torch.sim, "memory_bytes", 2**34 if has_room else 0)
                torch.testing.assert_close(run_rounds(peer, groupmate), expected, rtol=0, atol=0)
        finally:
            torch.set_default_dtype(torch.float32)
    assert bool(peer.notices) != has_room


@pytest.mark.parametrize("has_room", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_round_does_not_depend_on_memory_format(on_device, dtype, has_room):
    on_device(check_same_result, dtype, torch.float32, has_room)


@pytest.mark.parametrize("default_dtype", [torch.bfloat16, torch.float64], ids=str)
def test_round_does_not_depend_on_default_dtype(on_device, default_dtype):
    on_device(check_same_result, torch.float32, default_dtype, True)


class FailingAllocation(TorchDispatchMode):
    """Runs out of memory once, after this many calls of `torch.cat`."""

    def __init__(self, num_calls):
        super().__init__()
        self.num_left = num_calls

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator is torch.ops.aten.cat.default:
            self.num_left -= 1
            if self.num_left == -1:
                raise OutOfMemoryError
        return operator(*args, **kwargs or {})


def check_out_of_memory_at_any_point():
    def run(mode):
        peer = make_peer("sim", torch.bfloat16, torch.channels_last)
        with mode:
            peer.run_round()
        peer.state.read_state(state := torch.empty(peer.state.averaged.size))
        return peer, state

    _, expected = run(counter := FailingAllocation(1000))
    outcomes = set()
    for num_calls in range(1000 - counter.num_left):
        peer, state = run(FailingAllocation(num_calls))
        assert ["ran out of memory" in each.text for each in peer.notices] == [True]
        has_reference = bool(peer.codec.planner.references)
        assert state.equal(expected) if has_reference else state.isfinite().all()
        outcomes.add(has_reference)
        assert peer.encode() is None
    assert outcomes == {True, False}


def test_round_without_memory_is_repeated_on_cpu_or_drops_its_reference(on_device):
    on_device(check_out_of_memory_at_any_point)


@pytest.mark.parametrize("value", [3e38, torch.inf, -torch.inf, torch.nan])
@pytest.mark.parametrize("name", ["weight", "running_mean"])
def test_summary_without_sketch_is_finite_exactly_if_the_state_is(name, value):
    model = nn.BatchNorm1d(3)
    peer = LonePeer(model, torch.optim.SGD(model.parameters()))
    getattr(model, name).data[1:] = value
    peer.encode()
    summary = peer.codec.layout.message(peer.memory.message, peer.codec.planner.plan.format).summary
    assert summary[0].isfinite() == (value == 3e38)
