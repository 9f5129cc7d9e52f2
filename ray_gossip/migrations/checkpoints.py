"""Upgrades saved states and positions, and finds the checkpoints that version 0.1 wrote to `checkpoint.place`.

Two old forms cannot be converted where they are read, so their users still know them. Up to format 3, a manifest has
no `positions`, because these were in the peers' files, which the driver cannot read without torch. And such a position
has 4,096 blocks in each epoch, which a `block_size` of 0 stands for.
"""

from __future__ import annotations

import base64
import contextlib
import json
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ray_gossip.migrations import check_format
from ray_gossip.system import storage

if TYPE_CHECKING:
    from torch import Tensor

FORMAT_3_BLOCKS = 4096  # of an epoch
_MAX_OPEN_EPOCHS = 4096  # more would only be in a damaged position
_NO_BLOCKS = [0, ""]
_OWNER = "owner"  # a file in a folder of version 0.1, once a run has recognized that folder as its own


def upgrade_saved_state(state: Mapping[str, Any], *, called: str) -> dict[str, Any]:
    """Returns a peer's state with all of today's entries. It shares the tensors. Raises FormatError."""
    check_format(state, called=called)
    missing: dict[str, Any] = {"round": -1, "generation": 0, "own": {}}
    missing["samplers"] = [state["sampler"]] if state.get("sampler") else []
    if "dealt_to" in state:  # of the built-in trainer
        missing |= {"groups": None, "ema": None, "data_digest": None, "class_names": [], "freeze": "false"}
    return missing | dict(state)


def upgrade_averaging_state(saved: Mapping[str, Tensor] | Tensor, *, num_parameters: int) -> Mapping[str, Tensor]:
    """Returns the vectors by name. Up to format 7, they were joined into one."""
    if isinstance(saved, Mapping):
        return saved
    vector = saved
    if len(vector) == 1:
        return {"since_round": vector}

    # The gains begin with their number, negated.
    parts = {}
    if len(vector) and -len(vector) < vector[0] < 0:
        end = 1 - int(vector[0])
        parts["gains"], vector = vector[1:end], vector[end:]

    # After a flag come the outer momentum, if there is one, and a reference that no round uses any more.
    if len(vector) > 2 * num_parameters and (len(vector) - 1) % num_parameters == 0:
        parts["anchor"], parts["velocity"] = vector[1:].view(-1, num_parameters)[:2]
    return parts


def upgrade_position(state: Mapping[str, Any]) -> list[Any] | None:
    """Returns the fields of a loader's or a sampler's saved position, or None if it is from before the first sample.

    Raises:
        ValueError, TypeError, KeyError, AttributeError: the state is damaged.
    """
    if "deck" in state and "position" not in state:
        return _position_of_format_3(state)
    text = state["position" if "position" in state else "offsets"]  # the latter of a sampler
    if text == "":
        return None
    fields: list[Any] = json.loads(text)
    return [*fields, _NO_BLOCKS] if len(fields) == 7 else fields  # format 10 has added `unshared`


def _position_of_format_3(state: Mapping[str, Any]) -> list[Any]:
    """That format has the begun blocks of each epoch, and the offsets of the unfinished ones."""
    deck = state["deck"]
    first_epoch: int = state["first"]
    num_samples: int = deck["num_samples"]
    num_blocks = min(num_samples, FORMAT_3_BLOCKS)

    def mark(epoch: int, bits: int) -> int:
        if not 0 <= epoch - first_epoch < _MAX_OPEN_EPOCHS:
            raise ValueError(f"epoch {epoch} is far from epoch {first_epoch}")
        return bits << (epoch - first_epoch) * num_blocks

    done, remainders = 0, []
    for epoch, text in state["begun"].items():
        flags = "".join(f"{byte:08b}" for byte in bytes.fromhex(text))[:num_blocks]
        if int(epoch) >= first_epoch:
            done |= mark(int(epoch), int(flags[::-1] or "0", 2))
    for epoch, index, offset in state["offsets"]:
        if not 0 <= index < num_blocks:
            raise ValueError(f"block {index} of epoch {epoch}")
        if epoch >= first_epoch:
            done |= mark(epoch, 1 << index)
        sample = epoch * num_samples + index * num_samples // num_blocks + offset
        remainders.append([epoch * num_blocks + index, sample])

    layout = [num_samples, deck["seed"], bool(deck.get("shuffle", True)), num_samples]
    first = first_epoch * num_blocks
    packed = base64.b64encode(zlib.compress(done.to_bytes(done.bit_length() // 8 + 1, "little"))).decode()
    return [layout, first, [first, packed], [], _NO_BLOCKS, [], remainders, _NO_BLOCKS]


def epoch_of_partly_loaded_position(state: Any) -> int | None:
    """Returns the first open epoch, if `torch.distributed.checkpoint` has loaded only that of a sampler of format 3."""
    is_partial = isinstance(state, Mapping) and state.keys() == {"first", "offsets"}
    return state["first"] if is_partial and isinstance(state["offsets"], list) else None


def unclaimed_folders_of_version_0_1(root: str, run_dir: Path, *, owner: str) -> list[str]:
    """Returns the name under which that version saved a run, unless another run has claimed it. Raises OSError."""
    name = run_dir.absolute().name  # whatever the path
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if storage.read(storage.join_path(root, name), _OWNER) != owner.encode():
            return []
    return [name]


def claim_folder_of_version_0_1(root: str, name: str, *, owner: str) -> None:
    storage.write(storage.join_path(root, name), _OWNER, owner.encode())
