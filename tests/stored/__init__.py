"""An archive of each stored format, as the last version of that format has written it.

    finished/       a finished run on the digits
    interrupted/    a run that SIGTERM has ended. Its checkpoint has only the first peer, except in format 3
    loop/, seen/    in formats 2 to 9: an interrupted loop of four epochs, and the samples that it has trained on
    sweep/          an interrupted sweep of four trials

Logs, curves and pictures are left out, and paths are masked. `make_archive.py` adds an archive; none is replaced.
"""

import tarfile
from pathlib import Path

ARCHIVES = sorted(Path(__file__).parent.glob("format-*.tar.xz"))


def archive_name(archive):
    return archive.name.removesuffix(".tar.xz")


def unpack(archive, folder):
    """Returns the folder `runs`, within which the stored configs expect their files."""
    with tarfile.open(archive) as file:
        file.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        file.extractall(folder / "runs")
    return folder / "runs"
