"""Downloads and unpacks the published archive of a data set, in one process of a node."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from pathlib import Path

from ray_gossip.config.data import DataConfig
from ray_gossip.data.node_cache import data_root, node_lock
from ray_gossip.errors import DataError, first_line
from ray_gossip.system.downloads import DownloadProgress, count_arrived_bytes, fetch_file


def download_archive(config: DataConfig, *, has_data: Callable[[], bool], show: Callable[[str], None]) -> None:
    """Fills `data.root`, or waits while another process does. Writes nothing if the data is there.

    Args:
        has_data: returns whether the data set is there and intact.
        show: gets a line about the progress now and then.

    Raises:
        DataError: no server delivers the archive, the folder is not writable, or another process stands still.
    """
    if has_data():
        return

    archive, root = config.source.archive, data_root(config)
    assert archive is not None
    file = root / archive.file_name
    progress = DownloadProgress(str(config.name), archive.num_bytes)

    def show_progress() -> None:
        if line := progress.describe_if_due(count_arrived_bytes(file)):
            show(line)

    def show_and_count_bytes() -> int:
        show_progress()
        return count_arrived_bytes(file)

    # The processes that have waited for a failed download share its error, or each would wait for its own timeouts.
    error_file = root / f".{file.name}.{socket.gethostname()}.error"
    earlier_error_at = _modified_at_ns(error_file)
    with node_lock(root, file.name, config, measure_progress=show_and_count_bytes):
        if has_data():
            return
        if _modified_at_ns(error_file) != earlier_error_at:
            raise DataError(error_file.read_text())

        try:
            fetch_file(archive.urls, file, md5=archive.md5, on_progress=show_progress)
        except OSError as error:
            message = (
                f"data.name={config.name}: cannot download {error}; try again, or fetch it by other means and unpack "
                f"it in data.root={root}"
            )
            with contextlib.suppress(OSError):  # the disk may be full
                error_file.write_text(message)
            raise DataError(message) from error
        _unpack(file, config)


def _unpack(file: Path, config: DataConfig) -> None:
    from torchvision.datasets.utils import extract_archive  # the import takes 2 s

    try:
        extract_archive(str(file))
    except OSError as error:
        raise DataError(
            f"data.name={config.name}: cannot unpack {file} ({first_line(error)}); set data.root to a folder with room"
        ) from error


def _modified_at_ns(file: Path) -> int | None:
    try:
        return file.stat().st_mtime_ns
    except OSError:
        return None
