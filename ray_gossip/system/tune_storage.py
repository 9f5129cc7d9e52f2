"""Ray Tune's access to S3. It outlasts outages, and creates no folders, which takes rights for the whole bucket."""

import io
from collections.abc import Callable, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

import pyarrow
from pyarrow import fs

from ray_gossip.system.storage import outlast_outage


def filesystem_for_tune(place: str) -> tuple[Any, str]:
    """Returns Tune's `storage_filesystem` for a place, which is None except on S3, and the path that goes with it."""
    if not place.startswith("s3:"):
        return None, place
    filesystem, path = fs.FileSystem.from_uri(place)
    options = filesystem.__reduce__()[1][0] | {"background_writes": False}  # they can deadlock Tune's threaded copies
    return fs.PyFileSystem(S3WithoutFolders(s3=fs.S3FileSystem(**options))), path


def check_upload(filesystem: Any, folder: str, sizes: Mapping[str, int]) -> None:
    """Raises OSError unless the files that Tune has copied to `folder` have these sizes, by their names.

    An upload ends when its file is closed, and Tune's `pyarrow.fs.copy_files` ignores an error at that moment.
    """
    for name, size in sizes.items():
        if filesystem.get_file_info(f"{folder}/{name}").size != size:
            raise OSError(f"could not write {folder}/{name}: check the space and your rights there")


@fs.FileSystemHandler.register
class S3WithoutFolders(SimpleNamespace):
    """Forwards Tune's calls to its attribute `s3`."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # pickle asks for such names before it restores `s3`
            raise AttributeError(name)
        own: dict[str, Any] = {
            "create_dir": lambda path, recursive: None,
            "get_type_name": lambda: "s3",
            "normalize_path": self.s3.normalize_path,
        }
        if name in own:
            return own[name]
        return partial(_request, getattr(self.s3, name.removesuffix("_selector")))  # get_file_info takes selectors too

    def open_input_stream(self, path: str) -> Any:
        return pyarrow.BufferReader(_request(self._read, path))

    def open_output_stream(self, path: str, metadata: Any) -> Any:
        return pyarrow.PythonFile(_BufferedUpload(partial(_request, self._write, path)), "w")

    def _read(self, path: str) -> Any:
        with self.s3.open_input_file(path) as file:
            return file.read()

    def _write(self, path: str, content: bytes) -> None:
        with self.s3.open_output_stream(path, compression=None) as stream:
            stream.write(content)


class _BufferedUpload(io.BytesIO):
    """Uploads its content when it is closed, because a stream could not be repeated."""

    def __init__(self, upload: Callable[[bytes], None]) -> None:
        super().__init__()
        self._upload = upload

    def close(self) -> None:
        if not self.closed:
            content = self.getvalue()
            super().close()
            self._upload(content)


def _request(method: Callable[..., Any], target: Any, *arguments: Any, **options: Any) -> Any:
    """Calls a method of the file system for a path, a list of paths or a selector."""
    path = next(iter(target), "") if isinstance(target, list) else getattr(target, "base_dir", target)
    return outlast_outage(f"s3://{path}", partial(method, target, *arguments, **options))
