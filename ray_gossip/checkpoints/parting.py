"""Parting saves: what a peer writes when it gets SIGTERM, without the driver, Ray or another peer.

Such peers cannot agree on a checkpoint step, so all write to the folder `parting`. Each writes its file, and then a
*receipt*, which is a manifest of that peer alone. A file without a receipt may be torn, and never counts.

Both names end with the save's *earliest step*, which lies above all checkpoints that the peer knew of. A checkpoint
with that step or a later one supersedes the save. Until then, readers merge the latest receipts into one manifest. As
after any stop, it counts with the peers that have saved. The driver that resumes from it commits it.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Collection, Sequence
from dataclasses import replace

from ray_gossip.checkpoints.manifest import (
    PARTING_STEP,
    Manifest,
    PeerFile,
    checkpoint_folder,
    latest_committed_step,
    list_checkpoint_folder_steps,
    list_manifests,
    read_manifest_file,
    write_manifest_file,
)
from ray_gossip.checkpoints.position import SavedPosition, merge_positions_by_loader
from ray_gossip.errors import first_line
from ray_gossip.events.records import Saved
from ray_gossip.system import storage

SAME_STOP_S = 10.0  # signals within this time belong to one stop; it allows for clocks that differ by a few seconds
REGULAR = ".regular"  # marks the receipt of a checkpoint that a bucket did not take; peers reach it at different times

_STEM = re.compile(r"peer-(?P<peer>[0-9]+)-[0-9a-f]{8}-(?P<step>[0-9]{9})")


def save_receipt(place: str, stem: str, header: Manifest, saved: Saved) -> None:
    """Makes a parting save count. Raises OSError.

    Args:
        header: describes the run, and has the earliest step and the time of the signal.
    """
    receipt = replace(
        header,
        peers=(PeerFile.from_saved_record(saved),) if saved.name else (),
        other_samples=0 if saved.name else saved.samples,
        positions=tuple(map(dict, saved.positions)),
    )
    write_manifest_file(checkpoint_folder(place, PARTING_STEP), f"{stem}.json", receipt)


def list_checkpoints(place: str, *, notices: list[str] | None = None) -> list[Manifest]:
    """Returns what `list_manifests` does, after the manifest of the parting saves if there is one. Raises OSError."""
    committed = list_manifests(place, notices=notices)
    receipts = _read_latest_receipts(place, [] if notices is None else notices)
    if not any(receipt.peers for receipt in receipts.values()):
        return committed
    return [_merge_receipts(receipts, previous=next(iter(committed), None)), *committed]


def holds_checkpoint_files(place: str) -> bool:
    """Returns whether any peer has begun to save there. Raises OSError."""
    return bool(list_checkpoint_folder_steps(place) or storage.list_entries(checkpoint_folder(place, PARTING_STEP)))


def prune_parting_saves(place: str, *, latest_step: int, spared: Collection[str]) -> None:
    """Removes the superseded saves, torn or not, except the files that a manifest or `spared` names. Raises OSError."""
    folder = checkpoint_folder(place, PARTING_STEP)
    names = storage.list_entries(folder)
    if not names:
        return

    unreadable: list[str] = []
    listed = {peer.name for manifest in list_manifests(place, notices=unreadable) for peer in manifest.peers}
    if unreadable:  # the error may pass, and such a manifest may name any file
        return

    for name in set(names).difference(listed, spared):
        stem = _STEM.search(name)
        if stem is not None and int(stem["step"]) <= latest_step:
            storage.remove(folder, name)


def _read_latest_receipts(place: str, notices: list[str]) -> dict[int, Manifest]:
    """Returns the receipts of the latest stop by peer index, unless they are superseded."""
    folder = checkpoint_folder(place, PARTING_STEP)
    names = [name for name in storage.list_entries(folder) if name.endswith(".json")]
    latest_step = latest_committed_step(place) if names else None

    found: list[tuple[int, Manifest, bool]] = []
    for name in names:
        stem = _STEM.match(name)
        if stem is None or (latest_step is not None and int(stem["step"]) <= latest_step):
            continue
        try:
            with contextlib.suppress(FileNotFoundError):  # a live run has just pruned it
                found.append((int(stem["peer"]), read_manifest_file(folder, name), REGULAR in name))
        except (ValueError, RecursionError) as error:
            notices.append(f"skipping the parting save {name}: it is damaged: {first_line(error)}")
    if not found:
        return {}

    found.sort(key=lambda each: each[1].wall_time)
    _, newest, _ = found[-1]
    return {
        index: receipt
        for index, receipt, is_regular in found
        if receipt.run_id == newest.run_id
        and (receipt.wall_time >= newest.wall_time - SAME_STOP_S or (is_regular and receipt.mark == newest.mark))
    }


def _merge_receipts(by_peer: dict[int, Manifest], *, previous: Manifest | None) -> Manifest:
    receipts = [by_peer[index] for index in sorted(by_peer)]
    files = tuple(file for receipt in receipts for file in receipt.peers)
    merged = replace(
        receipts[0],
        mark=max(*(receipt.mark for receipt in receipts), *(file.local_step + 1 for file in files)),
        peers=files,
        other_samples=sum(receipt.other_samples for receipt in receipts),
        positions=merge_positions_by_loader(receipt.positions or () for receipt in receipts),
    )

    missing = [index for index in range(merged.num_peers) if index not in by_peer]
    if not missing:
        return merged
    return replace(merged, other_samples=merged.other_samples + _count_missing_samples(merged, missing, previous))


def _count_missing_samples(merged: Manifest, missing: Sequence[int], previous: Manifest | None) -> int:
    """Returns a lower bound on what the peers without a receipt had seen. Only the driver knew the number."""
    bounds = [0]
    if previous is not None:
        bounds.append(sum(file.samples for file in previous.peers if file.peer_index in missing))
        bounds.append(previous.samples - merged.samples)

    position = SavedPosition.from_state_dict(merged.positions[0]) if merged.positions else None
    if position is not None:
        bounds.append(position.swarm.count(sys.maxsize) - merged.samples)
    return max(bounds)
