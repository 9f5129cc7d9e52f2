"""Atomic and append-only files, in a folder or at a URI.

A `place` is a local folder or any URI that pyarrow supports, such as s3://bucket/sweeps/a. pyarrow is imported only for
URIs. Requests outlast an outage of the bucket, by the rule of `outages.py`.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import secrets
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar, cast
from urllib.parse import quote, unquote

from ray_gossip.errors import ConfigError, first_line
from ray_gossip.system.outages import Service, request_pool

_OBJECT_STORES = ("s3", "gcs", "abfs")  # pyarrow's type names
_CHUNK_BYTES = 1 << 20
_REQUEST_BYTES = 8 << 20  # below 10 MiB, from which on pyarrow uploads a file in parts
_NUM_REQUESTS = 8  # a request waits tens of milliseconds, so several large ones run at once
_MAX_MOVED_BYTES = 4 * 10**9  # an object store moves at most 5 GB
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:/")  # one slash, because Path collapses the two
_BUCKET_AND_KEY = re.compile(r"((?:s3|gs|gcs)://[^/]+)(.*)")
_LOGIN_VARIABLES = ("AWS_", "GOOGLE_")  # prefixes; a client reads these only when it is created
_NUM_READS = 5  # of a file that keeps being replaced
# pyarrow has the kind of an error only in its text. Its clients for other stores than S3 have their own retries.
_PASSING_ERROR = re.compile(
    r"AWS Error (NETWORK_CONNECTION|REQUEST_TIMEOUT|SLOW_DOWN|THROTTLING|SERVICE_UNAVAILABLE|INTERNAL_FAILURE)"
    r"|HTTP status (408|429|50[0234])|AWS Error NO_SUCH_UPLOAD"  # the last: the reply to an upload's end was lost
)

T = TypeVar("T")

write_guards: list[Callable[[], None]] = []  # see `check_write_guards`


def check_write_guards() -> None:
    """Ends this process if it is a driver that another has replaced. Call it before a change to a run."""
    for guard in write_guards:
        guard()


@contextlib.contextmanager
def reraise_as_config_error(problem: str) -> Iterator[None]:
    """Turns an OSError into one line for the user: the problem, and its reason."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{problem}: {first_line(error)}") from None


def outlast_outage(place: str, request: Callable[[], T]) -> T:
    """Repeats a request for as long as its bucket has a passing error. Raises OSError."""
    address, _ = _split_off_uri_query(place)
    in_bucket = _BUCKET_AND_KEY.fullmatch(address)
    if in_bucket is None:
        return request()

    bucket = _buckets.setdefault(in_bucket[1], Service(in_bucket[1]))
    return bucket.call(request, is_passing=is_passing_error)


def is_passing_error(error: OSError) -> bool:
    return _PASSING_ERROR.search(str(error)) is not None


class FileReplacedError(OSError):
    """An object was replaced while it was read, so the bytes may be cut off, or from two versions."""


class FileVersion(NamedTuple):
    """Changes whenever a file does."""

    num_bytes: int
    mtime_ns: int


def write_atomically(path: Path, content: bytes) -> None:
    """Writes a local file atomically, even if the process crashes or the disk is full. Raises OSError."""
    write(str(path.parent), path.name, content)


class AppendOnlyFile:
    """An append-only file with one writer. A record survives a kill of the process once `write` has returned."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)  # unbuffered: a record is one system call
        self.num_bytes = self._file.tell()  # tracked here, because asking NFS for the size would flush all writes

    def write(self, record: bytes) -> None:
        """Appends a record. On OSError, such as a full disk, nothing is appended."""
        check_write_guards()
        remaining = memoryview(record)
        try:
            while remaining:
                remaining = remaining[self._file.write(remaining) :]  # a nearly full disk accepts only a part
        except OSError:
            self._file.truncate(self.num_bytes)
            raise
        self.num_bytes += len(record)

    def close(self) -> None:
        self._file.close()


def is_uri(place: str | Path) -> bool:
    return _SCHEME.match(str(place)) is not None


def is_ray_job() -> bool:
    return "RAY_JOB_CONFIG_JSON_ENV_VAR" in os.environ


def path_outlives_ray_job(place: str | Path | None) -> bool:
    """Returns False for a relative or unset path inside a Ray job, whose working directory is deleted at its end."""
    return not is_ray_job() or (bool(place) and (is_uri(str(place)) or Path(str(place)).is_absolute()))


def check_uri(uri: str) -> None:
    """Raises ConfigError unless pyarrow supports the URI. Does not check that anything exists there."""
    try:
        _, path = _filesystem_and_path(uri)
    except OSError as error:
        raise ConfigError(
            f"{uri} is not a usable URI: {first_line(error)}; name a folder, or s3://bucket/name"
        ) from None
    if not path.strip("/"):
        raise ConfigError(f"{uri} names no bucket or folder: write it as s3://bucket/name")


def basename(place: str) -> str:
    """Returns the last path component, without a URI's query and escapes."""
    name = _split_off_uri_query(place)[0].rpartition("/")[2]
    return unquote(name) if is_uri(place) else name


def escape_uri(place: str) -> str:
    """Escapes the characters that a URI cannot hold, such as spaces. Escapes that it has stay as they are."""
    return quote(place, safe="%/:?#[]@!$&'()*+,;=", errors="surrogateescape") if is_uri(place) else place


def dirname(place: str) -> str:
    """Returns the parent. A URI keeps its query, such as ?endpoint_override=..."""
    path, query = _split_off_uri_query(place)
    return path.rpartition("/")[0] + query


def join_path(place: str, name: str) -> str:
    """Appends a path component. A URI keeps its query."""
    path, query = _split_off_uri_query(place)
    return f"{path}/{name}{query}"


def write(place: str, name: str, content: bytes) -> None:
    """Writes a file atomically. Raises OSError."""
    if place.startswith("s3:"):
        with request_pool(1) as pool:  # in the main thread, Ctrl-C could close the object while it is empty
            pool.submit(outlast_outage, place, partial(_write_object, place, name, content)).result()
    else:
        with open_atomic(place, name) as file:
            file.write(content)


def _write_object(place: str, name: str, content: bytes) -> None:
    # If an upload in parts fails to begin, pyarrow replaces the object by an empty one when it closes the stream.
    if len(content) > _REQUEST_BYTES:
        with open_atomic(place, name) as file:
            file.write(content)
        return

    # One request replaces an object atomically, which saves the requests for a temporary one.
    check_write_guards()
    filesystem, path = _filesystem_and_path(place)
    with filesystem.open_output_stream(f"{path}/{name}", compression=None) as stream:
        stream.write(content)


@contextlib.contextmanager
def open_atomic(place: str, name: str) -> Iterator[IO[bytes]]:
    """Opens a file for atomic writing: it replaces the old one when the context ends without error. Raises OSError.

    A stream cannot be repeated, so for a URI, put the whole block into `outlast_outage`.
    """
    check_write_guards()
    temporary_name = f".{name}.{secrets.token_hex(4)}.partial"
    if is_uri(place):
        with _open_atomic_uri(place, name, temporary_name) as stream:
            yield stream
        return
    folder = Path(place)
    folder.mkdir(parents=True, exist_ok=True)
    temporary = folder / temporary_name
    try:
        with temporary.open("wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        check_write_guards()
        temporary.replace(folder / name)
    finally:
        temporary.unlink(missing_ok=True)


@contextlib.contextmanager
def _open_atomic_uri(place: str, name: str, temporary_name: str) -> Iterator[IO[bytes]]:
    from pyarrow import fs

    filesystem, path = _filesystem_and_path(place)
    if filesystem.type_name != "s3":  # S3 needs no folders, and creating one takes rights for the whole bucket
        filesystem.create_dir(path, recursive=True)
    target = f"{path}/{name}"
    is_new = filesystem.get_file_info(target).type == fs.FileType.NotFound
    # An object store publishes an object atomically on close, and moves by copying, up to 5 GB. So new objects, which
    # include all large ones, are written directly.
    written = target if is_new and filesystem.type_name in _OBJECT_STORES else f"{path}/{temporary_name}"
    try:
        # Closing keeps the content, even after an error.
        with filesystem.open_output_stream(written, compression=None) as stream:
            yield stream
        if written != target:
            check_write_guards()
            filesystem.move(written, target)
    except BaseException:
        with contextlib.suppress(OSError):
            filesystem.delete_file(written)
        raise


def list_entries(place: str) -> list[str]:
    """Returns the names of the files and folders in `place`, or [] if it does not exist. Raises OSError."""
    if is_uri(place):
        return [info.base_name for info in _list_uri(place)]
    return [each.name for each in Path(place).iterdir()] if Path(place).is_dir() else []


def list_folders(place: str) -> list[str]:
    """Like `list_entries`, but only of the folders."""
    if is_uri(place):
        return [info.base_name for info in _list_uri(place) if not info.is_file]
    return [name for name in list_entries(place) if Path(place, name).is_dir()]


def _list_uri(uri: str, *, recursive: bool = False) -> list[Any]:
    from pyarrow import fs

    filesystem, path = _filesystem_and_path(uri)
    selector = fs.FileSelector(path, allow_not_found=True, recursive=recursive)
    return outlast_outage(uri, partial(filesystem.get_file_info, selector))


def exists(place: str, name: str) -> bool:
    """Returns whether `place` has an entry of this name. Raises OSError."""
    return name in list_entries(place)


@contextlib.contextmanager
def open_for_reading(place: str, name: str) -> Iterator[IO[bytes]]:
    """Opens a file that can seek. Raises OSError, and at the end of the context possibly FileReplacedError."""
    if not is_uri(place):
        with Path(place, name).open("rb") as file:
            yield file
        return

    filesystem, path = _filesystem_and_path(place)
    open_file = partial(filesystem.open_input_file, f"{path}/{name}")
    opened = outlast_outage(place, open_file)
    version = (opened.size(), opened.metadata())  # the metadata has the ETag

    def check_version() -> None:
        if filesystem.type_name in _OBJECT_STORES:  # each request gets the latest version, unlike an open file
            with outlast_outage(place, open_file) as latest:
                if (latest.size(), latest.metadata()) != version:
                    raise FileReplacedError(f"{name} was replaced while it was read; try again")

    with opened, io.BufferedReader(_PatientReader(place, opened), _REQUEST_BYTES) as buffered:
        try:
            yield buffered
        except Exception:
            check_version()  # a replacement may be the cause
            raise
    check_version()


class _PatientReader(io.RawIOBase):
    """A file of pyarrow whose reads outlast an outage, which would otherwise look like a damaged checkpoint."""

    def __init__(self, place: str, file: Any) -> None:
        self._place = place
        self._file = file

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return int(self._file.seek(offset, whence))

    def readinto(self, buffer: Any) -> int:
        return int(outlast_outage(self._place, partial(self._file.readinto, buffer)))

    def readall(self) -> bytes:
        return bytes(outlast_outage(self._place, self._file.read))

    def read_at(self, num_bytes: int, offset: int) -> bytes:
        return bytes(outlast_outage(self._place, partial(self._file.read_at, num_bytes, offset)))


def _repeat_if_replaced(read_file: Callable[[], T]) -> T:
    for _ in range(_NUM_READS - 1):
        with contextlib.suppress(FileReplacedError):
            return read_file()
    return read_file()


def read_chunks(place: str, name: str, num_bytes: int) -> Iterator[bytes]:
    """Yields the content of a file in chunks: of `num_bytes` from a folder, and larger from a URI. Raises OSError."""
    with open_for_reading(place, name) as file, request_pool(_NUM_REQUESTS) as pool:
        if not is_uri(place):
            yield from iter(lambda: file.read(num_bytes), b"")
            return

        size = file.seek(0, os.SEEK_END)
        read_at = cast(Any, file).raw.read_at
        requests = []
        for offset in range(0, size, _REQUEST_BYTES):
            requests.append(pool.submit(read_at, min(_REQUEST_BYTES, size - offset), offset))
            if len(requests) == _NUM_REQUESTS:
                yield requests.pop(0).result()
        yield from (request.result() for request in requests)


def remove_folder(place: str) -> None:
    """Removes a folder and its content. Raises OSError."""
    check_write_guards()
    if is_uri(place):
        filesystem, path = _filesystem_and_path(place)
        _delete(place, partial(filesystem.delete_dir, path))
    else:
        shutil.rmtree(place)


def read(place: str, name: str) -> bytes:
    """Returns the content of a file. Raises OSError."""
    return _repeat_if_replaced(lambda: b"".join(read_chunks(place, name, _CHUNK_BYTES)))


def remove(place: str, name: str) -> None:
    """Removes a file, and ignores errors."""
    with contextlib.suppress(OSError):
        remove_or_raise(place, name)


def remove_or_raise(place: str, name: str) -> None:
    """Removes a file if it exists. Raises OSError."""
    check_write_guards()
    if is_uri(place):
        filesystem, path = _filesystem_and_path(place)
        _delete(place, partial(filesystem.delete_file, f"{path}/{name}"))
    else:
        Path(place, name).unlink(missing_ok=True)


def _delete(uri: str, request: Callable[[], None]) -> None:
    def attempt() -> None:
        check_write_guards()  # another driver may have taken over during the outage
        request()

    with contextlib.suppress(FileNotFoundError):  # an attempt whose reply was lost may have succeeded
        outlast_outage(uri, attempt)


def list_local_files(folder: Path) -> dict[str, FileVersion]:
    """Returns the files by their relative paths, without hidden ones, which include those that are being written."""
    files = {}
    for path in folder.rglob("[!.]*"):
        with contextlib.suppress(FileNotFoundError):  # the run has just moved it
            if path.is_file():
                stat = path.stat()
                files[str(path.relative_to(folder))] = FileVersion(stat.st_size, stat.st_mtime_ns)
    return files


def list_files(uri: str) -> dict[str, FileVersion]:
    """Returns all files below a URI by their relative paths, or none if it does not exist. Raises OSError."""
    _, path = _filesystem_and_path(uri)
    entries = _list_uri(uri, recursive=True)
    files = {info.path[len(path) + 1 :]: FileVersion(info.size, info.mtime_ns or 0) for info in entries if info.is_file}
    return {name: version for name, version in files.items() if {"", ".."}.isdisjoint(name.split("/"))}


def upload(folder: Path, place: str) -> None:
    """Copies all files below `folder` to `place`. Raises OSError."""
    copy_files(str(folder), place, (str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()))


def copy_files(source: str, target: str, names: Iterable[str]) -> None:
    """Copies the files with these relative paths from or to a local folder, each atomically. Raises OSError."""
    # `pyarrow.fs.copy_files` would lose files: it reports success after a part of an upload has failed. If an upload
    # fails to begin, it leaves the first 10 MiB in place of the old object.

    def copy(name: str) -> None:
        below, _, base = name.rpartition("/")
        place = join_path(target, below) if below else target
        if is_uri(target):
            num_bytes = Path(source, name).stat().st_size
            if num_bytes <= _REQUEST_BYTES:
                write(place, base, Path(source, name).read_bytes())
                return
            if num_bytes > _MAX_MOVED_BYTES:
                remove(target, name)  # so that it is written directly

        def stream() -> None:
            with open_atomic(place, base) as destination:
                destination.writelines(read_chunks(source, name, _CHUNK_BYTES))

        outlast_outage(target, stream)

    with request_pool(_NUM_REQUESTS) as pool:  # each download of a large file holds 75 MB
        list(pool.map(lambda name: _repeat_if_replaced(partial(copy, name)), names))  # raises the first error


def _split_off_uri_query(place: str) -> tuple[str, str]:
    """Returns the path, and the query of a URI with its question mark."""
    path, separator, query = place.partition("?") if is_uri(place) else (place, "", "")
    return path.rstrip("/"), separator + query


def _filesystem_and_path(uri: str) -> tuple[Any, str]:
    import pyarrow
    from pyarrow import fs

    address, query = _split_off_uri_query(escape_uri(uri))
    try:
        if in_bucket := _BUCKET_AND_KEY.fullmatch(address):
            clients = _clients_by_pid.setdefault(os.getpid(), _BucketClients())
            filesystem, bucket = clients.get(in_bucket[1] + query)
            path = bucket + unquote(in_bucket[2])
        else:
            filesystem, path = fs.FileSystem.from_uri(escape_uri(uri))
    except pyarrow.ArrowException as error:
        raise OSError(str(error)) from error
    return filesystem, path.rstrip("/")


class _BucketClients:
    """Keeps one client for each bucket, because a new one logs in, looks up the region and connects again."""

    def __init__(self) -> None:
        self._clients: dict[tuple[str, ...], tuple[Any, str]] = {}
        self._lock = threading.Lock()

    def get(self, bucket_uri: str) -> tuple[Any, str]:
        """Returns the client, and the bucket's name."""
        login = sorted(f"{name}={value}" for name, value in os.environ.items() if name.startswith(_LOGIN_VARIABLES))
        key = (bucket_uri, *login)
        with self._lock:
            if key not in self._clients:
                self._clients[key] = outlast_outage(bucket_uri, partial(self._connect, bucket_uri))
            return self._clients[key]

    @staticmethod
    def _connect(bucket_uri: str) -> tuple[Any, str]:
        import pyarrow
        from pyarrow import fs

        if bucket_uri.startswith("s3:"):
            separator = "&" if "?" in bucket_uri else "?"
            # A small object then takes one request instead of three. Older versions of pyarrow lack the option.
            with contextlib.suppress(pyarrow.ArrowInvalid):
                return cast(tuple[Any, str], fs.FileSystem.from_uri(f"{bucket_uri}{separator}allow_delayed_open=true"))
        return cast(tuple[Any, str], fs.FileSystem.from_uri(bucket_uri))


_buckets: dict[str, Service] = {}
_clients_by_pid: dict[int, _BucketClients] = {}  # a forked process must not use or close its parent's connections
