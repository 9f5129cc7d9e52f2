"""Checks that a fine-tuning with small updates keeps its progress at each width of quantized rounds.

Three peers train the last block of distilbert/distilgpt2 (7 million parameters) on a text, with Adam at 5e-6. The
outputs of the blocks before it are computed once, and the head predicts only the tokens of that text. Each step
waits for a round, which takes the plain mean. The loss is that of the final model on the last tenth of the text.
The model comes from the Hugging Face hub.

    python benchmarks/fine_tuning.py input.txt                  about 15 minutes on two cores
    python benchmarks/fine_tuning.py input.txt --dtypes bfloat16 --bits 2
"""

from __future__ import annotations

import collections
import copy
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from support.processes import RAY_GOSSIP, ProcessTag
from support.report import conclude, make_parser, print_table
from torch import Tensor, nn

import ray_gossip

MODEL = "distilbert/distilgpt2"
NUM_PEERS, LR, NUM_TOKENS, NUM_TEST_SAMPLES = 3, 5e-6, 64, 32
MIN_SHARE = 0.95
BIT_WIDTHS = (8, 4, 2)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("text", type=Path)
    parser.add_argument("--dtypes", nargs="+", choices=["float32", "bfloat16"], default=["float32", "bfloat16"])
    parser.add_argument("--bits", nargs="+", type=int, choices=BIT_WIDTHS, default=BIT_WIDTHS)
    parser.add_argument("--steps", type=int, default=80, help="local steps of a peer, each with one sample")
    options = parser.parse_args()
    rows, failures = [], []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        model, (training, test) = prepare(options.text.read_text(encoding="utf-8"), NUM_PEERS * options.steps)
        torch.save((model, training), folder / "task.pt")
        first_state = {name: each.clone() for name, each in model.state_dict().items()}
        for dtype in options.dtypes:
            first_loss = evaluate(
                model, {key: each.to(getattr(torch, dtype)) for key, each in first_state.items()}, test
            )
            for bits in (None, *options.bits):
                state, rounds, has_warned = run(folder, dtype, bits)
                fall = first_loss - evaluate(model, state, test)
                if bits is None:
                    uncompressed_fall = fall
                rows.append([dtype, bits or "none", first_loss, fall, fall / uncompressed_fall, rounds])
                print(*rows[-1], flush=True)
                if not fall >= MIN_SHARE * uncompressed_fall > 0:
                    failures.append(f"{dtype}, {bits} bits: the loss falls by {fall / uncompressed_fall:.2f} as much")
                if has_warned:
                    failures.append(f"{dtype}, {bits} bits: the run warns that rounds have moved the swarm's mean")
    header = ["dtype", "bits", "first loss", "its fall", "share", "rounds by bits"]
    print_table("against compression=none", header, rows)
    return conclude({"rows": [dict(zip(header, row, strict=True)) for row in rows]}, failures)


@torch.no_grad()
def prepare(text: str, num_samples: int) -> tuple[nn.Module, list[tuple[Tensor, Tensor]]]:
    """Returns the model's last block with its head, and their inputs and targets for training and for the test."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(MODEL).eval().requires_grad_(False)
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)
    vocabulary = torch.unique(tokens)
    torch.manual_seed(0)
    samples, whole = [], copy.deepcopy(model.transformer)  # hidden states leave hooks, which cannot be pickled
    for part, count in zip(tokens.tensor_split([len(tokens) * 9 // 10]), (num_samples, NUM_TEST_SAMPLES), strict=True):
        windows = part[torch.randint(len(part) - NUM_TOKENS, (count, 1)) + torch.arange(NUM_TOKENS + 1)]
        inputs = whole(windows[:, :-1], output_hidden_states=True, use_cache=False).hidden_states[-2]
        samples.append((inputs, torch.searchsorted(vocabulary, windows[:, 1:].contiguous())))
    body = model.transformer
    model.lm_head.weight = nn.Parameter(model.lm_head.weight[vocabulary], requires_grad=False)
    body.h, body.wte = body.h[-1:].requires_grad_(True), None
    body.wpe.weight.zero_()  # the inputs hold the positions already
    return model, samples


def compute_loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    logits = model(inputs_embeds=inputs, use_cache=False).logits
    return nn.functional.cross_entropy(logits.flatten(0, 1).double(), targets.flatten())


@torch.no_grad()
def evaluate(model: nn.Module, state: dict[str, Tensor], test: tuple[Tensor, Tensor]) -> float:
    model.load_state_dict(state)
    return float(compute_loss(model, *test))


def run(folder: Path, dtype: str, bits: int | None) -> tuple[dict[str, Tensor], dict[int, int], bool]:
    """Returns the final model, the rounds of the first peer by their bits, and whether the mean has moved."""
    run_dir = folder / f"{dtype}-{bits}"
    arguments = json.dumps({"task": str(folder / "task.pt"), "dtype": dtype})
    words = ["train.loop=fine_tuning:train_loop", f"train.loop_args={arguments}", f"swarm.num_peers={NUM_PEERS}"]
    words += ["gossip.steps=1", "gossip.delay=0", "gossip.rescale=false", "gossip.average_second_moments=false"]
    words += [f"gossip.compression={f'{bits}bit' if bits else 'none'}", "--run-dir", str(run_dir)]
    environment = {**ProcessTag().environment(), "OMP_NUM_THREADS": "1"}
    ended = subprocess.run(
        [*RAY_GOSSIP, "train", *words], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    output = ended.stdout + ended.stderr
    if ended.returncode:
        raise SystemExit(f"error: the run has failed:\n{output}")
    events = map(json.loads, (run_dir / "events.jsonl").read_text().splitlines())
    averaged = [each for each in events if each.get("outcome") == "averaged" and each["peer_index"] == 0]
    rounds = collections.Counter(each.get("bits") or 32 for each in averaged if "staleness_steps" in each)
    return torch.load(run_dir / "model.pt"), dict(rounds), "moved the swarm's mean" in output


def train_loop(config: dict[str, Any]) -> None:
    model, (inputs, targets) = torch.load(config["task"], weights_only=False)
    dtype = getattr(torch, config["dtype"])
    optimizer = torch.optim.Adam(model.to(dtype).transformer.h.parameters(), lr=LR)
    peer = ray_gossip.join(model, optimizer=optimizer)
    for index in range(peer.peer_index, len(inputs), NUM_PEERS):  # fixed shares, so that all runs train alike
        optimizer.zero_grad()
        compute_loss(model, inputs[index, None].to(dtype), targets[index, None]).backward()  # type: ignore[no-untyped-call]
        optimizer.step()


if __name__ == "__main__":
    sys.exit(main())
