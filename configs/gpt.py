"""A small GPT that predicts the next byte of a text: the model and the data of `gpt.yaml`.

Run this file to continue a prompt with a trained model:

    python configs/gpt.py runs/gpt --prompt "The "
"""

from __future__ import annotations

import argparse
import codecs
import re
from pathlib import Path

import torch
from torch import Tensor, nn

from ray_gossip.data import Dataset
from ray_gossip.errors import ConfigError, DataError

HEAD_WIDTH = 16
TRAIN_SHARE = 0.9
_ENCODINGS = {  # by byte order mark; that of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_INVALID_BYTE = re.compile("[\udc80-\udcff]")  # as errors="surrogateescape" decodes it


class Block(nn.Module):
    """Causal self-attention and a feed-forward layer, each after a LayerNorm."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.attention_in = nn.Linear(width, 3 * width)
        self.attention_out = nn.Linear(width, width)
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.ReLU(), nn.Linear(4 * width, width)
        )

    def forward(self, states: Tensor) -> Tensor:
        projected = self.attention_in(self.attention_norm(states))
        # Each is [batch_size, num_heads, length, HEAD_WIDTH].
        queries, keys, values = (
            part.unflatten(-1, (-1, HEAD_WIDTH)).transpose(1, 2) for part in projected.chunk(3, dim=-1)
        )
        attended = nn.functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        states = states + self.attention_out(attended.transpose(1, 2).flatten(2))
        change: Tensor = self.feed_forward(states)
        return states + change


class GPT(nn.Module):
    """Maps tokens [batch_size, length] to the logits of the next ones, [batch_size, length, num_classes]."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int, width: int = 64, num_layers: int = 2) -> None:
        super().__init__()
        if not isinstance(width, int) or width < 1 or width % HEAD_WIDTH:
            raise ConfigError(f"model.args.width={width}: give a multiple of {HEAD_WIDTH}")
        if not isinstance(num_layers, int) or num_layers < 1:
            raise ConfigError(f"model.args.num_layers={num_layers}: give 1 or more")
        self.tokens = nn.Embedding(num_classes, width)
        self.positions = nn.Parameter(torch.empty(in_shape[0], width))
        self.blocks = nn.Sequential(*(Block(width) for _ in range(num_layers)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, num_classes))
        for parameter in self.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks(self.tokens(tokens) + self.positions[: tokens.shape[1]]))
        return logits


def load_text(path: str, length: int = 32) -> Dataset:
    """Returns pieces of `length` bytes of a text file. The last tenth of the text is the test split."""
    if not isinstance(length, int) or length < 1:
        raise ConfigError(f"data.args.length={length}: give 1 or more")
    train, test = (
        tokens.unfold(0, length + 1, length) for tokens in split(read_tokens(Path(str(path)), length=length))
    )
    return Dataset(
        train_inputs=train[:, :-1],
        train_labels=train[:, 1:],
        test_inputs=test[:, :-1],
        test_labels=test[:, 1:],
        num_classes=256,
    )


def split(tokens: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the tokens for training and those for testing."""
    num_train = int(TRAIN_SHARE * len(tokens))
    return tokens[:num_train], tokens[num_train:]


def read_tokens(path: Path, *, length: int) -> Tensor:
    """Returns the bytes of a text in UTF-8 with line feeds, [num_bytes] int64, whichever way the file stores it.

    Raises:
        DataError: the file is unreadable, is no text, or is too short to test on pieces of `length` bytes.
    """
    try:
        text = _decode(path.expanduser().read_bytes())
    except OSError as error:
        raise DataError(f"{path.absolute()} cannot be read ({error.strerror}): give the path of a text file") from None
    if "\0" in text:
        raise DataError(f"{path} is not plain text: unpack it, or save it as UTF-8")
    encoded = bytearray(text.replace("\r\n", "\n").replace("\r", "\n"), "utf-8")
    if len(encoded) < (minimum := 10 * (length + 2)):
        raise DataError(f"{path} has {len(encoded):,} bytes of text: give a file with at least {minimum:,}")
    return torch.frombuffer(encoded, dtype=torch.uint8).long()


def _decode(stored: bytes) -> str:
    """Decodes UTF-8, UTF-16, UTF-32, or Windows-1252, which has all the printable characters of Latin-1."""
    for mark, encoding in _ENCODINGS.items():
        if stored.startswith(mark):
            return stored.decode(encoding, errors="replace")
    even_zeros = stored[0::2].count(0)
    odd_zeros = stored[1::2].count(0)
    if abs(even_zeros - odd_zeros) > len(stored) / 50:  # UTF-16 without a mark has a zero beside each ASCII character
        return stored.decode("utf-16-be" if even_zeros > odd_zeros else "utf-16-le", errors="replace")
    text = stored.decode("utf-8-sig", errors="surrogateescape")
    num_invalid = len(_INVALID_BYTE.findall(text))
    num_not_ascii = len(text) - len(text.encode("ascii", errors="ignore"))
    if 2 * num_invalid > num_not_ascii:
        return stored.removeprefix(codecs.BOM_UTF8).decode("cp1252", errors="replace")
    return _INVALID_BYTE.sub("\ufffd", text)  # UTF-8 with a few faults, such as a file that was cut in a character


def load_model(path: Path | str) -> GPT:
    """Returns the GPT that a run has saved as `model.pt`. Its size follows from the tensors."""
    state = torch.load(path, map_location="cpu", weights_only=True)
    length, width = state["positions"].shape
    num_layers = sum(name.endswith("attention_in.weight") for name in state)
    model = GPT((length,), len(state["tokens.weight"]), width, num_layers)
    model.load_state_dict(state)
    return model.eval()


@torch.no_grad()
def sample(model: GPT, prompt: str, *, num_bytes: int = 500, temperature: float = 0.8) -> str:
    """Returns the prompt and its continuation. With a temperature of 0, each byte is the likeliest one."""
    tokens = list(prompt.encode(errors="surrogateescape") or b"\n")
    for _ in range(num_bytes):
        logits = model(torch.tensor([tokens[-len(model.positions) :]]))[0, -1]
        chosen = torch.multinomial((logits / temperature).softmax(0), 1) if temperature > 0 else logits.argmax()
        tokens.append(int(chosen))
    return bytes(tokens).decode(errors="replace")


def main() -> None:
    parser = argparse.ArgumentParser(description="Continues a prompt with a GPT that configs/gpt.yaml has trained.")
    parser.add_argument("model", type=Path, help="the folder of the run, or its model.pt")
    parser.add_argument("--prompt", default="")
    parser.add_argument("--num_bytes", type=int, default=500)
    parser.add_argument("--temperature", type=float, default=0.8, help="lower is more predictable")
    options = parser.parse_args()
    torch.set_num_threads(1)  # more only wait for each other on so little work
    path = options.model / "model.pt" if options.model.is_dir() else options.model
    try:
        model = load_model(path)
    except Exception as error:  # torch raises many types for an invalid file
        reason = error.strerror if isinstance(error, OSError) else "it holds no such GPT"
        parser.exit(2, f"error: {path} cannot be loaded ({reason}): give the folder of a finished run of gpt.yaml\n")
    print(sample(model, options.prompt, num_bytes=options.num_bytes, temperature=options.temperature))


if __name__ == "__main__":
    main()
