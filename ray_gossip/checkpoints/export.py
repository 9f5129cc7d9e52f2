"""Exports the averaged model of a checkpoint.

An export is a plain state_dict. Its metadata, which `load_state_dict` ignores, has the texts of the run's `config.yaml`
and `model.json`, so that `load_model` needs no other file.
"""

from __future__ import annotations

import io
import json
from collections.abc import Mapping
from pathlib import Path
from typing import IO, Any

import torch
from torch import Tensor

from ray_gossip.checkpoints.manifest import Manifest
from ray_gossip.checkpoints.writer import load_peer_file, state_dict_keys
from ray_gossip.errors import UserError
from ray_gossip.system import storage
from ray_gossip.system.state_dicts import metadata_of, with_metadata

DESCRIPTION = "description"  # a key in the state of the built-in loop: the text of `model.json`
_FILES = "ray_gossip/files"  # a key in a state_dict's metadata, whose other keys are the names of modules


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
    averaged = with_metadata(state_dict | means, metadata_of(state["model"]))
    return attach_files(averaged, {"model.json": state[DESCRIPTION]}) if DESCRIPTION in state else averaged


def attached_files(state: Mapping[str, Any]) -> dict[str, str]:
    """Returns the texts that a state_dict carries, by their file names."""
    return dict(metadata_of(state).get(_FILES, {}))


def attach_files(state: Mapping[str, Any], files: Mapping[str, str]) -> dict[str, Any]:
    """Returns a state_dict that also carries these texts. It keeps those that it has."""
    return with_metadata(state, {**metadata_of(state), _FILES: {**files, **attached_files(state)}})


def _evaluated_weights(state: dict[str, Any]) -> dict[str, Tensor]:
    """Returns the EMA if the checkpoint has one, because its metrics were measured on that. Otherwise the model."""
    averages = state["ema"]["tensors"] if state.get("ema") else {}
    return {name: averages.get(name, each) for name, each in state["model"].items()}


def _copy_for_summation(tensor: Tensor) -> Tensor:
    """Returns a copy in at least float32, because a sum in bfloat16 would lose small terms."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32), copy=True)


def write_export(state: dict[str, Any], path: Path) -> None:
    """Writes a state_dict in the format that the suffix of `path` names.

    Raises:
        UserError: safetensors is needed and not installed.
        OSError: `path` cannot be written.
    """
    if path.suffix == ".safetensors":
        tensors = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in state.items()}
        # transformers refuses metadata without a format.
        content = _import_safetensors().save(tensors, {"format": "pt", _FILES: json.dumps(attached_files(state))})
    else:
        buffer = io.BytesIO()
        torch.save(state, buffer)
        content = buffer.getvalue()
    storage.write(str(path.absolute().parent), path.name, content)


def read_state_dict(file: IO[bytes], name: str) -> dict[str, Any]:
    """Reads an export or a run's `model.pt`. The libraries raise many types of error for an invalid file."""
    if not name.endswith(".safetensors"):
        state: dict[str, Any] = torch.load(file, map_location="cpu", weights_only=True)
        return state

    content = file.read()
    tensors = _import_safetensors().load(content)
    header = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])  # `load` drops the metadata
    return attach_files(tensors, json.loads(header.get("__metadata__", {}).get(_FILES, "{}")))


def _import_safetensors() -> Any:
    try:
        import safetensors.torch
    except ImportError:
        raise UserError("a .safetensors file needs safetensors: pip install safetensors") from None
    return safetensors.torch
