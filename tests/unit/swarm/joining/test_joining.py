"""Joining a swarm and restoring a diverged peer, on a network with scripted answers."""

import time
from types import SimpleNamespace

import pytest
import torch

from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError, SwarmError
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.swarm_entry import start_swarm
from ray_gossip.state.optimizers.optimizer_state import export_optimizer_state
from ray_gossip.swarm.joining.joiner import SwarmJoiner
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.ipc import FailedDownload, StateTransfer
from ray_gossip.swarm.link.network_client import CallInterruptedError
from ray_gossip.swarm.protocol.members import MembershipView, SwarmProgress
from tests.unit.fake_network import FakeNetwork, answered
from tests.unit.members import member
from tests.unit.swarm.pacing.scripted_host import ScriptedHost
from tests.unit.trainers import make_trainer, state_of

START_S = 1.0


class ScriptedNetwork(FakeNetwork):
    """Answers each command with the next item: a value, an error, or None for no answer.

    A view before an answer arrives with that answer.
    """

    def __init__(self, *answers):
        self._answers = iter(answers)
        super().__init__()

    def wait_for_restart(self, within_s):
        time.sleep(min(within_s, 0.05))

    def call(self, command, **arguments):
        while isinstance(answer := next(self._answers, CallInterruptedError("it died")), MembershipView):
            self.view = answer
        return answered(answer)


def entry(network, snapshot=None, *, peer_index=0, data="", max_restores=3):
    network.own_member = network.own_member._replace(peer_index=peer_index, data=data)
    config = parse({"swarm": {"start_s": START_S}, "train": {"max_restores": max_restores}})
    return SwarmJoiner(network, snapshot, lambda saved: None, config)


def test_command_is_retried_after_network_process_dies():
    running = SwarmProgress(latest_round=4)
    assert entry(ScriptedNetwork(CallInterruptedError("it died"), running)).has_swarm_begun()


class Models:
    """A fake snapshot that counts the models that it loads."""

    def __init__(self):
        self.live_state = SimpleNamespace(digest=lambda: "own")
        self.values = torch.zeros(0)
        self.num_taken = 0

    def copy_for_transfer(self, wanted):
        raise AssertionError("nobody downloads")

    def unaveraged_digest(self):
        return ""

    def serve_model_requests(self, local_step, *, within_s):
        pass

    def capture(self, local_step):
        pass

    def load_transferred_model(self, state_transfer):
        self.num_taken += 1
        return []


@pytest.mark.thorough
@pytest.mark.parametrize("others", [[], [member("B", 1, began_as="b")]], ids=["itself", "another"])
def test_initial_model_comes_from_next_peer_if_donor_dies(others):
    first, own = member("A", 0, began_as="a"), member("C", 2, began_as="own")
    given = StateTransfer(local_step=0, state=torch.zeros(0))
    after_death = MembershipView((*others, own))
    answers = [
        MembershipView((first, *others, own)),
        "done",
        after_death,
        FailedDownload("it cannot be reached"),
        given,
        "done",
    ]
    models = Models()
    entry(ScriptedNetwork(*answers), models, peer_index=2).start_swarm(num_initial_peers=2, local_step=0)
    assert models.num_taken == len(others)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("answers", "error"),
    [((None,), "the network process of this peer has not answered for 1 s"), ((), "it died")],
    ids=["it never answers", "it dies again and again"],
)
def test_join_times_out_if_network_process_does_not_answer(answers, error):
    started = time.monotonic()
    with pytest.raises(SwarmError, match=error):
        entry(ScriptedNetwork(*answers)).has_swarm_begun()
    assert START_S <= time.monotonic() - started < START_S + 5.0


def test_initial_peer_does_not_wait_for_lost_peers():
    own, other = member("A", 0, began_as="own"), member("B", 1, began_as="own")
    network = ScriptedNetwork(MembershipView((own, other)), "done", "done")
    network.lost_initial_peers = frozenset({1, 2})  # peer 1 had joined before it was lost
    entry(network, Models()).start_swarm(num_initial_peers=3, local_step=0)
    assert not network.notices


def join_with_own_model(*, own_step, before, after):
    """Joins a swarm whose progress is `before` at first, and `after` when this peer is ready."""
    network = ScriptedNetwork(MembershipView((member("B", 1),)), before, after, "joined")
    return entry(network, Models()).join_running_swarm(own_step=own_step)


@pytest.mark.parametrize(("swarm_step", "resumes_at"), [(0, 70), (90, 90)])
def test_peer_joining_with_own_model_resumes_at_latest_step(swarm_step, resumes_at):
    """The swarm's step is 0 until a member begins a round."""
    progress = SwarmProgress(max_local_step=swarm_step)
    start = join_with_own_model(own_step=70, before=progress, after=progress)
    assert (start.model_step, start.swarm_step) == (70, resumes_at)


def test_joining_peer_takes_part_two_rounds_after_it_is_ready(monkeypatch):
    monkeypatch.setattr(time, "sleep", lambda _: pytest.fail("it waits"))
    start = join_with_own_model(own_step=0, before=SwarmProgress(25), after=SwarmProgress(39))
    assert start.from_round == 41


@pytest.mark.parametrize("gives_memory", [True, False])
def test_peer_restored_from_donor_discards_own_optimizer_state(gives_memory):
    """A stalled donor sends no optimizer state, and finite moments can bring the divergence back."""
    sick, donor = (make_trainer(optimizer={"name": "Adam"}) for _ in range(2))
    for trainer in (sick, donor):
        trainer.step()
    for remembered in sick.optimizer.state.values():
        remembered["exp_avg"].fill_(1e30)
    memory = export_optimizer_state(donor.optimizer) if gives_memory else {}
    given = StateTransfer(
        local_step=1, state=state_of(donor), optimizer_state=memory, unaveraged_tensors=None, donors=("B",)
    )
    snapshot = Snapshot(torch.empty(sick.averaged.size), averaging_state=dict, usual_step_s=lambda: 0.0)
    snapshot.attach(sick)
    joiner = entry(ScriptedNetwork(MembershipView((member("B", 1),)), given, "done"), snapshot)
    joiner._has_joined = True
    assert joiner._download_from_advanced_peer() == "peer-01"
    assert torch.equal(state_of(sick), state_of(donor))
    found = export_optimizer_state(sick.optimizer)
    assert bool(sick.optimizer.state) == gives_memory
    assert all(torch.equal(found[name], memory[name]) for name in memory)


@pytest.mark.thorough
def test_join_fails_when_no_other_peer_is_present():
    with pytest.raises(SwarmError, match=r"^no running swarm was found"):
        entry(ScriptedNetwork(MembershipView((member("A", 0),)), *[SwarmProgress()] * 1000)).join_running_swarm()


def test_peer_starting_swarm_does_not_load_model_from_peer_that_is_still_joining():
    joining_peer, own = member("A", 0, began_as=""), member("C", 2, began_as="own")
    models = Models()
    network = ScriptedNetwork(MembershipView((joining_peer, own)), "done", "done")
    entry(network, models, peer_index=2).start_swarm(num_initial_peers=2, local_step=0)
    assert models.num_taken == 0


@pytest.mark.parametrize(("round", "begins_at"), [(-1, 0), (3, 70)], ids=["they wait", "they have begun"])
def test_initial_peer_that_misses_start_joins_running_swarm(round, begins_at):
    engine = SimpleNamespace(
        joiner=entry(ScriptedNetwork(SwarmProgress(latest_round=round))),
        join=lambda **_: None,
        first_step=0,
        equal_steps=ScriptedHost().pacer.equal_steps,
        join_running_swarm=lambda: 70,
        notices=[],
        network=ScriptedNetwork(),
    )
    new = LoopCheckpointState(torch.nn.Linear(1, 1), None)
    assert start_swarm(engine, new, num_initial_peers=2) == begins_at
    assert len(engine.notices) == (begins_at > 0)


def data_view(*digests):
    return MembershipView(tuple(member(f"P{number}", number + 1, data=digest) for number, digest in enumerate(digests)))


def check_dataset_against(*digests):
    network = ScriptedNetwork()
    network.view = data_view(*digests)
    entry(network, data="mine")._check_same_dataset()


def test_peer_is_refused_if_any_member_has_another_data_digest():
    check_dataset_against("mine", "mine", "")
    with pytest.raises(ConfigError, match="peer-02 has other samples"):
        check_dataset_against("mine", "other", "mine")
