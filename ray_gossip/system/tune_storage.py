"""Keeps Ray Tune from creating folders on S3, which takes rights for the whole bucket."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from pyarrow import fs


def filesystem_for_tune(place: str) -> tuple[Any, str]:
    """Returns Tune's `storage_filesystem` for a place, which is None except on S3, and the path that goes with it."""
    if not place.startswith("s3:"):
        return None, place
    filesystem, path = fs.FileSystem.from_uri(place)
    _, (options,) = filesystem.__reduce__()
    # Tune copies files in pyarrow's threads, which can deadlock with background writes.
    return fs.PyFileSystem(S3WithoutFolders(fs.S3FileSystem(**options | {"background_writes": False}))), path


@fs.FileSystemHandler.register
@dataclass
class S3WithoutFolders:
    """Forwards all but `create_dir`. Stored sweeps pickle this class, so do not rename or move it."""

    s3: Any

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # pickle asks for such names before it restores `s3`
            raise AttributeError(name)
        return getattr(self.s3, name.removesuffix("_selector"))  # get_file_info also takes a selector

    def get_type_name(self) -> str:
        return "s3"

    def create_dir(self, path: str, recursive: bool) -> None:
        """Does nothing, because an object can be written without its folder."""

    def open_output_stream(self, path: str, metadata: Any) -> Any:
        return self.s3.open_output_stream(path, compression=None, metadata=metadata)
