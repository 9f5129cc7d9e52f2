"""The built-in GPT and its text under the names `gpt:GPT` and `gpt:load_text`, for scripts that import this file.

Running it is the same as `ray-gossip sample`.
"""

import sys
from pathlib import Path

from torch import Tensor

from ray_gossip import cli
from ray_gossip.data.text import load_text, split, to_tokens
from ray_gossip.models.gpt import GPT, Block, load_model, sample
from ray_gossip.system.text_files import read_text

__all__ = ["GPT", "Block", "load_model", "load_text", "read_tokens", "sample", "split"]


def read_tokens(path: Path, *, length: int) -> Tensor:
    return to_tokens(read_text(path, length=length).encoded)


if __name__ == "__main__":
    sys.exit(cli.main(["sample", *sys.argv[1:]]))
