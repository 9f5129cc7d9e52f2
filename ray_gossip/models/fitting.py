"""Loads a state_dict into a model with another head, or for images of another size."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn

from ray_gossip.system.state_dicts import metadata_of, with_default_metadata, with_metadata


class Mismatch(NamedTuple):
    """The keys that could not be loaded as they were."""

    missing: Sequence[str] = ()  # the model keeps its own values
    unused: Sequence[str] = ()
    resized: Sequence[str] = ()


def load_what_fits(model: nn.Module, state: Mapping[str, Tensor]) -> Mismatch:
    """Loads the tensors that fit, or that the model's library can make fit, and returns the keys of the others."""
    own = model.state_dict()
    with contextlib.suppress(RuntimeError):  # only torch knows if all fits: some modules resize their own buffers
        model.load_state_dict(with_default_metadata(state, own))
        return Mismatch()

    def has_other_shape(key: str, tensor: Tensor) -> bool:
        return key in own and tensor.shape != own[key].shape

    converted = _convert_by_library(model, dict(state))
    fitting = {key: each for key, each in converted.items() if not has_other_shape(key, each)}
    fitting = with_default_metadata(with_metadata(fitting, metadata_of(state)), own)
    missing, unused = model.load_state_dict(fitting, strict=False)
    return Mismatch(
        missing=[key for key in missing if not key.endswith("num_batches_tracked")],  # old files lack this counter
        unused=unused,
        resized=[key for key, each in state.items() if key in fitting and has_other_shape(key, each)],
    )


def _convert_by_library(model: nn.Module, state: dict[str, Any]) -> dict[str, Any]:
    """Lets timm or torchvision interpolate the embeddings of positions. timm also knows the keys of other projects."""
    family = sys.modules.get(type(model).__module__)
    library = type(model).__module__.partition(".")[0]
    if library == "timm" and (convert := getattr(family, "checkpoint_filter_fn", None)):
        return dict(convert(state, model))
    interpolate = getattr(family, "interpolate_embeddings", None)
    if library == "torchvision" and interpolate and "encoder.pos_embedding" in state:
        return dict(interpolate(model.image_size, model.patch_size, state))
    return state
