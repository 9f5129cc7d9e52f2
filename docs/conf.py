"""Sphinx configuration for `make docs`. The pages hold no Sphinx directives, so that they also read well on GitHub."""

from __future__ import annotations

from typing import Any

from ray_gossip import __version__

project, author, release = "ray_gossip", "the ray_gossip authors", __version__
extensions = ["myst_parser"]
root_doc = "README"
source_suffix = {".md": "markdown"}
include_patterns = [
    "README.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "examples/README.md",
    "docs/**.md",
]
exclude_patterns = ["**/.*"]
myst_heading_anchors = 3  # as GitHub makes them
html_theme = "furo"
html_title = f"ray_gossip {release}"

_CONTENTS = {
    "User guide": [
        "training",
        "fault-tolerance",
        "images",
        "models",
        "own-model",
        "from-ddp",
        "gradients",
        "own-loop",
        "optimizers",
        "integrations",
        "multi-gpu",
        "sweeps",
        "methods",
        "emulation",
        "trackers",
        "groups",
        "waiting",
        "cluster",
        "debugging",
        "peers",
        "upgrading",
        "../examples/README",
    ],
    "Reference": [
        "keys",
        "reference/keys",
        "reference/api",
        "reference/events",
        "reference/notices",
        "curves",
        "glossary",
        "limits",
        "security",
        "evidence",
        "benchmarks/README",
    ],
    "Development": ["../CONTRIBUTING", "../ARCHITECTURE", "protocol", "../CHANGELOG"],
}


def _add_contents(_: Any, page: str, source: list[str]) -> None:
    """Appends the sidebar's table of contents to the README."""
    if page == root_doc:
        for caption, pages in _CONTENTS.items():
            names = "\n".join(f"docs/{name}" for name in pages)
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{names}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", _add_contents)
