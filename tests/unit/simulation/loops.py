"""An ordinary training loop on the machines of a simulation, and what the tests read from it.

Each local step adds 1 to every weight, plus a little noise. Averaging keeps sums, so the mean of a model's weights
says how many steps it holds.
"""

import itertools
import sys
import time
from collections import Counter

import pytest
import torch
from torch import distributed, nn

import ray_gossip
from benchmarks.support.simulation.network import Link
from benchmarks.support.simulation.scheduler import SCHEDULER
from benchmarks.support.simulation.swarm import Swarm
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.swarm.network.channel import MessageKind

NOISE = 0.1  # of each gradient


def slow(*values):
    """Returns a case of `parametrize` that only `make test-slow` runs."""
    return pytest.param(*values, marks=pytest.mark.slow)


class Trainer:
    """The script of one machine, and its record.

    Attributes:
        rounds: the time at which a step has returned each round, and its report.
        steps: the time at which each step has ended, and `peer.local_step` and the sum of the weights after it.
        calls: how often it has called each handler of other peers, since all initial peers have joined.
    """

    def __init__(self, training, step_s, link):
        self.step_s = step_s
        self.model = nn.ParameterList([torch.zeros(training.size // 64, 64)])
        self.peer = None
        self.rounds = []
        self.steps = []
        self.calls = Counter()
        self._training = training
        self._pause_s = 0.0
        self.machine = training.start(self._run, link)

    @property
    def index(self):
        return self.peer.peer_index

    @property
    def weights(self):
        return self.model[0].detach()

    @property
    def reports(self):
        return [report for _, report in self.rounds]

    @property
    def longest_gap_s(self):
        """The longest time between two steps."""
        return max(later[0] - earlier[0] for earlier, later in itertools.pairwise(self.steps))

    def reports_since(self, at_s):
        """Returns the later rounds in which the peer was not scheduled alone."""
        later = [report for ended_s, report in self.rounds if ended_s > at_s]
        return [report for report in later if Code.SCHEDULED_ALONE not in cause_codes(report.causes)]

    def pause(self, for_s):
        """Makes its next step longer, as an evaluation does."""
        self._pause_s = for_s

    def freeze(self, for_s):
        self.machine.freeze(for_s)

    def break_connections_after_next_mean(self, delay_s):
        """Breaks them so long after it has begun to send its part of a mean."""

        def on_send(content):
            if content[0] == MessageKind.MEAN:
                self.machine.on_send = lambda content: None
                SCHEDULER.call_at(SCHEDULER.now + delay_s, self.machine.break_connections)

        self.machine.on_send = on_send

    def step(self):
        pause_s, self._pause_s = self._pause_s, 0.0
        time.sleep(self.step_s + pause_s)

        gradient = -1 + NOISE * torch.randn_like(self.weights)
        self._optimizer.zero_grad()
        (self.model[0] * gradient * self._training.is_learning).sum().backward()
        self._optimizer.step()
        reports = self.peer.step()

        now_s = self._training.now_s
        self.rounds += [(now_s, report) for report in reports]
        self.steps.append((now_s, self.peer.local_step, float(self.weights.double().sum())))

    def _run(self, machine):
        training = self._training
        self._optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        options = {"config": training.config, "founders": training.num_founders}
        with ray_gossip.join(self.model, initial_peers=machine.initial_peers(), **options) as self.peer:
            training.script(self)


def train_forever(trainer):
    while True:
        trainer.step()


class Training(Swarm):
    """Starts a peer for each duration of a step, in the order of their indices, and returns when all have joined.

    Args:
        script: is what each `Trainer` does as a member of the swarm.
        links: by peer index; the others have a fast one.
        size: the number of weights.
        gossip: keys of the config. Peers keep equal steps only if these say so.

    Attributes:
        is_learning: False makes all further gradients 0.
    """

    def __init__(
        self, steps_s, *, script=train_forever, links=None, size=4096, swarm=None, peers_per_node=sys.maxsize, **gossip
    ):
        super().__init__(peers_per_node=peers_per_node)
        self.script = script
        self.size = size
        self.num_founders = len(steps_s)
        defaults = {} if gossip.get("average") == "gradients" else {"equal_steps": False}
        self.config = {"gossip": defaults | gossip, "swarm": swarm or {}}
        self.is_learning = True
        self.trainers = []
        self.directory.on_call = self._count_call

        for index, step_s in enumerate(steps_s):
            self.add(step_s, (links or {}).get(index))
            time.sleep(0.5)
        assert self.wait_until(lambda: all(each.peer for each in self.trainers), within_s=120)
        assert [each.index for each in self.trainers] == [*range(len(steps_s))]
        for trainer in self.trainers:
            trainer.calls.clear()

    @property
    def living(self):
        return [each for each in self.trainers if each.machine.is_running]

    def add(self, step_s, link=None):
        self.trainers.append(trainer := Trainer(self, step_s, link or Link()))
        return trainer

    def run(self, for_s):
        """Lets the peers train, none of which may raise."""
        time.sleep(for_s)
        for machine in self.machines:
            if machine.error is not None:
                raise machine.error
        assert not any(line.text.startswith("Traceback") for line in self.lines)

    def count_packets(self, for_s):
        """Lets the peers train, and returns the number of the protocol's packets, without the headers of rounds."""
        kinds = Counter()
        for machine in self.machines:
            machine.on_send = lambda content: kinds.update(content[:1])
        self.run(for_s)
        assert kinds[MessageKind.HEADER] > 0
        return kinds[MessageKind.PACKET]

    def outcomes_since(self, at_s):
        """Returns the outcomes and causes of the living peers' later rounds. Each of these peers must have had one."""
        recent = [each.reports_since(at_s) for each in self.living]
        assert all(recent)
        return {(report.outcome, report.causes) for reports in recent for report in reports}

    def _count_call(self, name):
        machine = SCHEDULER.running.process.owner
        self.trainers[machine.number].calls[name.rpartition("rpc_")[2]] += 1


class TorchJob:
    """Stands in for gloo's process group of a job whose ranks are the initial peers. Make it before they start.

    Args:
        is_visible: False makes it a barrier of files, of which torch knows nothing.
    """

    _device_types = ("cpu",)

    def __init__(self, num_ranks, *, is_visible=True):
        self._counts = [0] * num_ranks
        if is_visible:
            distributed.distributed_c10d._world.pg_group_ranks[self] = {rank: rank for rank in range(num_ranks)}

    def barrier(self):
        """Waits for all ranks that are alive."""
        own = SCHEDULER.running.process.owner
        if own.number < len(self._counts):
            self._counts[own.number] += 1
            ranks = own.swarm.machines[: len(self._counts)]
            while any(each.is_running and self._counts[each.number] < self._counts[own.number] for each in ranks):
                time.sleep(0.01)

    def _get_backend(self, device):
        return self

    def _get_sequence_number_for_group(self):
        rank = SCHEDULER.running.process.owner.number
        return self._counts[rank] if rank < len(self._counts) else 0


def share_averaged(reports):
    return sum(each.outcome == "averaged" for each in reports) / len(reports)


def named(causes):
    return [(cause.code, cause.peer_index) for cause in causes]


def listened_rounds(listener, trainers):
    """Returns the rounds in which the others have averaged with a peer whose loop took no part."""
    with_it = {each.round for other in trainers for each in other.reports if listener.index in each.group}
    own = {each.round for each in listener.reports}
    return {round for round in with_it - own if round < max(own)}
