"""Checks the private names of torch before a peer starts, because any release may drop one.

Those that this package imports by name need no check. `tests/unit/project/test_private_names.py` lists all.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator

import torch
from torch import distributed, nn
from torch.amp import grad_scaler

from ray_gossip.system.patch_targets import check_patch_targets, has_target

_TESTED_WITH = "torch==2.14.*"

_ALWAYS = (
    *("_foreach_add_", "_foreach_copy_", "_foreach_lerp_", "_foreach_mul", "_foreach_mul_", "_foreach_norm"),
    *("_foreach_sub_", "autograd.profiler._is_profiler_enabled", "utils.data._utils.worker._worker_info"),
)
_OF_MODULE = (
    *("_parameters", "_buffers", "_modules", "_non_persistent_buffers_set"),
    *("_forward_pre_hooks", "_load_state_dict_pre_hooks"),
)
_FOR_GRADIENT_ROUNDS = (
    "_C._current_graph_task_id",
    "_C._current_autograd_node",
    "autograd.Variable._execution_engine.queue_callback",
)
_FOR_COUNTING_COLLECTIVES = (
    "distributed.distributed_c10d._world.pg_group_ranks",
    "distributed.ProcessGroup._get_backend",
    "distributed.ProcessGroup._device_types",
    "_C._distributed_c10d.Backend._get_sequence_number_for_group",
)


def check_torch_targets(owner: object, *targets: str) -> None:
    check_patch_targets(owner, *targets, tested_with=_TESTED_WITH)


def check_torch_names(*, averages_gradients: bool) -> None:
    """Raises UserError if torch lacks a name without which a peer cannot train."""
    check_torch_targets(torch, *_ALWAYS)
    check_torch_targets(nn.Module(), *_OF_MODULE)
    if averages_gradients:
        check_torch_targets(torch, *_FOR_GRADIENT_ROUNDS)


def can_count_collectives() -> bool:
    return all(has_target(torch, name) for name in _FOR_COUNTING_COLLECTIVES)


def describe_lost_features() -> Iterator[str]:
    """Yields a line for each feature that is off, because torch lacks a name for it."""
    fix = f"pip install '{_TESTED_WITH}'"
    if distributed.is_available() and distributed.is_initialized() and not can_count_collectives():
        yield (
            "this release of torch does not count collectives, so a barrier after uneven steps can take "
            f"gossip.max_pause_s: {fix}"
        )
    if "optimizer.found_inf" not in inspect.getsource(grad_scaler):  # the attribute exists only during a step
        yield (
            "this release of torch does not set optimizer.found_inf, so a step that a fused optimizer skips after an "
            f"overflow counts as a step: use fused=False with GradScaler, or {fix}"
        )
