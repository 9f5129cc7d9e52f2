"""The manifest of a checkpoint: its format, and how checkpoints are listed, verified, pruned and resumed."""

from __future__ import annotations

import hashlib
import json
import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import compress
from typing import Annotated, Any

from pydantic import Field, ValidationError

from ray_gossip.config.masking import mask_secrets
from ray_gossip.config.schema import Config
from ray_gossip.errors import first_line, mask_secrets_for_printing
from ray_gossip.events.records import Saved, validate_dataclass
from ray_gossip.migrations import FORMAT, check_format
from ray_gossip.mixing.worth import Worth, find_current
from ray_gossip.system import storage

BUSY = "the previous checkpoint is still being written: save less often"  # why a peer skipped a checkpoint
PARTING_STEP = -1  # stands for the checkpoint step of a save that has none yet; see `parting.py`

_NAME = "manifest.json"
_FOLDER = re.compile(r"[0-9]{9}", re.ASCII)
_PARTING_FILE = re.compile(r".*-[0-9]{9}\.pt", re.ASCII)
_CHUNK_BYTES = 1 << 20
_MODEL_KEYS = ("name", "factory", "norm")  # identify the model; the peers detect different model.args from the tensors

_Number = Annotated[int, Field(strict=True, ge=0, lt=2**63)]


@dataclass(frozen=True, kw_only=True)
class PeerFile:
    """The file that holds one peer's state."""

    peer_index: _Number
    name: Annotated[str, Field(pattern=r"^peer-[0-9]{2,5}-[0-9a-f]{8}(-[0-9]{9})?\.pt$")]  # see `file_folder`
    num_bytes: _Number
    digest: str  # blake2b, 16 bytes, in hex
    local_step: _Number
    samples: _Number
    generation: _Number = 0  # of its weights
    worth: Annotated[tuple[_Number, ...], Field(max_length=len(Worth()))] = ()

    @classmethod
    def from_saved_record(cls, saved: Saved) -> PeerFile:
        return cls(
            peer_index=saved.peer_index,
            name=saved.name,
            num_bytes=saved.num_bytes,
            digest=saved.digest,
            local_step=saved.local_step,
            samples=saved.samples,
            generation=saved.generation,
            worth=saved.worth,
        )


@dataclass(frozen=True, kw_only=True)
class Manifest:
    """A complete checkpoint."""

    mark: _Number  # the checkpoint step
    run_id: str
    wall_time: float  # seconds since 1970
    model: dict[str, Any]  # the `model` section of the config
    num_peers: _Number  # of the run; peers that were lost and not replaced have no file
    peers: tuple[PeerFile, ...]
    other_samples: _Number = 0  # seen by the peers without a file
    positions: tuple[dict[str, Any], ...] | None = None  # by loader or sampler; None: they are in the files
    metrics: dict[str, float] = field(default_factory=dict)  # the peers' mean at the time of saving
    format: int = FORMAT

    @classmethod
    def header(cls, config: Config, *, run_id: str) -> Manifest:
        """Returns a manifest that describes the run and has the current time, but no step and no peers yet."""
        return cls(
            mark=0,
            run_id=run_id,
            wall_time=time.time(),
            model=mask_secrets(config.model.model_dump(mode="json")),
            num_peers=config.swarm.num_peers,
            peers=(),
        )

    @property
    def local_step(self) -> int:
        """The local step of the slowest peer."""
        return min(peer.local_step for peer in self.peers)

    @property
    def current_peers(self) -> list[PeerFile]:
        """The files whose models would count in the final average."""
        is_current = find_current([(peer.generation, Worth(*peer.worth)) for peer in self.peers])
        return list(compress(self.peers, is_current))

    @property
    def samples(self) -> int:
        """The number of samples that all peers had seen."""
        return sum(peer.samples for peer in self.peers) + self.other_samples


def checkpoint_folder(place: str, step: int) -> str:
    return storage.join_path(place, "parting" if step == PARTING_STEP else f"{step:09d}")


def file_folder(place: str, step: int, name: str) -> str:
    """Returns where a file of a checkpoint is. That of a parting save stays where its peer has written it."""
    return checkpoint_folder(place, PARTING_STEP if _PARTING_FILE.fullmatch(name) else step)


def save_manifest(place: str, manifest: Manifest) -> None:
    """Commits a checkpoint by writing its manifest. Raises OSError."""
    write_manifest_file(checkpoint_folder(place, manifest.mark), _NAME, manifest)


def write_manifest_file(folder: str, name: str, manifest: Manifest) -> None:
    text = json.dumps(asdict(manifest), indent=1)
    storage.write(folder, name, f"{text}\n".encode())


def list_checkpoint_folder_steps(place: str) -> list[int]:
    """Returns the steps of all checkpoint folders, complete or not, newest first. Raises OSError."""
    return sorted((int(name) for name in storage.list_entries(place) if _FOLDER.fullmatch(name)), reverse=True)


def latest_committed_step(place: str) -> int | None:
    """Returns the step of the newest checkpoint that has a manifest, readable or not. Raises OSError."""
    return next(
        (step for step in list_checkpoint_folder_steps(place) if storage.exists(checkpoint_folder(place, step), _NAME)),
        None,
    )


def list_manifests(place: str, *, notices: list[str] | None = None) -> list[Manifest]:
    """Returns the manifests, newest first. Appends a line to `notices` for each one that cannot be read."""
    found = []
    for step in list_checkpoint_folder_steps(place):
        try:
            found.append(_read_manifest(place, step))
        except FileNotFoundError:
            continue
        except (OSError, ValueError, RecursionError) as error:
            if notices is not None:
                notices.append(f"skipping checkpoint {step}: its manifest is damaged: {first_line(error)}")
    return found


def read_manifest_file(folder: str, name: str) -> Manifest:
    """Raises OSError, FormatError, or ValueError if the file is damaged."""
    values = json.loads(storage.read(folder, name))
    if isinstance(values, dict):
        check_format(values, called=mask_secrets_for_printing(storage.join_path(folder, name)))
    try:
        return validate_dataclass(Manifest, values)
    except ValidationError as error:
        where = ".".join(map(str, error.errors()[0]["loc"]))
        raise ValueError(f"{where}: {error.errors()[0]['msg']}") from None


def _read_manifest(place: str, step: int) -> Manifest:
    manifest = read_manifest_file(checkpoint_folder(place, step), _NAME)
    indices = {peer.peer_index for peer in manifest.peers}
    if manifest.mark != step or not 0 < len(indices) == len(manifest.peers):
        raise ValueError(f"step {manifest.mark}, peers {sorted(indices)}")
    return manifest


def remove_late_files(place: str, step: int, names: Iterable[str]) -> None:
    """Removes those of these files that the checkpoint does not list, or its folder if it has no manifest.

    Raises:
        OSError, ValueError: the manifest cannot be read, so nothing is removed.
    """
    folder = checkpoint_folder(place, step)
    if not storage.exists(folder, _NAME):
        storage.remove_folder(folder)
        return
    for name in set(names) - {_NAME, *(peer.name for peer in _read_manifest(place, step).peers)}:
        storage.remove(folder, name)


def describe_checkpoint_damage(place: str, manifest: Manifest) -> str:
    """Reads all files of a checkpoint and describes the first damage. Returns "" if they are intact."""
    for peer in manifest.peers:
        try:
            size, digest = size_and_digest(
                storage.read_chunks(file_folder(place, manifest.mark, peer.name), peer.name, _CHUNK_BYTES)
            )
        except (OSError, ValueError) as error:
            return f"{peer.name} cannot be read: {first_line(error)}"
        if (size, digest) != (peer.num_bytes, peer.digest):
            return f"{peer.name} is damaged: " + (
                "its checksum differs" if size == peer.num_bytes else f"{size} bytes instead of {peer.num_bytes}"
            )
    return ""


def size_and_digest(chunks: Iterator[bytes]) -> tuple[int, str]:
    """Returns the number of bytes and their digest."""
    size, digest = 0, hashlib.blake2b(digest_size=16)
    for chunk in chunks:
        size += len(chunk)
        digest.update(chunk)
    return size, digest.hexdigest()


def latest_intact_manifest(
    place: str,
    *,
    model: dict[str, Any],
    notices: list[str],
    run_ids: Collection[str] | None = None,
    describe_damage: Callable[[str, Manifest], str] = describe_checkpoint_damage,
    list_candidates: Callable[..., list[Manifest]] = list_manifests,
) -> Manifest | None:
    """Returns the newest intact checkpoint of this model. Appends a line to `notices` for each one that it skips.

    Args:
        run_ids: if given, checkpoints of other runs are skipped.
    """
    for manifest in list_candidates(place, notices=notices):
        if run_ids is not None and manifest.run_id not in run_ids:
            notices.append(f"skipping checkpoint {manifest.mark}: it was saved by another run, {manifest.run_id}")
        elif other := {key for key in _MODEL_KEYS if manifest.model.get(key) != model.get(key)}:
            values = ", ".join(f"model.{key}={manifest.model.get(key)}" for key in sorted(other))
            notices.append(f"skipping checkpoint {manifest.mark}: it was saved from a different model: {values}")
        elif damage := describe_damage(place, manifest):
            notices.append(f"skipping checkpoint {manifest.mark}: {damage}")
        else:
            return manifest
    return None


def prune_checkpoints(
    place: str,
    own_steps: Sequence[int],
    *,
    keep: int,
    best: Callable[[list[Manifest]], Iterable[Manifest]] | None = None,
) -> list[Manifest]:
    """Removes old checkpoints of this run, and older folders without a manifest. Returns those that remain.

    Args:
        own_steps: the checkpoints of this run, newest last. Other checkpoints are not touched.
        keep: how many of the newest to keep.
        best: selects further ones to keep.

    Raises:
        OSError: a folder cannot be listed or removed.
    """
    manifests = {manifest.mark: manifest for manifest in list_manifests(place)}
    known = [step for step in own_steps if step in manifests]
    kept = set(known[-keep:])
    if best is not None:
        kept.update(manifest.mark for manifest in best([manifests[step] for step in known]))
    for step in list_checkpoint_folder_steps(place):
        is_old = step in known and step not in kept
        is_abandoned = kept and step < min(kept) and not storage.exists(checkpoint_folder(place, step), _NAME)
        if is_old or is_abandoned:
            storage.remove_folder(checkpoint_folder(place, step))
    return [manifests[step] for step in known if step in kept]


@dataclass(frozen=True, kw_only=True)
class ResumeSource:
    """The checkpoint file from which a peer resumes."""

    place: str  # the folder or URI of the checkpoints
    checkpoint_step: int
    name: str  # of the file
    num_bytes: int  # of the file
    samples: int  # counted as already seen by this peer
    is_same_shard: bool  # it resumes its own file, and the number of peers is unchanged
    positions: Sequence[Mapping[str, Any]] | None = None  # of the swarm; None: they are in `sampler_files`
    sampler_files: tuple[str, ...] = ()  # the files whose sampler positions it takes over
    swarm_samples: int = 0  # that all peers had seen


def assign_files_to_peers(place: str, manifest: Manifest, *, num_peers: int) -> list[ResumeSource]:
    """Assigns the files of a checkpoint to any number of peers, so that each sample seen is counted once.

    An outdated model is used only by its own peer in a swarm of the same size, in which rounds replace it.
    """
    files = {peer.peer_index: peer for peer in manifest.peers}
    samples = [0] * num_peers
    samples[0] += manifest.other_samples
    for index, peer in files.items():
        samples[index % num_peers] += peer.samples
    others = sorted(files)
    current = sorted(manifest.current_peers, key=lambda peer: peer.peer_index)
    own_files = files if num_peers == manifest.num_peers else {peer.peer_index: peer for peer in current}
    assigned = [own_files.get(index) or current[index % len(current)] for index in range(num_peers)]
    return [
        ResumeSource(
            place=place,
            checkpoint_step=manifest.mark,
            name=file.name,
            num_bytes=file.num_bytes,
            samples=samples[index],
            is_same_shard=index in files and num_peers == manifest.num_peers,
            positions=manifest.positions,
            sampler_files=tuple(files[other].name for other in others if other % num_peers == index),
            swarm_samples=manifest.samples,
        )
        for index, file in enumerate(assigned)
    ]
