"""Exports the averaged model of a checkpoint."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ray_gossip.checkpoints.export_path import check_export_path
from ray_gossip.checkpoints.manifest import Manifest
from ray_gossip.checkpoints.writer import load_peer_file, state_dict_keys
from ray_gossip.errors import UserError
from ray_gossip.system import storage
from ray_gossip.system.state_dicts import metadata_of, with_metadata


def averaged_state_dict(place: str, manifest: Manifest) -> dict[str, Tensor]:
    """Returns the peers' mean of the averaged tensors, and the first peer's other tensors.

    Outdated models are left out. The files are read one at a time, to save memory.

    Raises:
        SwarmError: a file cannot be read.
    """
    first, *others = manifest.current_peers
    state = load_peer_file(place, manifest.mark, first.name)
    state_dict: dict[str, Tensor] = _evaluated_weights(state)
    # Tied parameters share memory, so each name gets a sum of its own.
    names = state_dict_keys(state["averaged"])
    sums = {name: _copy_for_summation(state_dict[name]) for name in names if name in state_dict}
    for peer in others:
        other = _evaluated_weights(load_peer_file(place, manifest.mark, peer.name))
        for name, total in sums.items():
            total += other[name]
    means = {name: (total / (1 + len(others))).to(state_dict[name].dtype) for name, total in sums.items()}
    return with_metadata(state_dict | means, metadata_of(state["model"]))


def _evaluated_weights(state: dict[str, Any]) -> dict[str, Tensor]:
    """Returns the EMA if the checkpoint has one, because its metrics were measured on that. Otherwise the model."""
    averages = state["ema"]["tensors"] if state.get("ema") else {}
    return {name: averages.get(name, each) for name, each in state["model"].items()}


def _copy_for_summation(tensor: Tensor) -> Tensor:
    """Returns a copy in at least float32, because a sum in bfloat16 would lose small terms."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32), copy=True)


def export_averaged_model(place: str, manifest: Manifest, path: Path) -> None:
    """Writes the averaged model as a state_dict, in the format that the suffix of `path` names.

    Raises:
        UserError: as for `check_export_path`, or safetensors is needed and not installed.
        SwarmError: a file of the checkpoint cannot be read.
        OSError: `path` cannot be written.
    """
    check_export_path(path)
    if path.suffix == ".safetensors":
        try:
            from safetensors.torch import save
        except ImportError:
            raise UserError(f"--export {path} needs safetensors: pip install safetensors") from None
        model = averaged_state_dict(place, manifest)
        content = save({name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in model.items()})
    else:
        torch.save(averaged_state_dict(place, manifest), buffer := io.BytesIO())
        content = buffer.getvalue()
    storage.write(str(path.absolute().parent), path.name, content)
