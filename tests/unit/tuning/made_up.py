"""Runs whole sweeps with the real searcher and report, on trials whose results are made up."""

import json
import math
import tempfile
import warnings
from pathlib import Path
from types import SimpleNamespace

from tensorboard.backend.event_processing import data_provider, plugin_event_multiplexer
from tensorboard.plugins import base_plugin
from werkzeug.test import Client

from ray_gossip.tuning.metrics import DIVERGED
from ray_gossip.tuning.outcome import rank_conditions, update_outcome
from ray_gossip.tuning.results import build_outcome
from ray_gossip.tuning.search import Points
from ray_gossip.tuning.stored import TrialRecord
from ray_gossip.tuning.tables import write_results_csv

VARIANTS = "tune.variants={gossip: {}, pairs: {gossip.group_size: 2}, local_sgd: {gossip: {steps: 20, delay: 0}}}"
TARGET = ("tune.objectives=seconds_to_target", "tune.target_loss=1", "optimizer.schedule=constant")


def fate(losses=(2.0, 1.0, 0.5), *, interval_s=1.0, end="finished", compute_s=0.01):
    """Returns what happens to a trial: its loss at each evaluation, and `finished`, `stopped`, `diverged` or `died`."""
    return SimpleNamespace(losses=losses, interval_s=interval_s, end=end, compute_s=compute_s)


def results_of(sweep, trial):
    results, costs = [], {}
    for number, loss in enumerate(trial.losses, start=1):
        is_finished = trial.end == "finished" and number == len(trial.losses)
        result = {
            "local_step": 10 * number,
            "peer_loss": loss,
            "merged_loss": loss if is_finished else math.nan,
            "train_s": number * trial.interval_s,
            "evaluation_s": 0.5,
            "bytes_sent": number * 1e6,
            "compute_s": trial.compute_s,
            "ddp_step_s": math.nan,
            "finished": int(is_finished),
        }
        if sweep.settings.target:
            costs = sweep.settings.target.metrics_after(costs, result)
        results.append(result | costs)
    if trial.end == "diverged":
        results[-1][DIVERGED] = "the training has diverged"
    return results


def run_made_up(sweep, fate_of=lambda point: fate(), *, earlier=(), num_skipped=None):
    """Returns all outcomes. With `earlier` ones, the sweep is resumed, and `num_skipped` is updated."""
    outcomes = [*earlier]
    stored = {each.name: update_outcome(sweep, each) for each in earlier}
    points, _ = sweep.sample_points([each.point for each in stored.values()])
    searcher = Points(sweep, points, stored, num_skipped=num_skipped)

    while (point := searcher.suggest(name := f"trial-{len(outcomes) + 1:03d}")) != "FINISHED":
        made_up = fate_of(point)
        results = results_of(sweep, made_up)
        has_died = made_up.end == "died"
        searcher.on_trial_complete(name, None if has_died else results[-1], error=has_died)
        trial = TrialRecord(
            name=name,
            trial_id=name,
            point=json.loads(json.dumps(point)),
            status="ERROR" if has_died else "TERMINATED",
            last_result=results[-1],
            num_failures=int(has_died),
            traceback="RuntimeError: its node died" if has_died else "",
        )
        outcomes.append(build_outcome(trial, results))

    assert searcher.count_remaining() == 0
    if num_skipped is not None:
        num_skipped.update(searcher.num_skipped)
    return outcomes


def open_board(folder):
    board = plugin_event_multiplexer.EventMultiplexer().AddRunsFromDirectory(str(folder))
    board.Reload()
    return board


def hparams_table(folder):
    """Returns the columns of keys and of metrics, and each row by its folder, as TensorBoard's server gives them."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "html5lib's sanitizer is deprecated")
        from tensorboard.plugins.hparams.hparams_plugin import HParamsPlugin

    provider = data_provider.MultiplexerDataProvider(open_board(folder), str(folder))
    routes = HParamsPlugin(base_plugin.TBContext(data_provider=provider)).get_plugin_apps()
    columns = Client(routes["/experiment"]).post(data="{}").json
    query = {"allowedStatuses": ["STATUS_UNKNOWN", "STATUS_SUCCESS", "STATUS_FAILURE"], "sliceSize": 1000}
    rows = {
        row["sessions"][0]["name"]: row["hparams"]
        | {each["name"]["tag"]: each["value"] for each in row["metricValues"]}
        for row in Client(routes["/session_groups"]).post(data=json.dumps(query)).json["sessionGroups"]
    }
    return (
        {each["name"] for each in columns["hparamInfos"]},
        [each["name"]["tag"] for each in columns["metricInfos"]],
        rows,
    )


def hparams_rows_by_trial(folder):
    """Returns the rows of one sweep by names such as `trial-001`."""
    rows = hparams_table(folder)[2]
    return {f"trial-{Path(run).name.split()[0]}": row for run, row in rows.items()}


def results_csv(sweep, outcomes):
    """Returns the text of `results.csv`."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "results.csv")
        write_results_csv(sweep, rank_conditions(sweep, outcomes), path)
        return path.read_text()
