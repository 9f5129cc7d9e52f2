"""Tells apart the checkpoints of runs that share one `checkpoint.place`.

A run writes to, and deletes from, one folder there: NAME-HASH-RUN_ID, where HASH stands for the path of the run's
folder. `checkpoints.json` in the run's folder lists the folders that it has used, with the id of each driver that
wrote there. A run folder that was moved, copied or lost resumes from the earlier folder and writes to a new one,
because nothing proves that the earlier folder is no longer another run's.

A run without that list recognizes its checkpoints by their digests in its events.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from pathlib import Path

from pydantic import TypeAdapter

from ray_gossip.checkpoints.parting import holds_checkpoint_files, list_checkpoints
from ray_gossip.migrations.checkpoints import claim_folder_of_version_0_1, unclaimed_folders_of_version_0_1
from ray_gossip.system import storage

_RECORD = "checkpoints.json"
_MAX_NAME_LENGTH = 60

RunIds = dict[str, list[str]]  # by the name of a folder, oldest folder first


class SharedCheckpointRoot:
    """One run's view of `checkpoint.place`. Its methods raise OSError.

    Args:
        identity: replaces the path of `run_dir` if that changes whenever the run is started again.
    """

    def __init__(self, place: str, run_dir: Path, *, identity: str | None = None) -> None:
        self.root = place if storage.is_uri(place) else str(Path(place).absolute())
        self._run_dir = run_dir
        if identity is None:
            identity = str(run_dir.resolve() if storage.path_outlives_ray_job(run_dir) else run_dir)
        name = re.sub(r"[^\w.-]", "_", Path(identity).name, flags=re.ASCII)[:_MAX_NAME_LENGTH]
        self._prefix = f"{name}-{hashlib.blake2b(os.fsencode(identity), digest_size=6).hexdigest()}-"

    def folder_for_run(self, run_id: str) -> str:
        """Returns the folder of a run that began with this id."""
        return storage.join_path(self.root, self._prefix + run_id)

    def find_latest_folder(self) -> tuple[str, list[str] | None] | None:
        """Returns the last folder with checkpoints that the run has used, or None.

        With it comes a list of the run ids that are this run's, or None if all are.
        """
        for name, run_ids in reversed(self._run_ids_by_folder().items()):
            folder = storage.join_path(self.root, name)
            if name.startswith(self._prefix):
                if list_checkpoints(folder, notices=(damaged := list[str]())) or damaged:
                    return folder, None
            elif holds_checkpoint_files(folder):
                return folder, run_ids
        return None

    def belongs_to_same_run_dir(self, folder: str) -> bool:
        """Returns whether a run with the path of this one has written `folder`."""
        return storage.basename(folder).startswith(self._prefix)

    def claim_folder(self, run_id: str, *, resume: bool) -> str:
        """Returns the folder that this driver writes to, and records it in the run's folder."""
        run_ids = self._run_ids_by_folder() if resume else {}
        record = self._read_recorded_run_ids() if resume else None
        name = next(reversed(record or {}), "")
        if not name.startswith(self._prefix):
            name = self._prefix + run_id
        if record is None and self._has_events_file:
            for recognized in run_ids:
                claim_folder_of_version_0_1(self.root, recognized, owner=self._prefix)
        run_ids.setdefault(name, []).append(run_id)
        storage.write_atomically(self._run_dir / _RECORD, json.dumps(run_ids, indent=1).encode())
        return storage.join_path(self.root, name)

    @property
    def _has_events_file(self) -> bool:
        return (self._run_dir / "events.jsonl").exists()

    def _read_recorded_run_ids(self) -> RunIds | None:
        if self._has_events_file:  # otherwise the record is left from a run that is gone
            with contextlib.suppress(FileNotFoundError, ValueError):
                return TypeAdapter(RunIds).validate_json((self._run_dir / _RECORD).read_bytes())
        return None

    def _run_ids_by_folder(self) -> RunIds:
        record = self._read_recorded_run_ids()
        if record is not None:
            return record
        if self._has_events_file:
            digests = self._logged_file_names_and_digests()
            return (
                self._read_run_ids_from_manifests(storage.list_folders(self.root), digests=digests) if digests else {}
            )
        names = [name for name in storage.list_folders(self.root) if name.startswith(self._prefix)]
        return self._read_run_ids_from_manifests(names) or self._read_run_ids_from_manifests(
            unclaimed_folders_of_version_0_1(self.root, self._run_dir, owner=self._prefix)
        )

    def _read_run_ids_from_manifests(self, names: list[str], *, digests: set[str] | None = None) -> RunIds:
        """Returns who wrote the checkpoints in these folders. With `digests`, only those with such a file count."""
        found = []
        for name in names:
            with contextlib.suppress(PermissionError):  # another user's
                for manifest in list_checkpoints(storage.join_path(self.root, name)):
                    if digests is None or any(f"{peer.name} {peer.digest}" in digests for peer in manifest.peers):
                        found.append((manifest.wall_time, name, manifest.run_id))
        run_ids: RunIds = {}
        for _, name, run_id in sorted(found):
            run_ids[name] = [*run_ids.pop(name, []), run_id]
        return run_ids

    def _logged_file_names_and_digests(self) -> set[str]:
        """Returns the name and the digest of each file that the run's peers have saved."""
        digests = set()
        with (self._run_dir / "events.jsonl").open("rb") as events:
            for line in events:
                if b'"Saved"' in line:
                    with contextlib.suppress(ValueError, KeyError, TypeError):  # a truncated line, or another event
                        digests.add("{name} {digest}".format_map(json.loads(line)))
        return digests
