"""Measures what a round of four bits costs a peer on a GPU, with the Triton kernels and with torch.

A lone peer applies a mean and encodes its next message after each step, through the real exchange and codec. Matrix
products stand in for the step, so that the host runs ahead of the GPU, as in training. Every round has a sketch.
The table gives the median milliseconds in the training stream and in the host's thread, without the all-reduce.

Target: with the kernels, a round of GPT-2 takes the training stream at most 1.5 ms on an H200.

    python benchmarks/device_round.py       needs a GPU with 8 GB; about 20 seconds
"""

from __future__ import annotations

import functools
import statistics
import sys
import time

import torch
from support.lone_rounds import LonePeer, build_gpt2, build_resnet
from support.report import conclude, make_parser, print_table

from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.fused import FusedCodec

NUM_ROUNDS = 20  # in so many rounds, all second moments have their turn
MAX_GPT2_MS = 1.5
MODELS = {
    "ResNet-18, channels_last": functools.partial(build_resnet, "channels_last"),
    "GPT-2, AdamW": functools.partial(build_gpt2, torch.float32),
    "GPT-2, AdamW, bfloat16": functools.partial(build_gpt2, torch.bfloat16),
}


def time_rounds(peer: LonePeer) -> tuple[float, float]:
    """Returns the milliseconds of a round in the training stream, and in the host's thread."""
    matrix = torch.zeros(4096, 4096, device="cuda")
    wait_for_message = peer.encode()
    events, host_ms = [], []
    for _ in range(2 * NUM_ROUNDS):
        for _ in range(5):
            torch.mm(matrix, matrix)
        if wait_for_message is None:
            raise RuntimeError(peer.notices[0].text)
        wait_for_message()

        start, stop = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
        start.record()
        started_s = time.perf_counter()
        with peer.state.averaged.between_steps:
            peer.apply()
            wait_for_message = peer.encode()
        host_ms.append(1000 * (time.perf_counter() - started_s))
        stop.record()
        events.append((start, stop))

    torch.cuda.synchronize()
    if peer.notices:  # it has not measured what the table says
        raise RuntimeError(peer.notices[0].text)
    stream_ms = [start.elapsed_time(stop) for start, stop in events]
    return statistics.median(stream_ms[NUM_ROUNDS:]), statistics.median(host_ms[NUM_ROUNDS:])


def main() -> int:
    make_parser(__doc__).parse_args()
    if not torch.cuda.is_available():
        sys.exit("this benchmark needs a GPU that torch can use")

    found = {}
    for name, build in MODELS.items():
        model, optimizer = build()
        with_kernels = time_rounds(LonePeer(model, optimizer, is_sampled=True, codec_class=FusedCodec))
        with_torch = time_rounds(LonePeer(model, optimizer, is_sampled=True, codec_class=Codec))
        found[name] = *with_kernels, *with_torch

    header = ["model", "kernels: stream ms", "host ms", "torch: stream ms", "host ms"]
    print_table(torch.cuda.get_device_name(), header, [[name, *times] for name, times in found.items()])
    gpt2_ms = found["GPT-2, AdamW"][0]
    return conclude(found, [f"a round of GPT-2 takes {gpt2_ms:.2f} ms"] if gpt2_ms > MAX_GPT2_MS else [])


if __name__ == "__main__":
    sys.exit(main())
