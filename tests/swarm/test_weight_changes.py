"""Real peers that resume, load or rewind their weights never get the replaced ones back."""

import contextlib
import copy
import io
import tempfile
import time

import pytest
import torch
from torch import distributed, nn
from torch.distributed import checkpoint
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import ray_gossip
from benchmarks.support.real_peers import RemotePeer, RemotePeerGroup
from ray_gossip.errors import UserError
from ray_gossip.swarm.gossip.engine import LOAD_WARNING
from tests.torchrun import run_ranks

pytestmark = pytest.mark.slow


def constant_model(value):
    model = nn.Linear(4096, 1, bias=False)
    nn.init.constant_(model.weight, value)
    return model


class Loop:
    def __init__(self):
        self.model = constant_model(0.0)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)

    def join(self, options):
        self.peer = ray_gossip.join(self.model, optimizer=self.optimizer, **options)

    def train(self, num_steps, gradient=0.0, step_s=0.02):
        for _ in range(num_steps):
            time.sleep(step_s)
            self.model.weight.grad = gradient * torch.rand(1, 4096)
            self.optimizer.step()

    def load(self, value):
        self.model.load_state_dict(constant_model(value).state_dict())

    def distance_from(self, value):
        return (self.model.weight - value).abs().max().item()

    def leave(self):
        return self.peer.leave()

    def local_step(self):
        return self.peer.local_step

    def generation(self):
        return self.peer.generation


@contextlib.contextmanager
def founders(tmp_path, *options):
    """Yields peers that have joined, each with its own arguments."""
    with RemotePeerGroup([RemotePeer(Loop) for _ in options]) as loops:
        for loop in loops:
            loop.receive()  # it has been built
        log = tmp_path / "first.log"
        log.touch()
        loops[0].send(join_and_log, {"founders": len(options), **options[0]}, log)
        deadline = time.monotonic() + 60.0
        while not (addresses := [word for word in log.read_text().split() if word.startswith("/ip4/")]):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        for loop, own in zip(loops[1:], options[1:], strict=True):
            loop.send(Loop.join, {"founders": len(options), "initial_peers": addresses, **own})
        for loop in loops:
            loop.receive()
        yield loops


def join_and_log(loop, options, log):
    with log.open("w") as file, contextlib.redirect_stderr(file):
        loop.join(options)


def rewind(loop, step_s):
    """Returns the distance from the rewound weights, the rounds averaged since, and what it has printed."""
    with contextlib.redirect_stderr(io.StringIO()) as written:
        loop.train(20, -1.0, step_s)
        assert loop.distance_from(0.0) > 0.05
        loop.load(0.0)
        loop.peer.start_generation(1)
        before = loop.peer.rounds["averaged"]
        loop.train(int(3 / step_s), 0.0, step_s)
    return loop.distance_from(0.0), loop.peer.rounds["averaged"] - before, written.getvalue()


@pytest.mark.parametrize(
    "gossip", [{}, {"compression": "2bit"}, {"steps": 2, "compression": "8bit", "outer": "nesterov"}], ids=str
)
def test_nothing_of_discarded_change_returns_after_rewind_at_different_times(gossip, tmp_path):
    gossip = gossip | {"equal_steps": False}  # these loops end by the clock
    with founders(tmp_path, *[{"config": {"gossip": gossip}}] * 3) as loops:
        for distance, num_averaged, printed in loops.call_with_per_peer_argument(rewind, [0.02, 0.03, 0.08]):
            assert distance == 0.0
            assert num_averaged > 0
            assert LOAD_WARNING not in printed
        assert loops.call_all(Loop.leave) == ["averaged"] * 3
        assert loops.call_all(Loop.distance_from, 0.0) == [0.0] * 3


def rewind_at_progress(loop, step_s):
    """Returns the distance from the rewound weights, its samples, and what it has printed."""
    seen = []
    with contextlib.redirect_stderr(io.StringIO()) as written:
        for batch in loop.peer.loader(range(300)).steps(150):
            if loop.peer.generation < 1 and loop.peer.swarm_progress >= 0.3:
                loop.load(0.0)
                loop.peer.start_generation(1)
            loop.train(1, 0.0 if loop.peer.generation else -1.0, step_s)
            seen += batch.tolist()
    return loop.distance_from(0.0), seen, written.getvalue()


def test_loop_over_loader_rewinds_at_share_of_work_without_warning(tmp_path):
    with founders(tmp_path, {}, {}) as loops:
        results = loops.call_with_per_peer_argument(rewind_at_progress, [0.02, 0.06])
    distances, seen, printed = zip(*results, strict=True)
    assert distances == (0.0, 0.0)
    lines = [line for text in printed for line in text.splitlines()]
    assert [line for line in lines if "is here" not in line and "[pace]" not in line] == []
    assert sorted(seen[0] + seen[1]) == list(range(300))


def saved_state(*, generation=0):
    loop = Loop()
    loop.join({})
    loop.train(100, step_s=0.0)
    loop.load(1.0)
    if generation:
        loop.peer.start_generation(generation)
    state = loop.peer.state_dict()
    loop.peer.leave(agree=False)
    return state


@pytest.mark.parametrize(("resumes", "generation"), [(0, 0), (1, 0), (1, 2)])
def test_founder_without_saved_state_takes_weights_step_and_generation(resumes, generation, tmp_path):
    state = saved_state(generation=generation)
    with founders(tmp_path, *({"resumed": state if index == resumes else None} for index in range(2))) as loops:
        assert loops.call_all(Loop.local_step) == [100, 100]
        assert loops.call_all(Loop.generation) == [generation] * 2
        loops.call_all(Loop.train, 20)
        assert loops.call_all(Loop.leave) == ["averaged"] * 2
        assert loops.call_all(Loop.distance_from, 1.0) == [0.0, 0.0]


def load_and_train(loop, load_after_s):
    if load_after_s is not None:
        weights, optimizer_state = get_state_dict(loop.model, loop.optimizer)
        time.sleep(load_after_s)
        weights["weight"].fill_(1.0)  # in place, as `torch.distributed.checkpoint.load` does
        set_state_dict(loop.model, loop.optimizer, model_state_dict=weights, optim_state_dict=optimizer_state)
        assert loop.peer.local_step == 0
    while loop.peer.local_step < 250:  # a peer that takes the weights may also take a later step
        loop.train(1)
    return loop.distance_from(1.0)


def test_weights_loaded_after_join_win_over_peers_that_load_late_or_never(tmp_path):
    with founders(tmp_path, {}, {}, {}) as loops:
        assert loops.call_with_per_peer_argument(load_and_train, [None, 0.5, 3.0]) == [0.0] * 3
        assert loops.call_all(Loop.leave) == ["averaged"] * 3
        assert loops.call_all(Loop.distance_from, 1.0) == [0.0] * 3


def test_only_lasting_load_in_mid_training_warns_and_only_once(capsys):
    loop = Loop()
    loop.join({})
    loop.load(1.0)
    loop.train(3)
    own = copy.deepcopy(loop.model.state_dict())
    loop.load(2.0)
    loop.model.load_state_dict(own)
    loop.train(3)
    assert LOAD_WARNING not in capsys.readouterr().err
    for value in (3.0, 4.0):
        loop.load(value)
        loop.train(3)
    assert capsys.readouterr().err.count(LOAD_WARNING) == 1
    with pytest.raises(UserError, match="from 1 on"):
        loop.peer.start_generation(0)
    loop.leave()


def test_load_after_last_step_does_not_warn(capsys):
    loop = Loop()
    loop.join({})
    loop.train(3)
    loop.load(1.0)
    loop.leave()
    assert LOAD_WARNING not in capsys.readouterr().err


def load_sharded_model_after_join():
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    distributed.init_process_group("gloo")
    model = fully_shard(constant_model(1.0), mesh=DeviceMesh("cpu", [0, 1]))  # rank 1 holds no row
    optimizer = torch.optim.Adam(model.parameters(), lr=0.0)
    with tempfile.TemporaryDirectory() as own_folder:
        distributed.broadcast_object_list(folder := [own_folder])
        checkpoint.save(model.state_dict(), checkpoint_id=folder[0])
        nn.init.zeros_(model.weight)
        peer = ray_gossip.join(model, optimizer=optimizer)
        weights, optimizer_state = get_state_dict(model, optimizer)
        checkpoint.load(weights, checkpoint_id=folder[0])
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=optimizer_state)
        step_after_loading = peer.local_step
        for _ in range(5):
            model(torch.ones(4096)).sum().backward()
            optimizer.step()
    peer.start_generation(1)
    peer.leave()
    return step_after_loading, peer.local_step, peer.generation, model.weight.full_tensor().mean().item()


def test_loading_sharded_model_is_no_step_but_steps_at_rate_zero_are():
    if not hasattr(pytest.importorskip("torch.distributed.fsdp"), "fully_shard"):
        pytest.skip("fully_shard is public since torch 2.6")
    results, errors = run_ranks(load_sharded_model_after_join, 2, timeout_s=90.0)
    assert results == [(0, 5, 1, 1.0)] * 2
    assert LOAD_WARNING not in errors
