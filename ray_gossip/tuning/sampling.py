"""Draws the points of a sweep, and leaves out those that are invalid or would repeat a trial."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
from collections.abc import Iterable, Iterator, Sequence

from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Notice
from ray_gossip.text import format_count
from ray_gossip.tuning import space as spaces
from ray_gossip.tuning.baselines import VARIANT, Point
from ray_gossip.tuning.conditions import RATE_KEY
from ray_gossip.tuning.equivalence import explain_equal_configs
from ray_gossip.tuning.points import Contest, SearchSpace, is_spared
from ray_gossip.tuning.space import Choice, Range, Space

_MAX_FAILED_DRAWS = 200  # the space counts as exhausted after this many draws in a row without a new point
_NUM_OPTUNA_PROBES = 50  # random points that are checked in place of Optuna's suggestions


def sample_points(sweep: SearchSpace, earlier: Sequence[Point] = ()) -> tuple[list[Point], list[Notice]]:
    """Returns the points to try, baselines first, and notices about skipped points, fixed keys and side effects.

    With searcher=optuna it returns only the baselines, because the other points depend on earlier results.

    Args:
        earlier: the points of a resumed sweep's trials. Their random draws count towards `tune.num_samples`.

    Raises:
        ConfigError: no point of the space is a valid config.
    """
    tune = sweep.settings.tune
    if tune.searcher == "optuna":
        own = [dict(each.condition) | {VARIANT: each.variant} for each in sweep.contests if each.variant]
        own = [sweep.complete_point(each) | sweep.first_seed for each in own if sweep.is_valid(each)]
        baselines = sweep.baseline_points(own)
        notices = [Notice.create(text, code="sweep_settings") for text in _describe_idle_keys(sweep)]
        return baselines, notices + _side_effect_notices(sweep, sample_valid_points(sweep, _NUM_OPTUNA_PROBES)[0])
    found, texts = sample_valid_points(sweep, tune.num_samples, () if tune.scheduler == "pbt" else earlier)
    if tune.scheduler == "pbt":  # trials that begin alike get other values later
        _require_valid_pbt_population(sweep, len(found), num_trials=len(found) + len(tune.baselines))
    else:
        found, skipped = _without_equal_points(sweep, found)
        texts += skipped
    if sweep.seed_grid:  # so that a sweep that is cut short has tried all its settings
        found.sort(key=lambda point: sweep.seed_grid.index(point["seed"]))
    notices = [Notice.create(text, code="sweep_settings") for text in texts] + _side_effect_notices(sweep, found)
    return [*sweep.baseline_points(found), *map(sweep.mark_as_non_baseline, found)], notices


def configs_to_validate(sweep: SearchSpace, points: Sequence[Point]) -> list[Config]:
    """Returns the configs to check before the sweep starts.

    With searcher=optuna they include some that it may suggest: random points, and each value of each key alone.

    Raises:
        ConfigError: no point of the space is a valid config.
    """
    found = list(points)
    if sweep.settings.tune.searcher == "optuna":
        found += sample_valid_points(sweep, _NUM_OPTUNA_PROBES)[0]
        found += [
            {key: value} for key, distribution in sweep.space.items() for value in distribution.values_to_validate()
        ]
    configs = []
    for point in found:
        with contextlib.suppress(ConfigError):  # a value may be valid only together with others
            configs.append(sweep.config(point))
    return configs


def sample_valid_points(sweep: SearchSpace, num: int, earlier: Sequence[Point] = ()) -> tuple[list[Point], list[str]]:
    """Returns the valid points of up to `num` distinct draws, and the notices described in `sample_points`."""
    # Variants without a space of their own share their draws.
    plain = [each for each in sweep.variants if not sweep.own_spaces[each]]
    groups = [*([plain] if plain else []), *([each] for each in sweep.variants if each not in plain)]
    points, errors = list[Point](), list[tuple[Contest, str]]()
    for variants in groups:
        own_points, own_errors = _sample_for_variants(sweep, variants, num, earlier)
        points += own_points
        errors += own_errors

    _require_valid_point_in_each_contest(sweep, points, errors)
    skipped = [f"space: skipping {format_count(len(errors), 'invalid point')}: {errors[0][1]}"] if errors else []
    return points, [*skipped, *_describe_idle_keys(sweep), *_notices_for_untried_values(sweep, points)]


def _sample_for_variants(
    sweep: SearchSpace, variants: Sequence[str | None], num: int, earlier: Sequence[Point]
) -> tuple[list[Point], list[tuple[Contest, str]]]:
    """Returns the valid points of variants with the same space, and what is wrong with the others."""
    space = {**sweep.space, **sweep.own_spaces[variants[0]]}
    earlier = [each for each in earlier if each.get(VARIANT) in variants] or earlier
    found: dict[str, Point] = {}
    errors: list[tuple[Contest, str]] = []
    seen: set[str] = set()
    num_useful = num_failed = 0
    for draw in _generate_random_draws(sweep, space, earlier):
        is_useful = False
        identity = json.dumps(draw, default=str)
        for point in _combine_with_grid(sweep, space, variants, draw) if identity not in seen else ():
            try:
                sweep.config(point)
            except ConfigError as error:
                errors.append((sweep.contest(point), str(error)))
            else:
                found[json.dumps(point, default=str)] = point  # equal if a key is idle, or their variant sets it
                is_useful = True
        seen.add(identity)
        num_useful += is_useful
        num_failed = 0 if is_useful else num_failed + 1
        if num_useful == num or num_failed == _MAX_FAILED_DRAWS or len(errors) > spaces.MAX_POINTS:
            break
    return [*found.values()], errors


def _generate_random_draws(sweep: SearchSpace, space: Space, earlier: Sequence[Point]) -> Iterator[Point]:
    """Yields the draws of earlier trials, and then new ones forever. Without random keys, yields an empty draw."""
    sampled = {key: each for key, each in space.items() if isinstance(each, Range) or not sweep.is_grid(each)}
    for point in earlier if sampled else ():
        if not is_spared(point) and all(key in point and each.contains(point[key]) for key, each in sampled.items()):
            yield {key: point[key] for key in sampled}

    rng = random.Random(sweep.base.seed)
    num = sweep.settings.tune.num_samples
    while sampled:
        spread = {key: distribution.sample_stratified(num, rng) for key, distribution in sampled.items()}
        yield from ({key: values[draw] for key, values in spread.items()} for draw in range(num))
    yield {}


def _combine_with_grid(
    sweep: SearchSpace, space: Space, variants: Sequence[str | None], draw: Point
) -> Iterator[Point]:
    """Yields the draw with each combination of the grid's keys, and each variant."""
    per_link = {key: each.per_link for key, each in space.items() if isinstance(each, Choice) and each.per_link}
    draw = draw | dict.fromkeys(per_link)
    choices = [[draw[key]] if key in draw else each.values_to_validate() for key, each in space.items()]
    for *values, variant in itertools.product(*choices, variants):
        own = sweep.values_of_variant(variant)
        point = {key: value for key, value in zip(space, values, strict=True) if key not in own}
        point |= {key: each[sweep.rates.index(point[RATE_KEY])] for key, each in per_link.items()}
        point |= sweep.idle_values(variant)
        yield point if variant is None else {VARIANT: variant} | point


def _without_equal_points(sweep: SearchSpace, points: Sequence[Point]) -> tuple[list[Point], list[str]]:
    """Returns one of each set of points whose trials cannot differ, and a notice if that leaves any out."""
    by_identity: dict[str, list[Point]] = {}
    for point in points:
        by_identity.setdefault(sweep.identity(point), []).append(point)
    # The point that is closest to the config stays, so that best.yaml changes no key without evidence.
    own = sweep.point_from_base_config()
    sets = by_identity.values()
    kept = [min(equal, key=lambda point: sum(point.get(key, own[key]) != own[key] for key in own)) for equal in sets]
    if len(kept) == len(points):
        return kept, []

    reasons: dict[str, str] = {}
    variants_that_run = {point.get(VARIANT) for point in kept}
    for chosen, equal in zip(kept, sets, strict=True):
        alike = [point for point in equal if point.get(VARIANT) == chosen.get(VARIANT)]
        varied = {key for point in alike for key in point if point[key] != chosen[key]} - reasons.keys()
        if varied:
            reasons |= explain_equal_configs([*map(sweep.config, alike)], sorted(varied))
        for name in {point.get(VARIANT) for point in equal} - {chosen.get(VARIANT)}:
            which = "a setting of the variant" if name in variants_that_run else "the variant"
            reasons[f"{VARIANT} {name}"] = f"{which} {name} trains as {chosen[VARIANT]} does, and has that name"
    skipped = f"space: skipping {format_count(len(points) - len(kept), 'point')} that would repeat another trial"
    return kept, ["; ".join([skipped, *reasons.values()])]


def _require_valid_point_in_each_contest(
    sweep: SearchSpace, valid: Sequence[Point], errors: list[tuple[Contest, str]]
) -> None:
    contests = {*map(sweep.contest, valid)}
    for contest, error in errors:
        if contest not in contests and contest.variant is not None:
            raise ConfigError(f"tune.variants.{contest.variant}: {error}")
        if contest not in contests:
            where = " under one condition" if valid else ""
            raise ConfigError(f"space: none of its points{where} is a valid config: {error}")


def _require_valid_pbt_population(sweep: SearchSpace, num: int, *, num_trials: int) -> None:
    """Raises ConfigError unless the population has at least two trials and all may run from the start."""
    limit = sweep.settings.tune.max_concurrent
    if num < 2:
        raise ConfigError(f"tune.scheduler=pbt has a population of {num}, but needs at least 2; raise tune.num_samples")
    if limit is not None and limit < num_trials:
        raise ConfigError(
            f"tune.max_concurrent={limit} is below the {num_trials} trials of tune.scheduler=pbt, which compares "
            "all of them while they train: omit it; trials take turns if the cluster cannot hold all at once"
        )


def _idle_keys(sweep: SearchSpace) -> dict[str, str | None]:
    """Returns the keys that no variant varies although they are swept, each with a variant that sweeps it."""
    varied = {key for each in sweep.variants for key in sweep.choices_of(each).keys() - sweep.idle_values(each).keys()}
    return {key: each for each in sweep.variants for key in sweep.idle_values(each) if key not in varied}


def _describe_idle_keys(sweep: SearchSpace) -> Iterator[str]:
    for key, variant in _idle_keys(sweep).items():
        configs = [*map(sweep.config, sweep.equal_points(variant, key))]
        yield f"space.{key} is not varied: {explain_equal_configs(configs, [key])[key]}"


def _notices_for_untried_values(sweep: SearchSpace, found: Sequence[Point]) -> list[str]:
    """Returns a notice for each swept key with a value that no draw has, or that every variant replaces."""
    notices = []
    for key, each in sweep.space.items():
        tried = [point[key] for point in found if key in point]
        if not tried:
            notices.append(f"space.{key} is not swept, because every variant sets it")
        elif isinstance(each, Choice) and not sweep.is_grid(each) and key not in _idle_keys(sweep):
            untried = [value for value in each.values if value not in tried]
            if untried and sweep.is_valid(found[0] | {key: untried[0]}):
                value = sweep.mask_secrets_in_point({key: untried[0]})[key]
                notices.append(f"space.{key}: no trial has {value}; raise tune.num_samples")
    return notices


def _side_effect_notices(sweep: SearchSpace, points: Iterable[Point]) -> list[Notice]:
    return [Notice.create(text, code="side_effect") for text in sweep.side_effects(points)]
