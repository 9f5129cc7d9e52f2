"""Sphinx configuration for `make docs`. The pages hold no Sphinx directives, so that they also read well on GitHub."""

from __future__ import annotations

from typing import Any

from ray_gossip import __version__

project, author, release = "ray_gossip", "the ray_gossip authors", __version__
extensions = ["myst_parser"]
root_doc = "docs/README"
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
html_extra_path = ["index.html"]  # leads from the root of the site to the start page

_CONTENTS = {
    "Get started": ["jobs", "sweeps", "comparing", "curves", "training", "checkpoints", "debugging", "trackers"],
    "Your own code": [
        "own-model",
        "images",
        "models",
        "from-ddp",
        "own-loop",
        "loaders",
        "integrations",
        "optimizers",
        "multi-gpu",
        "../examples/README",
    ],
    "Operating a cluster": ["cluster", "slurm", "plan", "fault-tolerance", "peers", "regions"],
    "Ways to average": ["gradients", "groups", "methods", "emulation"],
    "Reference": [
        "Overview <../README>",
        "keys",
        "reference/keys",
        "reference/api",
        "reference/events",
        "reference/notices",
        "glossary",
        "limits",
        "security",
        "benchmarks/README",
        "../CHANGELOG",
    ],
    "Internals": ["protocol", "../ARCHITECTURE", "../CONTRIBUTING"],
}


def _add_contents(_: Any, page: str, source: list[str]) -> None:
    """Appends the sidebar's table of contents to the start page."""
    if page == root_doc:
        for caption, pages in _CONTENTS.items():
            names = "\n".join(pages)
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{names}\n```\n"


def setup(app: Any) -> None:
    app.connect("source-read", _add_contents)
