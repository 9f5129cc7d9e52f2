"""A small GPT that predicts the next token (`model.name=gpt`), and sampling from one that has learned a text."""

from __future__ import annotations

import codecs
from pathlib import Path

import torch
from torch import Tensor, nn

from ray_gossip.errors import ConfigError

HEAD_WIDTH = 16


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
        if len(in_shape) != 1:
            raise ConfigError(f"the GPT is for tokens [length], but samples are {list(in_shape)}: set data.name=text")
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


def load_model(path: Path | str) -> GPT:
    """Returns the GPT that a run has saved as `model.pt`. Its size follows from the tensors. Raises ConfigError."""
    try:
        state = torch.load(path, map_location="cpu", weights_only=True)
        length, width = state["positions"].shape
        num_layers = sum(name.endswith("attention_in.weight") for name in state)
        model = GPT((length,), len(state["tokens.weight"]), width, num_layers)
        model.load_state_dict(state)
    except Exception as error:  # torch raises many types for an invalid file
        reason = error.strerror if isinstance(error, OSError) else "it holds no such GPT"
        fix = "give the folder of a finished run with model.name=gpt"
        raise ConfigError(f"{path} cannot be loaded ({reason}): {fix}") from error
    return model.eval()


@torch.no_grad()
def sample(model: GPT, prompt: str, *, num_bytes: int = 500, temperature: float = 0.8) -> str:
    """Returns the prompt and its continuation. With a temperature of 0, each byte is the likeliest one."""
    if (num_tokens := model.tokens.num_embeddings) != 256:
        raise ConfigError(
            f"this GPT has {num_tokens:,} tokens, not the 256 bytes of data.name=text: decode them yourself"
        )
    tokens = list(prompt.encode(errors="surrogateescape") or b"\n")
    for _ in range(num_bytes):
        logits = model(torch.tensor([tokens[-len(model.positions) :]]))[0, -1].double()
        logits -= logits.max()  # a tiny temperature would overflow
        chosen = torch.multinomial((logits / temperature).softmax(0), 1) if temperature > 0 else logits.argmax()
        tokens.append(int(chosen))
    return codecs.getincrementaldecoder("utf-8")("replace").decode(bytes(tokens))  # without half a last character
