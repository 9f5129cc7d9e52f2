"""Local copies of a folder at a URI. Object stores cannot append, so a run writes to a copy that is uploaded.

Checkpoints are never copied: peers write them to the URI themselves.
"""

from __future__ import annotations

import base64
import contextlib
import fnmatch
import json
import math
import os
import re
import shutil
import socket
import tempfile
import time
import zlib
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import IO

from ray_gossip.errors import ConfigError, RayGossipError, SwarmError, first_line, mask_secrets_for_printing
from ray_gossip.system import storage
from ray_gossip.system.outages import Patience, announce_wait
from ray_gossip.system.repeating import repeat_in_thread
from ray_gossip.system.storage import FileVersion, reraise_as_config_error
from ray_gossip.text import shell_command

LAST_UPLOAD_S = 40.0  # the time that a stop allows for uploading the rest

_HEARTBEAT = ".driver"  # rewritten while a driver runs
_HEARTBEAT_S = 5.0
_MAX_UPLOAD_INTERVAL_S = 60.0  # the interval grows with the age of a run, because requests cost money
_UPLOAD_BYTES_PER_S = 1e6  # on average, for a file that keeps changing: a large one is uploaded less often
_FIRST = "events.jsonl"  # it tells `deliver` whose files are at the URI
_LAST = "summary.json"  # it tells readers that the other files are complete
_SWEEP = "sweep.yaml"
_TUNE_STATE = "experiment_state-*.json"  # named by the time at which an attempt began
_FETCHED = ".fetched.json"  # the origin of a fetched folder, and the versions of its files
_END_OF_FILES = "end of files\n"
_RUN_FILES = re.compile(
    r"(attempt-\d+/)?(events\.jsonl|config(-\d+)?\.yaml|(summary|state|checkpoints|model|lease|tracker-\w+)\.json"
    r"|model\.pt|(swarm|logs|peer-\d+)/.*)"
)
_RESULTS = (_LAST, "model.pt", "model.json")  # a resumed run moves them
_SET_ASIDE = re.compile(r"attempt-\d+/.*|(config|summary|model)-\d+\.\w+")  # where it moves them
_NOT_FETCHED = re.compile(r"(.*/)?(checkpoints/.*|checkpoint_\d+/.*|\..*)")

_uris: dict[Path, str] = {}  # by the folder that holds the copy


def location(folder: Path) -> str:
    """Returns the URI of which a folder is a copy, or else the folder."""
    return _uris.get(folder, str(folder))


class Mirror:
    """A temporary copy of some files at a URI. As a context manager, it makes errors name the URI, not the copy.

    Args:
        is_wanted: whether to download the file with this relative path.
    """

    def __init__(self, uri: str, is_wanted: Callable[[str], object] = _RUN_FILES.fullmatch) -> None:
        self.uri = uri
        self._is_wanted = is_wanted
        self._downloaded: dict[str, FileVersion] = {}  # as the URI has them
        self._uploaded: dict[str, tuple[FileVersion, float]] = {}  # as the folder has them, and when that was
        self._is_kept = False

    def __enter__(self) -> Mirror:
        storage.check_uri(self.uri)
        self.folder = Path(tempfile.mkdtemp(prefix="ray-gossip-"))
        _uris[self.folder] = self.uri
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        del _uris[self.folder]
        if self._is_kept:
            return
        shutil.rmtree(self.folder, ignore_errors=True)
        if isinstance(error, RayGossipError):
            shown = mask_secrets_for_printing(self.uri.partition("?")[0].rstrip("/"))
            error.args = tuple(str(each).replace(str(self.folder), shown) for each in error.args)

    def download(self) -> None:
        """Brings the copy up to date. Raises ConfigError."""
        with reraise_as_config_error(f"cannot read {self.uri}"):
            listed = storage.list_files(self.uri)
            wanted = {name: version for name, version in listed.items() if self._is_wanted(name)}
            _update_copy(self.uri, self.folder, wanted, self._downloaded)
        self._downloaded = wanted
        if _HEARTBEAT in listed and "events.jsonl" in wanted:  # its age tells readers whether the driver is alive
            os.utime(self.folder / "events.jsonl", ns=(listed[_HEARTBEAT].mtime_ns,) * 2)
        self._uploaded = {name: (version, 0.0) for name, version in storage.list_local_files(self.folder).items()}

    @contextlib.contextmanager
    def writing(self, *, is_successor: bool = False, option: str = "--run-dir") -> Iterator[None]:
        """Downloads the files, and uploads changes regularly and at the end. A successor waits for its predecessor.

        Args:
            option: how messages name the URI.

        Raises:
            ConfigError: the URI is not writable, or another driver writes to it.
            SwarmError: the last upload failed. The copy is kept then.
        """
        with reraise_as_config_error(f"cannot write to {option} {self.uri}"):
            _check_no_other_driver(self.uri, is_successor=is_successor, option=option)
            self._send_heartbeat()
        with contextlib.ExitStack() as stack:
            stack.callback(self._remove_heartbeat)
            stack.enter_context(repeat_in_thread(self._send_heartbeat, name="mirror", every_s=_HEARTBEAT_S))
            self.download()
            stack.push(self._upload_rest)
            with repeat_in_thread(self._upload, name="mirror", every_s=_HEARTBEAT_S, up_to_s=_MAX_UPLOAD_INTERVAL_S):
                yield

    def _remove_heartbeat(self) -> None:
        with Patience(0.0):  # one that stays only delays the next driver
            storage.remove(self.uri, _HEARTBEAT)

    def _send_heartbeat(self) -> None:
        storage.write(self.uri, _HEARTBEAT, f"process {os.getpid()} on {socket.gethostname()}\n{time.time()}".encode())

    def _upload(self, *, is_last: bool = False) -> None:
        files, now = storage.list_local_files(self.folder), time.monotonic()
        changed = [name for name, version in files.items() if self._uploaded.get(name, [None])[0] != version]
        due = [
            name
            for name in changed
            if is_last
            or name not in self._uploaded
            or now - self._uploaded[name][1] > files[name].num_bytes / _UPLOAD_BYTES_PER_S
        ]
        if not is_last and _LAST in due:
            due.remove(_LAST)
        _upload_in_order(self.folder, self.uri, due, gone=self._uploaded.keys() - files.keys())
        self._uploaded |= {name: (files[name], now) for name in due}
        for name in self._uploaded.keys() - files.keys():
            storage.remove_or_raise(self.uri, name)
            del self._uploaded[name]

    def _upload_rest(self, _: object, run_error: BaseException | None, __: object) -> None:
        self._is_kept = True  # also if a second interrupt ends the upload
        rescue = describe_rescue(self.folder, self.uri)
        is_stopping = isinstance(run_error, (KeyboardInterrupt, SystemExit))
        try:
            with Patience(LAST_UPLOAD_S / 2 if is_stopping else math.inf):
                if not self._try_last_upload():  # say it now, because a scheduler may kill this process while it waits
                    announce_wait(f"waiting for the bucket; if this process ends first, {rescue}")
                    self._upload(is_last=True)
        except OSError as error:
            raise SwarmError(f"cannot write to {self.uri}: {first_line(error)}; {rescue}") from error
        self._is_kept = False

    def _try_last_upload(self) -> bool:
        """Returns False after a passing error, and raises any other."""
        try:
            with Patience(0.0):
                self._upload(is_last=True)
        except OSError as error:
            if not storage.is_passing_error(error):
                raise
            return False
        return True


def _check_no_other_driver(uri: str, *, is_successor: bool, option: str) -> None:
    """Waits for a heartbeat to change, because a killed driver leaves it behind, and clocks may differ."""
    with contextlib.suppress(FileNotFoundError):
        first = storage.read(uri, _HEARTBEAT)
        for _ in range(int(4 * _HEARTBEAT_S)):
            time.sleep(1.0)
            if storage.read(uri, _HEARTBEAT) != first and not is_successor:
                owner = first.decode(errors="replace").partition("\n")[0]
                raise ConfigError(f"{option} {uri} is in use by {owner}; stop that run, or name another folder")


def _upload_in_order(folder: Path, uri: str, names: Collection[str], *, gone: Collection[str]) -> None:
    """Uploads files such that a kill at any moment loses no earlier result, and leaves none beside a newer config.

    Args:
        gone: files that the URI may have, but the folder has not. Only results are removed.
    """
    set_aside = {*filter(_SET_ASIDE.fullmatch, names)}
    storage.copy_files(str(folder), uri, sorted(set_aside))
    for name in _RESULTS:
        if name in gone:
            storage.remove_or_raise(uri, name)

    for group in ({_FIRST}, {*names} - {_FIRST, _LAST, *set_aside}, {_LAST}):
        storage.copy_files(str(folder), uri, sorted(group.intersection(names)))


def describe_rescue(folder: Path, uri: str) -> str:
    """Says where the files are that a URI has not taken, and ends with the command that delivers them."""
    command = shell_command(["ray-gossip", "upload", str(folder), mask_secrets_for_printing(uri)])
    return (
        f"the run's files are in {folder} on {socket.gethostname()}, and must arrive before any --resume; "
        f"to deliver them, run: {command}"
    )


def deliver(folder: Path, uri: str) -> list[str]:
    """Uploads what a run, a sweep or a peer has kept after an outage. Returns the relative paths of the files.

    Raises:
        ConfigError: the folder holds no such files, the URI has results that it lacks, or the upload fails.
    """
    if (folder / _FIRST).is_file():
        upload = _deliver_run
    elif any(folder.glob(_TUNE_STATE)):
        upload = _deliver_sweep
    elif any(folder.glob("parting/*.json")):
        upload = _deliver_parting_save
    else:
        raise ConfigError(f"{folder} holds no run: name the folder that the run has printed, on its machine")
    if not storage.is_uri(uri):
        raise ConfigError(f"{uri} is no URI: write it as s3://bucket/name")
    storage.check_uri(uri)

    names = [*storage.list_local_files(folder)]
    with reraise_as_config_error(f"cannot upload {folder} to {uri}"):
        upload(folder, uri, names)
    return names


def _deliver_run(folder: Path, uri: str, names: Collection[str]) -> None:
    _check_no_other_driver(uri, is_successor=False, option="the URI")
    if not _continues_run_at(folder, uri):
        raise ConfigError(f"{uri} holds other or newer results than {folder}: name a new URI")

    has_moved_model = any(_SET_ASIDE.fullmatch(name) and name.endswith(".pt") for name in names)
    _upload_in_order(folder, uri, names, gone={*_RESULTS}.difference(names) if has_moved_model else ())
    for name in {_HEARTBEAT, "lease.json"}.difference(names):  # they would say that the run goes on
        storage.remove_or_raise(uri, name)


def _deliver_sweep(folder: Path, uri: str, names: Collection[str]) -> None:
    entries = storage.list_entries(uri)
    if _SWEEP not in entries or storage.read(uri, _SWEEP) != (folder / _SWEEP).read_bytes():
        raise ConfigError(f"{uri} does not hold the sweep of {folder}: name the URI that the sweep has printed")
    if max(fnmatch.filter([*entries, *names], _TUNE_STATE)) not in names:
        raise ConfigError(f"the sweep at {uri} has been resumed since, so it no longer needs {folder}")

    storage.copy_files(str(folder), uri, names)


def _deliver_parting_save(folder: Path, uri: str, names: Collection[str]) -> None:
    if not {_FIRST, _SWEEP}.isdisjoint(storage.list_entries(uri)):
        raise ConfigError(
            f"{folder} belongs among the checkpoints, not in {uri}: name the URI that the peer has printed"
        )

    for pattern in ("*.pt", "*.json"):  # a receipt says that its file is complete
        storage.copy_files(str(folder), uri, fnmatch.filter(names, pattern))


def _continues_run_at(folder: Path, uri: str) -> bool:
    """Returns whether the URI has no results, or only the beginning of a log that the folder has."""
    entries = storage.list_entries(uri)
    if _FIRST not in entries:
        return {"model.pt", _SWEEP}.isdisjoint(entries)
    uploaded = storage.read(uri, _FIRST)
    return any(log.read_bytes().startswith(uploaded) for log in [folder / _FIRST, *folder.glob(f"attempt-*/{_FIRST}")])


def fetch(uri: str, folder: Path, *, source: str | None = None) -> list[str]:
    """Copies all files but the checkpoints into a new folder, or updates an earlier copy. Returns their relative paths.

    For a folder on a cluster, `source` is the downloaded copy to read instead.

    Raises:
        ConfigError: the URI cannot be read or is empty, or a file of the user's would be overwritten.
    """
    storage.check_uri(source := source or uri)
    origin = mask_secrets_for_printing(uri.partition("?")[0].rstrip("/"))
    with reraise_as_config_error(f"cannot fetch {uri} to {folder}"):
        wanted = _files_to_fetch(source)
        saved: dict[str, dict[str, list[int]]] = {origin: {}}
        with contextlib.suppress(FileNotFoundError, ValueError):
            saved = json.loads((folder / _FETCHED).read_bytes())
        if origin not in saved:
            raise ConfigError(f"{folder} is a copy of {', '.join(saved)}: name another folder with --to")
        known = {name: FileVersion(*version) for name, version in saved[origin].items()}
        present = storage.list_local_files(folder)
        for name, version in present.items():
            if (name in wanted or name in known) and version not in (known.get(name), wanted.get(name)):
                raise ConfigError(
                    f"{folder / name} is not from {uri}, or has been edited: name another folder with --to"
                )
        _update_copy(source, folder, wanted, {name: present[name] for name in present.keys() & {*known, *wanted}})
        copied = {name: version for name, version in storage.list_local_files(folder).items() if name in wanted}
        storage.write_atomically(folder / _FETCHED, json.dumps({origin: copied}).encode())
    return [*wanted]


def _files_to_fetch(place: str) -> dict[str, FileVersion]:
    wanted = {name: each for name, each in storage.list_files(place).items() if not _NOT_FETCHED.fullmatch(name)}
    if wanted.keys().isdisjoint((_FIRST, _SWEEP)):
        raise ConfigError(f"{place} holds no run and no sweep: name the --run-dir of one")
    return wanted


def print_files(folder: str, *, is_run: bool = True) -> None:
    """Prints the files of a folder as lines of JSON, because a dashboard hands out only the output of a job.

    Args:
        is_run: print only those that `fetch` copies.
    """
    list_files = _files_to_fetch if is_run else storage.list_files
    with reraise_as_config_error(f"cannot fetch {folder}"):
        for name, version in list_files(str(Path(folder).absolute())).items():
            for chunk in storage.read_chunks(folder, name, 1 << 18):
                print(json.dumps([name, version.mtime_ns, base64.b64encode(zlib.compress(chunk, 1)).decode()]))
    print(_END_OF_FILES, end="")


def fetch_printed_files(output: IO[str], place: str, folder: Path) -> list[str]:
    """Does what `fetch` does, given the output of `print_files` for `place`."""
    with tempfile.TemporaryDirectory(prefix="ray-gossip-") as copy, reraise_as_config_error(f"cannot fetch {place}"):
        save_printed_files(output, Path(copy))
        return fetch(place, folder, source=copy)


def save_printed_files(output: IO[str], folder: Path) -> None:
    """Reads the output of `print_files` into an empty folder. Skips the lines that Ray adds. Raises OSError."""
    for line in output:
        if line == _END_OF_FILES:
            return
        if line.startswith('["') and line.endswith('"]\n'):
            name, mtime_ns, chunk = json.loads(line)
            if not {"", ".."}.isdisjoint(name.split("/")):
                raise OSError(f"{name} is outside of it")
            (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab") as file:
                file.write(zlib.decompress(base64.b64decode(chunk)))
            os.utime(path, ns=(mtime_ns, mtime_ns))
    raise OSError("the download was cut off; try again")


def _update_copy(uri: str, folder: Path, wanted: dict[str, FileVersion], known: dict[str, FileVersion]) -> None:
    """Downloads the wanted files that have changed, with their times, and removes the known ones that are gone."""
    changed = [name for name, version in wanted.items() if known.get(name) != version]
    storage.copy_files(uri, str(folder), changed)
    for name in changed:
        os.utime(folder / name, ns=(wanted[name].mtime_ns,) * 2)
    for name in known.keys() - wanted.keys():
        (folder / name).unlink(missing_ok=True)
