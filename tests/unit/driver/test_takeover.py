"""A new driver takes over live peers: a seeded search on the cluster in memory, the outbox, and the curves."""

import io
import random
import shutil
import tracemalloc
from collections import Counter
from dataclasses import replace
from itertools import chain

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ray_gossip.checkpoints.coordinator import CheckpointCoordinator
from ray_gossip.checkpoints.writer import CheckpointWriter
from ray_gossip.config.schema import parse
from ray_gossip.driver.outbox import Outbox
from ray_gossip.driver.supervised_peer import PeerLifecycle
from ray_gossip.driver.supervisor import Supervisor
from ray_gossip.driver.takeover import find_live_peers
from ray_gossip.events.records import Notice, PeerDone, PeerLost, Progress, to_json
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.replay import read_records, restore_observer
from ray_gossip.telemetry.run_log import RunLog, dump_json
from tests.unit.fake_cluster import MODEL, fake_cluster, training_cluster
from tests.unit.telemetry_records import progress, started

NUM_STEPS = 40  # that the peers share


class Killed(BaseException):
    pass


class Search:
    """One run, whose driver is killed before a random call or record, while peers train, die and move."""

    def __init__(self, cluster, run_dir, seed):
        self.cluster, self.run_dir, self.random = cluster, run_dir, random.Random(seed)
        self.log = run_dir / "events.jsonl"
        self.log.write_text("")
        self.is_at_uri = seed % 2  # then a kill loses the end of the log
        self.steps, self.done, self.killed_in = [], set(), Counter()
        self.kills_left, self.kill_rate = 6, self.random.choice([0.01, 0.03, 0.1])
        cluster.before_call = self.maybe_kill

    def live_actors(self):
        return [actor for actor in self.cluster.actors.values() if not (actor.is_dead or actor.is_killed)]

    def maybe_kill(self):
        if self.kills_left and self.random.random() < self.kill_rate:
            self.kills_left -= 1
            raise Killed

    def let_peers_work(self):
        for actor in self.live_actors():
            if not actor.is_running or actor.has_ended or actor in self.done:
                continue
            if len(self.steps) == NUM_STEPS:
                self.done.add(actor)
                actor.report_done()
            elif (draw := self.random.random()) < 0.04:
                actor.die()
            elif draw < 0.08:
                actor.report_left()
            else:
                self.steps.append(actor)
                actor.report(progress(actor.index, len(self.steps), wall_time=len(self.steps)))

    def drive(self, supervisor):
        """Returns the model, or b"" if every peer was lost."""
        if live := find_live_peers(self.live_actors(), self.run_dir, timeout_s=60.0):
            restore_observer(observer := Observer(self.cluster.config), self.run_dir)
            first = supervisor.take_over(live, observer.state)
        else:  # a real driver starts from the checkpoint
            self.log.write_text("")
            self.steps.clear()
            self.cluster.actors.clear()
            first = supervisor.start()
        for record in chain(first, supervisor.run()):
            assert self.cluster.now < 3600, "the run hangs"
            self.maybe_kill()
            if record is None:
                self.let_peers_work()
            else:
                with self.log.open("a") as log:
                    print(dump_json(to_json(record)), file=log)
        supervisor.write_model(model := io.BytesIO(), on_wait=lambda: None)
        return model.getvalue()

    def run(self):
        while True:
            cluster = self.cluster
            supervisor = Supervisor(cluster.config, run_id="r", placement=cluster, confirms_records=not self.is_at_uri)
            try:
                return self.drive(supervisor)
            except Killed:
                self.killed_in.update(peer.state for peer in supervisor._peers)
            if self.is_at_uri:
                self.log.write_text("".join(self.log.read_text().splitlines(True)[: -self.random.randint(1, 8)]))
            for _ in range(self.random.choice([0, 1, 3, 20])):
                self.let_peers_work()


@pytest.mark.thorough
def test_run_does_all_its_work_wherever_its_driver_is_killed(tmp_path):
    killed_in, num_finished = Counter(), 0
    for seed in range(100):
        with fake_cluster(num_peers=3, max_replacements=seed % 5) as cluster:
            model = (search := Search(cluster, tmp_path, seed)).run()
        killed_in += search.killed_in
        records = [*read_records(tmp_path)]
        logged = Counter(record.local_step for record in records if isinstance(record, Progress))
        assert set(logged.values()) <= {1}, f"seed {seed}: a duplicate"
        of_survivors = {step for step, actor in enumerate(search.steps, 1) if actor in search.live_actors()}
        assert of_survivors <= logged.keys(), f"seed {seed}: a gap"
        if model:
            assert (model, len(search.steps)) == (MODEL, NUM_STEPS), seed
            num_finished += 1
        else:  # `Run` restarts from the checkpoint, or raises an error with the cause
            assert all(actor.has_ended and actor not in search.done for actor in search.live_actors()), seed
    assert killed_in.keys() == set(PeerLifecycle)
    assert num_finished > 75


def test_peer_that_died_without_driver_is_replaced(tmp_path):
    (tmp_path / "events.jsonl").touch()
    with training_cluster(num_peers=2) as cluster:
        observer = Observer(cluster.config)
        for record in cluster.records:
            observer.observe(record)
        live = find_live_peers([cluster.actors[0]], tmp_path, timeout_s=1.0)
        supervisor = Supervisor(cluster.config, run_id="run", placement=cluster)
        (lost,) = supervisor.take_over(live, observer.state)
        joined = next(filter(None, supervisor.run()))
    assert (type(lost), lost.peer_index, lost.is_replaced) == (PeerLost, 1, True)
    assert (joined.peer_index, joined.incarnation > 0) == (1, True)


def test_full_outbox_stays_bounded_and_keeps_latest_record_of_each_kind():
    outbox = Outbox(0, max_bytes=20_000)
    outbox.put([PeerDone(peer_index=0, wall_time=0.0, local_step=1)])
    tracemalloc.start()
    outbox.put(progress(0, step) for step in range(5000))
    num_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert num_bytes < 100_000
    reports = outbox.read(0, num_confirmed=0, timeout_s=0.0)
    first, *_, last = (record for _, record in reports.numbered_records())
    assert (type(first), last.local_step) == (PeerDone, 4999)
    assert reports.num_dropped + len(reports.entries) == 5001


def test_driver_says_how_many_records_were_dropped():
    with fake_cluster(num_peers=1) as cluster:
        cluster.start()
        cluster.actors[0].outbox = Outbox(0, max_bytes=0)
        cluster.actors[0].report(*(progress(0, step) for step in range(10)))
        cluster.run_for()
    assert "no room to keep 9 records" in cluster.reported(Notice)[0].text


@pytest.mark.parametrize(("log_ends_at", "curves_end_at"), [(6, 6), (3, 6), (6, 3)])
def test_curves_continue_even_if_they_end_at_another_record_than_log(tmp_path, log_ends_at, curves_end_at):
    config = parse({"swarm": {"num_peers": 1}})
    records = [replace(started(0), class_counts=()), *(progress(0, n, wall_time=1000.0 + n) for n in range(1, 10))]
    for name, end in (("run", curves_end_at), ("other", log_ends_at)):
        with RunLog(tmp_path / name, Observer(config), run_id="r") as log:
            for record in records[:end]:
                log.write(record)
    shutil.copy(tmp_path / "other" / "events.jsonl", tmp_path / "run")
    log = RunLog(tmp_path / "run", Observer(config), run_id="r")
    log.continue_log()
    with log:
        for record in records[log_ends_at:]:
            log.write(record)
    for name in ("peer-00", "swarm"):
        points = EventAccumulator(str(tmp_path / "run" / name)).Reload().Scalars("train/loss")
        assert [point.step for point in points] == [*range(1, 10)]


def test_new_driver_ignores_checkpoint_that_resume_had_skipped(tmp_path):
    def coordinator(run_id):
        return CheckpointCoordinator(parse({}), place=str(tmp_path), run_id=run_id, request_save=id, get_metrics=dict)

    earlier, writer = coordinator("earlier"), CheckpointWriter(str(tmp_path), peer_index=0)
    assert not [*earlier.observe(started(0))]
    for step in (100, 200):
        writer.write(step, {"local_step": step, "samples": step})
        assert not [*earlier.observe(writer.records.get())]
        writer.wait()
    for run_id, latest_step in (("earlier", 200), ("resumed", 100)):
        (new := coordinator(run_id)).take_over(resumed_step=100)
        assert new.latest_step == latest_step
