"""Names settings and trials, alike in all outputs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.tuning.baselines import (
    BASELINE,
    DEFAULT,
    NO_BASELINE,
    NO_CONFIG_KEYS,
    VARIANT,
    Point,
    baseline_of,
    find_baseline,
)
from ray_gossip.tuning.conditions import format_condition, is_condition_key
from ray_gossip.tuning.points import SearchSpace


def format_setting(sweep: SearchSpace, point: Point) -> str:
    """Returns a name such as `lr=0.1`, `pairs (lr=0.1)` or `baseline ddp`, with the keys that vary in its method."""
    baseline = baseline_of(point)
    if baseline == DEFAULT:
        return DEFAULT

    method = point.get(VARIANT) if baseline is None else f"baseline {baseline}"
    keys = _swept_keys(point) if method is None else varying_keys(sweep, point)
    values = format_short(sweep.effective_values_at(point, keys))
    if method is None:
        return values or DEFAULT
    return f"{method} ({values})" if values else str(method)


def format_trial(sweep: SearchSpace, point: Point) -> str:
    """Returns a name such as `pairs (lr=0.1), 100 Mbit/s, seed=1`."""
    effective = sweep.effective_values_at(point, dict(sweep.condition(point)))
    condition = tuple(item for item in sweep.condition(point) if item[0] in effective)
    parts = [
        label_with_values(format_setting(sweep, point), point),
        format_condition(condition),
        f"seed={point['seed']}" if "seed" in point else "",
    ]
    return ", ".join(filter(None, parts))


def format_point(sweep: SearchSpace, point: Point) -> str:
    """Returns the method and the effective values of a point as one line, with whole keys."""
    method = {key: point[key] for key in (VARIANT, BASELINE) if point.get(key, NO_BASELINE) != NO_BASELINE}
    values = sweep.effective_values_at(point, [key for key in point if key not in NO_CONFIG_KEYS])
    return _format_items((method | values).items()) or "the base config"


def label_with_values(label: str, point: Point) -> str:
    """Returns the label of a setting, and for the default also its values."""
    values = format_swept_values(point)
    return f"{DEFAULT}: {values}" if label == DEFAULT and values else label


def format_swept_values(point: Point) -> str:
    return format_short({key: point[key] for key in _swept_keys(point)})


def varying_keys(sweep: SearchSpace, point: Point) -> list[str]:
    """Returns the keys in which the settings of this point's method differ."""
    if baseline_of(point) is not None:
        return _keys_that_variants_vary(sweep) if find_baseline(point).tries_swept_values(sweep.settings) else []

    def makes_difference(key: str, value: Any) -> bool:
        other = point | {key: value}
        return not sweep.is_valid(other) or sweep.identity(other) != sweep.identity(point)

    return [
        key
        for key, each in sweep.choices_of(point.get(VARIANT)).items()
        if key != "seed" and any(makes_difference(key, value) for value in each.values_to_validate())
    ]


def format_value(value: Any) -> str:
    if value is None:
        return "null"  # as the user writes it
    if isinstance(value, tuple):
        return str(list(value))
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def _keys_that_variants_vary(sweep: SearchSpace) -> list[str]:
    def values_of(key: str, variant: str | None) -> Iterable[Any]:
        swept = sweep.space_of(variant).get(key)
        return swept.values_to_validate() if swept else [sweep.values_at({VARIANT: variant}, [key]).get(key)]

    keys = [*sweep.space, *(key for each in sweep.settings.tune.variants.values() for key in each)]
    return [
        key
        for key in _swept_keys(dict.fromkeys(keys))
        if len({repr(value) for variant in sweep.variants for value in values_of(key, variant)}) > 1
    ]


def _swept_keys(point: Point) -> list[str]:
    return [key for key in point if key not in ("seed", *NO_CONFIG_KEYS) and not is_condition_key(key)]


def format_short(values: Point) -> str:
    """Returns a text such as `lr=0.1, alpha=0.5`."""
    names = [key.rpartition(".")[2] for key in values]
    shown = [
        name if names.count(name) == 1 and name != "name" else key for key, name in zip(values, names, strict=True)
    ]
    return _format_items(zip(shown, values.values(), strict=True))


def _format_items(items: Iterable[tuple[str, Any]]) -> str:
    return to_masked_printable_line(", ".join(f"{key}={format_value(value)}" for key, value in items))
