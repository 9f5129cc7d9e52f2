"""Checks the file of an export. It loads no torch, because a cluster may export for a laptop that has none."""

from pathlib import Path

from ray_gossip.errors import UserError

SUFFIXES = (".pt", ".safetensors")


def check_export_path(path: Path) -> None:
    """Raises UserError if the suffix is unknown, or the file exists."""
    if path.suffix not in SUFFIXES:
        raise UserError(f"--export {path}: name a file that ends in {' or '.join(SUFFIXES)}")
    if path.exists():
        raise UserError(f"--export {path} already exists: name another file")
