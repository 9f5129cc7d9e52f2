"""Keeps Ray Tune from creating folders on S3, which takes rights for the whole bucket."""

from types import SimpleNamespace
from typing import Any

from pyarrow import fs


def filesystem_for_tune(place: str) -> tuple[Any, str]:
    """Returns Tune's `storage_filesystem` for a place, which is None except on S3, and the path that goes with it."""
    if not place.startswith("s3:"):
        return None, place
    filesystem, path = fs.FileSystem.from_uri(place)
    options = filesystem.__reduce__()[1][0] | {"background_writes": False}  # they can deadlock Tune's threaded copies
    return fs.PyFileSystem(S3WithoutFolders(s3=fs.S3FileSystem(**options))), path


def resolve_filesystem(place: str) -> tuple[Any, str]:
    """Returns the file system and the path into which Tune turns those."""
    filesystem, path = filesystem_for_tune(place)
    return (filesystem, path) if filesystem is not None else tuple(fs.FileSystem.from_uri(path))


@fs.FileSystemHandler.register
class S3WithoutFolders(SimpleNamespace):
    """Forwards Tune's calls to its attribute `s3`. Stored sweeps pickle this class, so do not rename or move it."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # pickle asks for such names before it restores `s3`
            raise AttributeError(name)
        own: dict[str, Any] = {
            "create_dir": lambda path, recursive: None,
            "get_type_name": lambda: "s3",
            "open_output_stream": lambda path, metadata: self.s3.open_output_stream(path, compression=None),
        }
        return own.get(name) or getattr(self.s3, name.removesuffix("_selector"))  # get_file_info takes selectors too
