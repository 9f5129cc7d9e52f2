"""Builds a row of TensorBoard's HParams table, for a run or for a trial of a sweep.

TensorBoard takes the table's columns from the first folder that declares some, and hides those of all others. So none
are declared. It then makes a column of each key of a row, and of each curve of the TensorBoard run that has the row.
"""

from __future__ import annotations

import numbers
import secrets
from collections.abc import Mapping
from typing import Any

from ray_gossip.config.loading import dotted_items, dump, dump_changes, read_yaml
from ray_gossip.config.schema import Config
from ray_gossip.errors import to_masked_printable_line
from ray_gossip.telemetry.state.summary import Summary, main_metric_names

# The group of tags for a row's main results. The table shows the first five tags, and sorts "(" before the digits. The
# tabs with curves sort it after them, so it stays off the first screen.
RESULT = "(result)"
# A column has a single type, but these keys have values of several types, such as 20 and "auto".
TEXT_KEYS = ("gossip.steps", "gossip.equal_steps", "gossip.low_rank", "model.freeze", "emulate.slowdown")
_MAIN_KEYS = ("gossip.alpha", "gossip.group_size", "gossip.min_group_size", "optimizer.lr", "seed", "swarm.num_peers")


def to_hparam_value(value: Any) -> bool | float | str:
    """Converts a value to a type that TensorBoard can show."""
    if isinstance(value, bool):
        return value
    return float(value) if isinstance(value, numbers.Real) else to_masked_printable_line(str(value))


def config_values(config: Config) -> dict[str, Any]:
    """Returns the main keys, and those that differ from their defaults. All keys would bury these."""
    changed = dict(dotted_items(read_yaml(dump_changes(config))))
    shown = {*_MAIN_KEYS, *changed} - {"format", "silence"}
    values = {key: value for key, value in dotted_items(read_yaml(dump(config))) if key in shown and value is not None}
    return {key: str(value) if key in TEXT_KEYS else value for key, value in values.items()}


def result_scalars(summary: Summary) -> dict[str, float]:
    """Returns the main results of a run by tag. A trial has the same tag for the same figure."""
    values = {name: summary["reported"][name] for name in main_metric_names(summary["reported"])}
    values |= {name: summary[name] for name in ("bytes_sent", "merged_accuracy", "merged_loss", "wall_s")}
    return {f"{RESULT}/{name}": value for name, value in values.items() if value is not None}


def row_start(name: str, values: Mapping[str, Any]) -> Any:
    """Returns the beginning of a row as a `Summary.Value`. TensorBoard reads only the first one in a folder."""
    from tensorboard.plugins.hparams import metadata, plugin_data_pb2

    # TensorBoard averages rows with the same id, and two folders may have the same name.
    start = plugin_data_pb2.SessionStartInfo(group_name=f"{to_masked_printable_line(name)} ({secrets.token_hex(4)})")
    for key, value in values.items():
        converted = to_hparam_value(value)
        field = {bool: "bool_value", float: "number_value", str: "string_value"}[type(converted)]
        setattr(start.hparams[to_masked_printable_line(key)], field, converted)
    return _summary_value(metadata.SESSION_START_INFO_TAG, session_start_info=start)


def row_end(*, has_failed: bool) -> Any:
    """Returns the end of a row as a `Summary.Value`."""
    from tensorboard.plugins.hparams import api_pb2, metadata, plugin_data_pb2

    end = plugin_data_pb2.SessionEndInfo(status=api_pb2.STATUS_FAILURE if has_failed else api_pb2.STATUS_SUCCESS)
    return _summary_value(metadata.SESSION_END_INFO_TAG, session_end_info=end)


def _summary_value(tag: str, **content: Any) -> Any:
    """TensorBoard's own API for this would import TensorFlow."""
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.plugins.hparams import metadata, plugin_data_pb2

    data = metadata.create_summary_metadata(plugin_data_pb2.HParamsPluginData(**content))
    return Summary.Value(tag=tag, metadata=data, tensor=metadata.NULL_TENSOR)
