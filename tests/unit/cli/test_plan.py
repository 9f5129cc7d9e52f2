"""`ray-gossip plan` and its predictions. `tests/job/test_train.py` compares them with a real run."""

import json
import math
import re
from dataclasses import dataclass, replace
from functools import cache, partial

import numpy as np
import pytest

from ray_gossip import cli
from ray_gossip.cli.plan import prediction
from ray_gossip.cli.plan.conditions import Conditions
from ray_gossip.cli.plan.costs import AllReduceCost, Costs
from ray_gossip.cli.plan.measurement import count_lost_rounds, measure_run
from ray_gossip.cli.plan.rounds import MIN_ROUND_S
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.loading import load
from ray_gossip.mixing import schedule
from ray_gossip.mixing.forecast import forecast
from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.simulation import average_round
from ray_gossip.mixing.spread import squared_spread
from ray_gossip.swarm.codec.formats import choose_low_rank
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.mixing.closed_form import contraction, steady_spread
from tests.unit.telemetry_records import a_config, because, lost, progress, report, started

OWN_MODEL = ("--parameters", "1e6")
PADDED_MILLION = 489 * 32 * 64  # a message holds whole rows of 32 blocks


@dataclass(frozen=True)
class GivenCosts:
    """Stands for a machine whose speed the test knows."""

    value_s: float = 0.0
    groupmate_s: float = 0.0
    byte_s: float = 0.0
    source = "given"

    def work_s(self, format, num_values):
        return num_values * self.value_s

    def allreduce(self, format, *, remote_share):
        return AllReduceCost(self.groupmate_s, self.byte_s)


def predict(gossip, group_size, conditions, *, overrides=("train.steps=100",), **costs):
    return prediction.predict(load(overrides=overrides), gossip, group_size, conditions, costs=GivenCosts(**costs))


@pytest.fixture(scope="module", autouse=True)
def cache_forecasts():
    """Most plans here simulate the same swarms, with the same seed. They must not depend on this machine's speed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(prediction, "forecast", cache(forecast))
        patch.setattr("ray_gossip.cli.plan.report.Costs", lambda *_, **__: GivenCosts())
        yield


def planned(capsys, *words):
    assert cli.main(["plan", *words, "--json"]) == 0
    return json.loads(capsys.readouterr().out.splitlines()[-1])


@pytest.mark.thorough
@pytest.mark.parametrize(("num_peers", "group_size"), [(8, 2), (8, 4), (16, 4), (64, 8)])
def test_random_schedule_forecast_matches_closed_form(num_peers, group_size):
    found = forecast(schedule="random", num_peers=num_peers, group_size=group_size)
    factor = contraction(num_peers, num_peers / group_size)
    before = steady_spread(1.0, factor).before
    assert found.fresh.contraction == pytest.approx(factor, rel=0.05)
    assert found.fresh.distance == pytest.approx(math.sqrt(before), rel=0.02)
    assert found.lasting.contraction == pytest.approx(factor, rel=0.2)  # whatever makes the peers differ
    assert found.part_sent == 2 * (1 - 1 / group_size)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ("--bandwidth 100", r"At 100 Mbit/s with steps of 100 ms, gossip reaches .* 4\.\d times sooner than DDP\."),
        ("--bandwidth 1e5", r".*, gossip and DDP reach a given loss in about the same time\."),
        ("--bandwidth 1e5 gossip.steps=50", r".*, DDP reaches a given loss about 2\.0 times sooner than gossip\."),
        ("--peers 32 gossip.group_size=2", r".*\. With gossip.group_size=16, gossip takes \d+% less time\."),
        (
            "gossip.outer=heavy_ball gossip.outer_momentum=0.99 gossip.outer_lr=5 gossip.group_size=2",
            r".*, these settings do not train one model: see the warnings\.",
        ),
    ],
)
def test_first_line_is_the_answer(words, answer, capsys):
    assert cli.main(["plan", *OWN_MODEL, "optimizer.name=AdamW", *words.split()]) == 0
    assert re.fullmatch(answer, capsys.readouterr().out.splitlines()[0])


@pytest.mark.thorough
@pytest.mark.parametrize(("bandwidth", "bits"), [("1e5", 8), ("10", 4)])
def test_column_of_gradients_is_the_plan_of_a_config_that_averages_them(bandwidth, bits, capsys):
    column = planned(capsys, *OWN_MODEL, "--bandwidth", bandwidth)["gradients"]
    assert column == planned(capsys, *OWN_MODEL, "--bandwidth", bandwidth, "gossip.average=gradients")["yours"]
    assert column["bits"] == bits
    assert column["link_bytes"] / column["ddp_link_bytes"] == pytest.approx(bits / 32, rel=0.2)


@pytest.mark.thorough
def test_grid_forecast_brackets_measured_contraction_rates():
    """Eight peers in groups of four measured 0.096 to 0.124 on the digits. Random groups do not depend on the data."""
    least, most = forecast(schedule="grid", num_peers=8, group_size=4).contraction
    assert 0.04 < least < 0.08
    assert 0.124 < most < 0.16
    least, most = forecast(schedule="random", num_peers=8, group_size=4).contraction
    assert most - least < 0.02


@pytest.mark.thorough
def test_full_grid_reaches_consensus_after_one_round_per_axis():
    assert forecast(schedule="grid", num_peers=64, group_size=4).rounds_to_agree == 3
    assert forecast(schedule="grid", num_peers=64, group_size=4, fragments=5).rounds_to_agree == 15


@pytest.mark.thorough
def test_forecast_with_fragments_matches_direct_simulation():
    """The state has four fragments, and each round averages one of them."""
    num_peers, size, num_rounds, rng = 16, 256, 600, np.random.default_rng(0)
    values, before, after = np.zeros((4, num_peers, size)), 0.0, 0.0
    for round in range(num_rounds):
        values += rng.standard_normal(values.shape)
        before += sum(squared_spread(piece) for piece in values)
        met = schedule.groups_for_round("random", round=round, num_members=num_peers, group_size=4)
        values[round % 4] = average_round(values[round % 4], met)
        after += sum(squared_spread(piece) for piece in values)
    found = forecast(schedule="random", num_peers=num_peers, group_size=4, fragments=4).fresh
    assert found.contraction == pytest.approx(after / before, rel=0.03)
    unit = 4 * size * (1 - 1 / num_peers) * num_rounds
    assert found.distance == pytest.approx(math.sqrt(before / unit), rel=0.03)


@pytest.mark.thorough
@pytest.mark.parametrize(("group_size", "num_rounds"), [(2, 14), (4, 7), (8, 5), (16, 4)])
def test_rounds_to_consensus_for_million_peers_match_closed_form_bound(group_size, num_rounds):
    assert forecast(schedule="grid", num_peers=10**6, group_size=group_size).rounds_to_agree == num_rounds


@pytest.mark.thorough
def test_forecast_predicts_divergence_for_heavy_ball_momentum_in_pairs():
    outer = partial(OuterMomentum, lr=0.7, momentum=0.9, nesterov=False)
    found = forecast(schedule="random", num_peers=16, group_size=2, outer=outer)
    assert (found.rounds_to_agree, found.fresh.distance) == (None, math.inf)
    assert found.fresh.contraction == pytest.approx(1.086, abs=0.03)


@pytest.mark.thorough
@pytest.mark.parametrize("schedule", ["grid", "random", "ring", "all", "local"])
def test_non_iid_data_increases_forecast_consensus_distance(schedule):
    found = forecast(schedule=schedule, num_peers=12, group_size=5, peers_per_node=4, fragments=3)
    assert found.fresh.distance >= 0.98 * math.sqrt((3 + 1) / 2), "at least the drift since the last round"
    assert found.lasting.distance > found.fresh.distance
    assert 0 < found.fresh.contraction < 1
    assert 0 < found.part_sent < 2 / 3


@pytest.mark.thorough
@pytest.mark.parametrize(("compression", "bits"), [("none", 32), ("8bit", 8.25)])
def test_planned_traffic_counts_momentum_as_uncompressed(compression, bits, capsys):
    words = ("gossip.group_size=2", "gossip.average_momentum=true", f"gossip.compression={compression}")
    assert planned(capsys, *words)["yours"]["sent_bytes"] == 24_000 * bits / 8 + 4 * 23_946  # the parameters are padded


@pytest.mark.thorough
def test_plan_suggests_config_changes_for_slow_links(capsys):
    slow_link = (*OWN_MODEL, "--bandwidth", "10", "gossip.group_size=4", "--peers", "8")
    found = planned(capsys, *slow_link, "gossip.steps=20")
    assert found["yours"]["round_s"] == pytest.approx(MIN_ROUND_S + 6 * PADDED_MILLION * 8 / 10e6)
    assert found["yours"]["interval_s"] == found["yours"]["round_s"]
    # local steps wait for the round
    assert found["yours"]["steps_kept"] == pytest.approx(2 / found["yours"]["round_s"], rel=0.01)
    assert "set gossip.steps=auto, or set gossip.steps=97" in found["advice"][0]
    uncompressed = planned(capsys, *slow_link, "gossip.compression=none")
    assert uncompressed["advice"][:1] == [
        "the mean arrives 48 local steps late, which costs accuracy: set gossip.compression=auto"
    ]
    chosen = uncompressed["yours"]
    assert chosen["steps_kept"] == pytest.approx(1.0, rel=0.01), "peers choose an interval in which nobody waits"
    assert chosen["interval_s"] == pytest.approx(found["yours"]["round_s"], abs=0.1)
    slow = planned(capsys, "--peers", "8", "--parameters", "0.8M", "--bandwidth", "0.4", "gossip.steps=20")["advice"]
    assert slow
    assert "gossip.allreduce_s" not in str(slow), "a round that advances has no deadline"


@pytest.mark.parametrize(
    ("words", "fix"),
    [
        (["gossip.schedule=hivemind"], "gossip.schedule=grid"),
        (["--peers", "1"], "--peers"),
        (["--sharded", *OWN_MODEL], "swarm.gpus_per_peer"),
        (["train.loop=train:main"], "--parameters"),
        (["--plot", "/not/there.png", *OWN_MODEL], "/not/there.png"),
        (["--plot", "plan.tiff7", *OWN_MODEL], "plan.tiff7"),
        (["--run", "/not/there"], "/not/there"),
        (["--run", "runs", "gossip.steps=3"], "gossip.steps=3"),
    ],
)
def test_invalid_plan_arguments_print_one_line_error_with_fix(words, fix, capsys):
    assert cli.main(["plan", *words]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert fix in err


@pytest.mark.thorough
def test_plot_option_writes_svg_file(tmp_path, capsys):
    planned(capsys, *OWN_MODEL, "--peers", "64", "--plot", str(tmp_path / "plan.svg"))
    assert "<svg" in (tmp_path / "plan.svg").read_text()


def a_run(run_dir, *, averaged_bytes):
    """Writes a run of two peers with gossip.delay=0: ten steps of 0.1 s, then a round of 1 s.

    Each peer reports each of these sizes in turn, like a user's loop, which reports before it has a model.
    """
    with RunLog(run_dir, Observer(a_config(2)), run_id="a") as log:
        for size in averaged_bytes:
            for peer in range(2):
                log.write(replace(started(peer), averaged_bytes=size))
        for number in range(8):
            for peer in range(2):
                ended = report(peer, number, before=(1.0 + peer,), after=(1.5,))
                log.write(replace(ended, wall_time=1000.0 + 2 * number, blocked_s=1.0))
    return run_dir


def test_measuring_run_uses_latest_model_size_and_omits_waiting_from_step_time(tmp_path):
    found = measure_run(a_run(tmp_path / "run", averaged_bytes=(0, 20_000)), bytes_per_s=1e9, peers_per_node=1)
    assert found.there.state_bytes == 20_000
    assert found.interval_s == 2.0
    assert found.there.step_s == pytest.approx(0.1)


def test_lost_round_count_includes_only_failures_caused_by_dead_peer():
    def failed(peer, at, cause, outcome="failed"):
        return because(replace(report(peer, 5, outcome=outcome), wall_time=at), cause)

    records = [
        progress(1, 40, wall_time=1000.0),
        failed(0, 999.0, "peer-01 did not come within 2 s"),  # it was only late
        failed(0, 1002.0, "peer-01 does not answer"),
        failed(2, 1002.0, "peer-03 does not answer"),
        lost(1),  # noticed at 1004
        failed(3, 1006.0, "peer-01 could not be reached", "alone"),
        started(1, wall_time=1010.0),
        failed(3, 1011.0, "peer-01 did not come within 2 s"),
    ]
    assert count_lost_rounds(records) == {"failed": 1, "alone": 1}


def test_plan_names_settings_without_effect(capsys):
    advice = planned(capsys, *OWN_MODEL, "train.loop=mine:loop", "train.epochs=3", "gossip.robust=clip")["advice"]
    assert sum("train.epochs is skipped" in line for line in advice) == 1
    assert sum("does not compress with gossip.robust=clip" in line for line in advice) == 1


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("gossip", "fitting_bits", "bits", "share", "steps"),
    [
        ({}, 33, 4, 1, 1),  # more learn no faster
        ({}, 4.5, 4, 1, 1),  # peers begin with two bits, and expect four to take twice as long
        ({}, 4.2, 2, 1, 1),  # the scales do not fit
        ({}, 2.25 / 4, 2, 1 / 4, 1),
        ({}, 2.25 / 64, 2, 1 / 16, 4),  # a fragment may take twice as long as the smallest one
        ({"schedule": "random"}, 32.5 / 4, 32, 1 / 4, 1),
        ({"compression": "4bit"}, 33, 4, 1, 1),
        ({"compression": "4bit", "schedule": "random"}, 33, 32, 1 / 8, 1),
    ],
)
def test_plan_chooses_most_bits_that_fit_into_a_step(gossip, fitting_bits, bits, share, steps):
    """Four peers in pairs, with a million parameters. A step takes 1 s, so the transfer may take 0.89 s."""
    conditions = Conditions(
        num_peers=4, step_s=1.0, bytes_per_s=1e6 * fitting_bits / 8 / 0.89, lifetime_s=math.inf, state_bytes=4e6
    )
    found = predict(GossipConfig(**gossip, low_rank=False), 2, conditions)
    assert (found.bits, found.fragment_share, found.steps_between) == pytest.approx((bits, share, steps))
    assert found.sent_bytes == pytest.approx(PADDED_MILLION * share * (4 if bits == 32 else bits / 8 + 2 / 64))
    if found.schedule == "grid":
        assert found.mixing.rounds_to_agree == round(2 / share)


@pytest.mark.parametrize(
    ("megabits", "has_adam", "is_waiting"),
    [(400, False, True), (40, False, False), (400, True, True), (40, True, False), (4, True, False)],
)
def test_plan_lets_steps_wait_where_running_peers_would(megabits, has_adam, is_waiting):
    conditions = Conditions(
        num_peers=4, step_s=1.0, bytes_per_s=megabits * 1e6 / 8, lifetime_s=math.inf, state_bytes=4e6, has_adam=has_adam
    )
    found = predict(GossipConfig(), 4, conditions)
    assert found.is_waiting == is_waiting
    assert not is_waiting or found.interval_s == pytest.approx(1.0 + found.round_s)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "starts"),
    [
        (["--bandwidth", "1000"], ["DDP would serve you better"]),
        (["--bandwidth", "7", "gossip.low_rank=false"], ["a round has time for 2 bits for each of 25% of the"]),
        (["--bandwidth", "7", "gossip.schedule=random"], ["groups that change", "all parameters are averaged"]),
        (["--parameters", "7e9", "--step-ms", "9e5", "swarm.gpus_per_peer=8"], ["a model of this size"]),
    ],
)
def test_plan_explains_what_auto_compression_costs(words, starts, capsys):
    advice = planned(capsys, *OWN_MODEL, "gossip.group_size=2", *words)["advice"]
    assert [line[: len(start)] for line, start in zip(advice, starts, strict=True)] == starts


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "bytes_per_parameter"),
    [
        ((), 16.5),
        (("gossip.group_size=2",), 30),
        (("gossip.compression=none",), 12),
        (("swarm.gpus_per_peer=1",), 12.5),
    ],
)
def test_plan_gives_host_memory_of_peer(capsys, words, bytes_per_parameter):
    """Eight peers in pairs keep a reference for each of three axes."""
    plan = planned(capsys, *words, *OWN_MODEL, "--peers", "8")
    for_download = 2 * (4 + 4) + 12  # two copies of the weights and the momentum, and the means
    assert plan["yours"]["host_bytes"] == (bytes_per_parameter + for_download) * 1e6


SHAPES = [(512, 512)] * 4
LAYOUT = BlockLayout(2**20, 2**20, tensor_shapes=SHAPES)
FORMATS = {
    "4bit": LAYOUT.whole_format(4),
    "fragment": LAYOUT.whole_format(2)._replace(num_stripes=4, share=1 / 8),
    "float32": LAYOUT.whole_format(32, "weights"),
    "low rank": choose_low_rank(GossipConfig(), LAYOUT, budget=0.25, side=0),
    "gradients": LAYOUT.whole_format(8, "gradients"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", FORMATS)
def test_every_kind_of_round_is_timed_here(name):
    costs = Costs(GossipConfig(), SHAPES, has_gpu=False)
    assert 1e-11 < costs.work_s(FORMATS[name], 1) < 1e-6
    for remote_share in (0, 1):
        allreduce = costs.allreduce(FORMATS[name], remote_share=remote_share)
        assert 1e-6 < allreduce.groupmate_s < 0.01
        assert 1e-11 < allreduce.byte_s < 1e-6
    assert costs.source == "measured here, on one core"


@pytest.mark.thorough
def test_rounds_without_kernels_take_longer():
    def work_s(gossip, **options):
        return Costs(gossip, SHAPES, has_gpu=False, **options).work_s(FORMATS["4bit"], LAYOUT.size)

    with_kernels_s = work_s(GossipConfig())
    assert work_s(GossipConfig(), is_sharded=True) > 2 * with_kernels_s
    assert work_s(GossipConfig(outer="nesterov", compression="4bit")) > 2 * with_kernels_s


@pytest.mark.thorough
def test_allreduce_within_a_node_takes_less_processor_time():
    costs = Costs(GossipConfig(), SHAPES, has_gpu=False)
    within, between = (costs.allreduce(FORMATS["float32"], remote_share=share) for share in (0, 1))
    assert within.byte_s < between.byte_s


@pytest.mark.thorough
def test_model_that_exceeds_the_memory_is_timed_in_part():
    costs = Costs(GossipConfig(), [(2**17, 2**17)] * 64, has_gpu=False)
    assert 10 < costs.work_s(FORMATS["4bit"], 2**40) < 1e5


@pytest.mark.parametrize(
    ("name", "is_sharded", "millions", "measured_ms"),
    [
        ("4bit", False, 11.2, 0.09 + 2 * 0.11),
        ("4bit", False, 124, 0.82 + 2 * 1.2),
        ("4bit", False, 1000, 6.6 + 2 * 9.7),
        ("4bit", True, 11.2, 2.6),
        ("4bit", True, 124, 11.1),
        ("4bit", True, 1000, 86),
        ("low rank", False, 11.2, 4.9),
        ("low rank", False, 124, 6.7),
    ],
)
def test_missing_gpu_gets_the_times_of_an_h200(name, is_sharded, millions, measured_ms, monkeypatch):
    monkeypatch.setattr("ray_gossip.state.tensors.device.gpu_count", lambda: 0)
    costs = Costs(GossipConfig(), SHAPES, has_gpu=True, is_sharded=is_sharded)
    assert 1000 * costs.work_s(FORMATS[name], 1e6 * millions) == pytest.approx(measured_ms, rel=0.1)
    assert "H200" in costs.source


@pytest.mark.parametrize(("overrides", "steps"), [(["train.steps=100"], 5), (["train.local_steps=100"], 4)])
def test_peers_with_equal_steps_wait_for_a_nearly_finished_round(overrides, steps):
    """A round of float32 takes 4.2 steps."""
    conditions = Conditions(num_peers=2, step_s=1.0, bytes_per_s=4e6 / 4.2, lifetime_s=math.inf, state_bytes=4e6)
    found = predict(GossipConfig(compression="none"), 2, conditions, overrides=overrides)
    assert found.steps_between == steps
    assert found.interval_s == pytest.approx(max(steps, found.round_s))


@pytest.mark.thorough
@pytest.mark.parametrize(("group_size", "is_limited"), [(2, True), (8, False)])
def test_plan_says_when_one_connection_must_carry_more_than_clouds_allow(group_size, is_limited, capsys):
    words = ("--parameters", "1e9", "--peers", "8", "--bandwidth", "25000", f"gossip.group_size={group_size}")
    assert any("one TCP connection" in line for line in planned(capsys, *words)["advice"]) == is_limited


def large_model(**changes):
    conditions = Conditions(num_peers=4, step_s=5.0, bytes_per_s=100e9 / 8, lifetime_s=math.inf, state_bytes=28e9)
    conditions = replace(conditions, has_adam=True, has_gpu=True, num_cores=8, num_shards=8)
    return predict(GossipConfig(), 4, replace(conditions, **changes), value_s=2e-10, byte_s=1.5e-9)


def test_plan_counts_the_work_of_each_rank_and_of_the_cores():
    found = large_model(step_s=20.0)
    assert found.work_s == pytest.approx(7e9 / 8 * 2e-10)
    assert found.is_waiting
    assert not found.is_link_bound
    cpu_s = found.sent_bytes * 1e-9  # a peer sends 1.5 times its message
    assert found.round_s == pytest.approx(MIN_ROUND_S + cpu_s / 6)  # two threads for each groupmate
    assert found.steps_kept == pytest.approx(20.0 / (20.0 + found.work_s + found.round_s))
    assert large_model(step_s=20.0, num_shards=1).work_s == pytest.approx(8 * found.work_s)


def test_plan_prefers_ddp_only_on_a_link_that_hides_its_all_reduce():
    assert large_model(bytes_per_s=400e9 / 8).time_to_loss > 1 > 0.25 > large_model(bytes_per_s=10e9 / 8).time_to_loss


def test_plan_ends_with_labelled_warnings_after_its_notes(capsys):
    words = ["--bandwidth", "10", "--peers", "8", "gossip.steps=20", "gossip.warmup_rounds=5"]
    assert cli.main(["plan", *OWN_MODEL, *words]) == 0
    *_, note, warning = capsys.readouterr().out.split("\n\n")
    assert note == "note: this prediction ignores: gossip.warmup_rounds"
    assert warning.startswith("warning: a round takes longer than the interval between rounds: ")


def test_plan_explains_traffic_and_memory_of_sharded_peer(capsys):
    assert (
        cli.main(["plan", *OWN_MODEL, "--peers", "4", "gossip.compression=none", "--sharded", "swarm.gpus_per_peer=2"])
        == 0
    )
    out = capsys.readouterr().out
    (row,) = (line for line in out.splitlines() if line.startswith("MB sent per round"))
    assert [float(cell) for cell in row.split()[-2:]] == [
        round(4 * PADDED_MILLION / 1e6 * 2 * (size - 1) / size, 2) for size in (2, 4)
    ]
    assert "MB sent: by each peer, which receives as much. In a group of M, it sends 2 (M - 1) / M times" in out
    assert [line.split()[-1] for line in out.splitlines() if line.startswith("GB of")] == ["0.044", "0.014"]


RESNET_BYTES = 4 * 11.2e6
RESNET = ("--parameters", "11.2M", "--step-ms", "12", "swarm.gpus_per_peer=1", "swarm.cpus_per_peer=2")
TWO_NODES = ("--peers", "16", "--peers-per-node", "8", "gossip.group_size=8")


@pytest.mark.thorough
def test_ddp_reduces_within_a_node_first(capsys):
    found = planned(capsys, *RESNET, *TWO_NODES, "--bandwidth", "50000")["yours"]
    assert found["ddp_link_bytes"] == RESNET_BYTES
    assert found["ddp_steps_kept"] == 1.0  # its 7 ms fit into the backward pass
    assert found["time_to_loss"] > 1


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "num_messages"),
    [
        (["gossip.schedule=all"], 8),  # eight peers send half of their message, and as many bytes of means
        ([], 8 / 2),  # one of the two axes stays within the nodes
        (["gossip.schedule=local", "gossip.cross_every=4"], 8 / 4),
        (["--peers-per-node", "1"], 2 * 7 / 8),
        (["--peers-per-node", "16"], 0),
    ],
)
def test_peers_of_a_node_share_its_link(words, num_messages, capsys):
    found = planned(capsys, *RESNET, *TWO_NODES, "gossip.steps=20", *words)["yours"]
    assert found["link_bytes"] == pytest.approx(num_messages * 4 * 5469 * 32 * 64)  # whole rows
    assert found["round_s"] == pytest.approx(MIN_ROUND_S + 8 * found["link_bytes"] / 1e9)


@pytest.mark.thorough
def test_plan_shows_and_advises_one_peer_for_each_node(capsys):
    found = planned(capsys, *RESNET, *TWO_NODES)
    (advice,) = (line for line in found["advice"] if line.startswith("one peer for each node"))
    advised = planned(capsys, *RESNET, *advice.partition(": set ")[2].split(), "--mtbf", "12.5")
    assert advised["yours"] == found["peer_per_node"]
    assert advised["peer_per_node"] is None

    assert cli.main(["plan", *RESNET, *TWO_NODES]) == 0
    (row,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("swarm.num_peers"))
    assert row.split()[1:] == ["16", "16", "16", "16", "2"]


def test_measuring_run_counts_the_peers_on_a_node(tmp_path):
    found = measure_run(a_run(tmp_path / "run", averaged_bytes=(0, 20_000)), bytes_per_s=1e9, peers_per_node=None)
    assert found.there.peers_per_node == 2


def resnet_round(state_bytes=RESNET_BYTES, *, num_cores):
    conditions = Conditions(num_peers=8, step_s=0.1, bytes_per_s=1e12, lifetime_s=math.inf, state_bytes=state_bytes)
    conditions = replace(conditions, num_cores=num_cores)
    return predict(GossipConfig(compression="4bit"), 8, conditions, byte_s=1.75e-9, groupmate_s=2e-4)


def test_further_cores_do_not_shorten_the_work_of_the_data_thread():
    one, eight, many = (resnet_round(num_cores=count) for count in (1, 8, 64))
    calls_s = 7 * 2e-4
    bytes_s = one.sent_bytes * 1e-9  # a peer sends 1.75 times its message
    assert one.round_s == pytest.approx(MIN_ROUND_S + calls_s + bytes_s)
    assert eight.round_s == many.round_s == pytest.approx(MIN_ROUND_S + calls_s + bytes_s / 14)


def test_small_round_runs_on_one_core():
    assert resnet_round(4e6, num_cores=8).round_s == resnet_round(4e6, num_cores=1).round_s


def test_plan_counts_the_copy_for_the_gain():
    assert large_model().gpu_bytes == 2 * 28e9 / 8  # the reference and the copy of a shard
    assert large_model(has_adam=False).gpu_bytes < 1.2 * 28e9 / 8
    assert large_model(has_gpu=False).host_bytes - large_model(has_gpu=False, has_adam=False).host_bytes == 28e9


@pytest.mark.thorough
@pytest.mark.parametrize(("gigabits", "moment_bits"), [(7, 16 / 40), (0.5, 0)])
def test_late_rounds_count_second_moments_unless_fragments_are_small(gigabits, moment_bits):
    found = large_model(bytes_per_s=gigabits * 1e9 / 8)
    assert (found.is_waiting, found.bits) == (False, 2)
    assert found.sent_bytes == pytest.approx(1.5 * 7e9 * (2.25 * found.fragment_share + moment_bits) / 8)


@pytest.mark.thorough
def test_own_groups_are_planned_beside_grids(capsys):
    chain = "gossip.groups=[[[0,1],[2,3]], [[1,2]]]"
    plan = planned(capsys, *OWN_MODEL, chain)
    yours, (grid,) = plan["yours"], plan["others"]
    assert (yours["schedule"], yours["group_size"], yours["num_references"]) == ("own groups", 2, 2)
    assert yours["mixing"]["rounds_to_agree"] > grid["mixing"]["rounds_to_agree"] == 2

    assert cli.main(["plan", *OWN_MODEL, chain, "--peers", "8"]) == 2
    assert "lists the peers 0 to 3, but --peers is 8" in capsys.readouterr().err


SLOW_LINK = Conditions(num_peers=4, step_s=1.0, bytes_per_s=100e6 / 8, lifetime_s=3600.0, state_bytes=400e6)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("group_size", "changes", "download_s"),
    [(4, {}, 2 * 48), (2, {}, 2 * 80), (4, {"step_s": 1e4}, 48), (4, {"peers_per_node": 4}, 0)],
    ids=["full link", "two axes", "idle link", "no link"],
)
def test_replacement_downloads_at_rate_of_link(group_size, changes, download_s):
    found = predict(GossipConfig(), group_size, replace(SLOW_LINK, **changes))
    assert found.replacement_s == pytest.approx(6 + download_s, rel=0.15)


@pytest.mark.parametrize(("average", "num_waiting"), [("weights", 1), ("gradients", 4)])
def test_download_lowers_throughput_of_peers_that_wait_for_it(average, num_waiting):
    gossip = GossipConfig(average=average)
    found, lasting = predict(gossip, 4, SLOW_LINK), predict(gossip, 4, replace(SLOW_LINK, lifetime_s=math.inf))
    idle_s = 6 + num_waiting * (found.replacement_s - 6)
    assert lasting.steps_kept / found.steps_kept == pytest.approx(1 + idle_s / 3600)


@pytest.mark.parametrize(("name", "num_bytes"), [("AdamW", 12), ("SGD", 8)])
def test_replacement_with_gradients_downloads_whole_optimizer_state(name, num_bytes, capsys):
    found = planned(capsys, *OWN_MODEL, "--bandwidth", "8", f"optimizer.name={name}")
    assert found["gradients"]["replacement_s"] == pytest.approx(6 + num_bytes)


def test_plan_knows_low_rank_and_what_the_swarm_is_worth():
    """Eight peers at a quarter of a bit."""
    conditions = Conditions(
        num_peers=8, step_s=1.0, bytes_per_s=6.5e6, lifetime_s=math.inf, state_bytes=4e8, has_adam=True
    )
    found, fragments = (predict(GossipConfig(low_rank=each), 8, conditions) for each in ("auto", False))
    assert found.low_rank == pytest.approx(80, rel=0.1)
    assert (fragments.speedup, found.speedup) == pytest.approx((2.8, 3.9), rel=0.1)
    assert predict(GossipConfig(), 8, Conditions(**vars(conditions) | {"num_shards": 2})).low_rank is None


def test_plan_counts_the_gpu_memory_of_low_rank():
    conditions = Conditions(
        num_peers=8, step_s=1.0, bytes_per_s=6.5e6, lifetime_s=math.inf, state_bytes=4e8, has_gpu=True
    )
    found, fragments = (predict(GossipConfig(low_rank=each), 8, conditions) for each in ("auto", False))
    assert found.gpu_bytes - fragments.gpu_bytes == pytest.approx(2 * 1e8 + 0.27e9, rel=0.01)
