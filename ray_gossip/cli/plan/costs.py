"""Measures on this machine what a round costs a peer, with the code that rounds run."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.bit_budget import ENOUGH_BITS, MAX_STRIPES

if TYPE_CHECKING:
    import torch

_CPU_VALUES, _GPU_VALUES = 2**22, 2**27  # more than a cache holds
_NUM_TRIES = 3
_MESSAGE_BYTES, _NUM_MESSAGES = 2**21, 8

# Without a GPU to measure: the bytes that the operations of a round read and write for each parameter, as torch's
# dispatcher counts them, and usual rates of an A100's memory and of PCIe 4.
_GPU_BYTES_PER_S, _PCIE_BYTES_PER_S = 1.5e12, 25e9
_SCAN_BYTES = 36
_SEND_BYTES, _FLOAT_SEND_BYTES = 150, 24
_MEAN_BYTES, _FLOAT_MEAN_BYTES = 75, 23


@dataclass(frozen=True, kw_only=True)
class Costs:
    """Seconds of one core, or of one GPU."""

    scan_s: float = 0.0  # to read and to change a parameter, whether the round sends it or not
    send_s: float = 0.0  # further, to quantize one and to apply its mean
    mean_s: float = 0.0  # to average a peer's slice, for each parameter that the round sends
    byte_s: float = 0.0  # of a core in any case: to encrypt and send a byte, and to receive and decrypt one
    source: str = ""  # says how they were found


def measure_costs(gossip: GossipConfig, *, has_gpu: bool) -> Costs:
    """Returns the costs at the usual bits of these settings. It takes about a second."""
    from ray_gossip.training.device import CPU, describe_device, standalone_device

    bits = ENOUGH_BITS if gossip.is_quantized and gossip.compression == "auto" else gossip.bits
    device, byte_s = standalone_device() if has_gpu else CPU, _measure_byte_s()
    if has_gpu and device == CPU:
        copy_s, is_float = bits / 8 / _PCIE_BYTES_PER_S, bits == 32
        return Costs(
            scan_s=_SCAN_BYTES / _GPU_BYTES_PER_S,
            send_s=(_FLOAT_SEND_BYTES if is_float else _SEND_BYTES) / _GPU_BYTES_PER_S + 3 * copy_s,
            mean_s=(_FLOAT_MEAN_BYTES if is_float else _MEAN_BYTES) / _GPU_BYTES_PER_S + 1.25 * copy_s,
            byte_s=byte_s,
            source="calculated for an A100, since this machine has no GPU; those of AES and TCP were measured here",
        )
    whole_s, mean_s = _measure_arithmetic(bits, 1, device)
    fragment_s, _ = _measure_arithmetic(bits, MAX_STRIPES, device)
    send_s = max(0.0, whole_s - fragment_s) / (1 - 1 / MAX_STRIPES)
    source = f"measured here, on {'one core' if device == CPU else describe_device(device)}"
    return Costs(scan_s=max(0.0, whole_s - send_s), send_s=send_s, mean_s=mean_s, byte_s=byte_s, source=source)


def _measure_arithmetic(bits: int, num_fragments: int, device: torch.device) -> tuple[float, float]:
    """Returns the seconds for each parameter of a peer's own work, and of the mean of its slice in a group of four."""
    import torch

    from ray_gossip.codec.codec import Codec
    from ray_gossip.codec.planning import RoundConditions
    from ray_gossip.codec.quantization import BLOCK, BlockLayout
    from ray_gossip.codec.round_result import RoundResult
    from ray_gossip.codec.slice_mean import MeanTask, average
    from ray_gossip.link.shared_memory import SharedBuffers
    from ray_gossip.training.host_link import DeviceLink, HostLink
    from ray_gossip.training.loop_state import LoopState
    from ray_gossip.training.model_state import ModelState

    size = _CPU_VALUES if device.type == "cpu" else _GPU_VALUES
    compression = {32: "none", 16: "fp16"}.get(bits, f"{bits}bit")
    gossip = GossipConfig.model_validate({"compression": compression, "fragments": num_fragments})
    model, memory = torch.nn.ParameterList([torch.rand(size, device=device)]), SharedBuffers(size)
    state, layout = LoopState(model, ModelState(model)), BlockLayout(size, size, num_fragments)
    link = HostLink() if device.type == "cpu" else DeviceLink(device, memory.whole, trial=memory.trial)
    codec = Codec(gossip, layout)
    codec.start(torch.zeros(size), num_axes=int(gossip.has_moving_references), is_shared=True)
    codec.move_to(link)

    def run_round() -> None:
        result = RoundResult(round=0, outcome="averaged", plan=codec.planner.choose(0, RoundConditions(within_s=1.0)))
        codec.encode(state, memory.message)
        codec.end_round(result, state, memory.message)

    residual = torch.zeros(layout.num_rows // 4, layout.num_stripes, BLOCK, dtype=torch.float32).numpy()

    def average_slice() -> None:
        plan = codec.planner.plan
        parts = [each.view(-1).numpy().data for each in layout.message(memory.message, plan).blocks.chunk(4)]
        answer = layout.message(memory.answer, plan).blocks[: len(residual)].numpy()
        task = MeanTask("none", [1.0] * 4, [bits] * 4, bits, stripe_ranges=[*layout.stripe_ranges(plan)])
        average(task._replace(residual=residual, sampled=slice(1)) if bits < 32 else task, parts, [answer])

    def timed(work: Callable[[], None]) -> float:
        started = time.perf_counter()
        work()
        link.mark_queued_work()()
        return time.perf_counter() - started

    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        own_s, mean_s = (min(timed(work) for _ in range(_NUM_TRIES)) for work in (run_round, average_slice))
    finally:
        torch.set_num_threads(num_threads)
    return own_s / size, mean_s / size


def _measure_byte_s() -> float:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    cipher, nonce, source, plain = AESGCM(bytes(16)), bytes(12), bytes(_MESSAGE_BYTES), bytearray(_MESSAGE_BYTES)
    sent, received, seconds = bytearray(_MESSAGE_BYTES + 16), bytearray(_MESSAGE_BYTES + 16), []

    def send(connection: socket.socket) -> None:
        for _ in range(_NUM_MESSAGES):
            cipher.encrypt_into(nonce, source, None, sent)
            connection.sendall(sent)

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as sender,
        server.accept()[0] as receiver,
    ):
        for _ in range(_NUM_TRIES):
            started, thread = time.process_time(), threading.Thread(target=send, args=[sender])
            thread.start()
            for _ in range(_NUM_MESSAGES):
                receiver.recv_into(received, len(received), socket.MSG_WAITALL)
                cipher.decrypt_into(nonce, received, None, plain)
            thread.join()
            seconds.append(time.process_time() - started)
    return min(seconds) / (_NUM_MESSAGES * _MESSAGE_BYTES)
