"""Measures on this machine what a round costs a peer, with the code that rounds run. It loads torch."""

from __future__ import annotations

import math
import socket
import threading
import time
import timeit
from collections.abc import Callable
from dataclasses import replace

import torch
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ray_gossip.cli.plan.prediction import Conditions, Costs
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError
from ray_gossip.mixing.bit_budget import ENOUGH_BITS, LOW_RANK_BITS, MAX_STRIPES
from ray_gossip.mixing.gain import NORMALIZING_OPTIMIZERS
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.device import CPU, describe_device, standalone_device
from ray_gossip.state.tensors.host_link import DeviceLink, HostLink
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.named_tensors import iter_named_tensors
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.codec import Codec
from ray_gossip.swarm.codec.fused import FusedCodec
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.planning import RoundConditions
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, block_bytes, quantize, values_at_a_time
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.codec.slice_mean import MeanTask, average
from ray_gossip.swarm.link.shared_memory import SharedBuffers

_CPU_VALUES, _GPU_VALUES = 2**22, 2**27  # more than a cache holds
_NUM_TRIES, _NUM_SHORT_TRIES = 3, 30
_MESSAGE_BYTES, _NUM_MESSAGES = 2**21, 8

# From the short loops that are timed here to real all-reduces, as fitted to `benchmarks/data_thread.py`:
_ALLREDUCE_SLOWDOWN = 1.75  # their data is not in the cache, and their threads compete
_CHUNK_COST_BYTES = 2**17  # the calls for a chunk take as long as moving this many bytes

# Without a GPU to measure: the bytes that the operations of a round read and write for each parameter, and usual rates
# of an A100's memory and of PCIe 4.
_GPU_BYTES_PER_S, _PCIE_BYTES_PER_S = 1.5e12, 25e9
_GPU_FLOPS = 10e12  # half of its peak in float32
_SCAN_BYTES = 36
_SEND_BYTES, _FLOAT_SEND_BYTES = 96, 24
_LAUNCH_S = 12e-6  # what a launch adds to the same call on the CPU
_LAUNCHES, _LOW_RANK_LAUNCHES = 45, 65  # of a chunk, and further with low rank: `benchmarks/large_models.py launches`

# From the timed calls for a GPU to the training thread of a real peer, as fitted to `benchmarks/plan_check_gpu.py`:
_CALLS_SLOWDOWN = 3.0  # a step has emptied the caches, and the thread also talks to the network process


def describe_peer(
    config: Config, conditions: Conditions, *, is_sharded: bool = False, averaged: ModelState | None = None
) -> Conditions:
    """Returns the conditions with what the config says about a peer, and with the costs of its rounds.

    Args:
        averaged: see `measure_costs`.

    Raises:
        ConfigError: a sharded peer would have one rank.
    """
    if is_sharded and config.processes_per_peer == 1:
        raise ConfigError("--sharded needs several ranks: set swarm.gpus_per_peer, or swarm.processes_per_peer")
    if is_sharded and config.gossip.averages_gradients:
        raise ConfigError("gossip.average=gradients does not work with a sharded model: leave it or --sharded out")
    has_gpu = config.swarm.gpus_per_peer > 0
    optimizer_bytes, compact_optimizer_bytes = _optimizer_bytes(config)
    return replace(
        conditions,
        has_adam=assumes_adam(config),
        optimizer_bytes=optimizer_bytes,
        compact_optimizer_bytes=compact_optimizer_bytes,
        has_skewed_shards=config.has_skewed_shards,
        has_gpu=has_gpu,
        num_cores=max(1, config.swarm.cpus_per_peer),
        num_shards=config.processes_per_peer if is_sharded else 1,
        tensor_shapes=() if averaged is None else StateShape.from_model_state(averaged).tensor_shapes,
        costs=measure_costs(config.gossip, has_gpu=has_gpu, averaged=averaged),
    )


def assumes_adam(config: Config) -> bool:
    """Returns whether the optimizer's steps get a gain. One that the user's code builds counts as Adam."""
    names = (None, *NORMALIZING_OPTIMIZERS, *config.gossip.normalized_optimizers)
    return config.train.loop is not None or config.optimizer.name in names


def _optimizer_bytes(config: Config) -> tuple[int, int]:
    """Returns the usual bytes of the optimizer's state for each parameter: whole, and in a compact export."""
    name = config.optimizer.name
    if config.train.loop is not None or name in (None, "Adam", "AdamW"):
        return 8, 2

    num_tensors = {"SGD": 0, "Adafactor": 0, "Adagrad": 1, "ASGD": 1, "Muon": 1, "RMSprop": 1}.get(name, 2)
    if name in ("SGD", "RMSprop") and config.optimizer.momentum:
        num_tensors += 1
    return 4 * num_tensors, 4 * num_tensors


def measure_costs(gossip: GossipConfig, *, has_gpu: bool, averaged: ModelState | None = None) -> Costs:
    """Returns the costs at the usual bits of these settings. It takes a second, and more if it compiles the kernels.

    Args:
        averaged: the state of the config's model, which is of no use afterwards. None: a model of one tensor.
    """
    bits = ENOUGH_BITS if gossip.is_quantized and gossip.compression == "auto" else gossip.bits
    device = standalone_device() if has_gpu else CPU
    remark = "" if CACHE.wait() else f", without the fused kernels ({CACHE.failure or 'they are still compiling'})"
    num_chunks = 1 if averaged is None else math.ceil(averaged.size / values_at_a_time(torch.device("cuda")))
    miniature = _build_vector(1, device) if averaged is None else _shrink(averaged, device)
    fixed_s = _time_shortest(_prepare_round(miniature, bits, is_fused=not has_gpu), _NUM_SHORT_TRIES)
    low_rank_s = _measure_low_rank_s(device)
    if has_gpu:
        num_timed_chunks = int(device != CPU)
        fixed_s = _CALLS_SLOWDOWN * (fixed_s + (num_chunks - num_timed_chunks) * _LAUNCHES * _LAUNCH_S)
        low_rank_s = _CALLS_SLOWDOWN * (low_rank_s + (1 - num_timed_chunks) * _LOW_RANK_LAUNCHES * _LAUNCH_S)

    if has_gpu and device == CPU:
        scan_s = _SCAN_BYTES / _GPU_BYTES_PER_S
        send_s = (_FLOAT_SEND_BYTES if bits == 32 else _SEND_BYTES) / _GPU_BYTES_PER_S
        send_s += 3 * bits / 8 / _PCIE_BYTES_PER_S  # the message goes to the host, and returns with the mean
        direction_s = 6 / _GPU_FLOPS
        source = "calculated for an A100, since this machine has no GPU; those of the host were measured here"
    else:
        size = _CPU_VALUES if device == CPU else _GPU_VALUES
        whole_s, fragment_s = (
            _time_shortest(_prepare_round(_build_vector(size, device), bits, num_fragments=count)) / size
            for count in (1, MAX_STRIPES)
        )
        send_s = max(0.0, whole_s - fragment_s) / (1 - 1 / MAX_STRIPES)
        scan_s = max(0.0, whole_s - send_s)
        direction_s = _measure_direction_s(device)
        source = f"measured here, on {'one core' if device == CPU else describe_device(device)}"
    mean_s, byte_s = _measure_mean_s(bits), _measure_byte_s()
    return Costs(
        fixed_s=fixed_s,
        low_rank_s=low_rank_s,
        scan_s=scan_s,
        send_s=send_s,
        direction_s=direction_s,
        mean_s=_ALLREDUCE_SLOWDOWN * mean_s,
        byte_s=_ALLREDUCE_SLOWDOWN * byte_s,
        chunk_s=_CHUNK_COST_BYTES * byte_s,
        source=source + remark,
    )


def _build_vector(size: int, device: torch.device) -> torch.nn.Module:
    return torch.nn.ParameterList([torch.rand(size, dtype=torch.float32, device=device)])


def _shrink(averaged: ModelState, device: torch.device) -> torch.nn.Module:
    """Returns the model with two values in each averaged tensor. A round then takes only its calls, and no memory."""
    names = set(averaged.averaged_names())
    for found in iter_named_tensors(averaged.model):
        if found.name in names:
            found.tensor.data = torch.ones(2, dtype=found.tensor.dtype, device=device)
    return averaged.model


def _prepare_round(
    model: torch.nn.Module, bits: int, *, num_fragments: int = 1, rank: int = 0, is_fused: bool = True
) -> Callable[[], None]:
    """Returns a function that encodes and applies a round, and waits for the device."""
    compression = "none" if bits == 32 else f"{bits}bit"
    options = {"compression": compression, "fragments": num_fragments, "low_rank": rank or False}
    gossip = GossipConfig.model_validate(options)
    state = LoopState(model, averaged := ModelState(model))
    memory, device = SharedBuffers(averaged.size, len(averaged.checked_parameters)), state.parameters[0].device
    link = HostLink() if device.type == "cpu" else DeviceLink(device, memory.whole, trial=memory.trial)
    layout = BlockLayout.from_shape(StateShape.from_model_state(averaged), num_fragments)
    codec = FusedCodec(gossip, layout) if is_fused else Codec(gossip, layout)
    codec.start(memory.snapshot, num_axes=int(gossip.is_quantized), is_shared=True)
    codec.move_to(link)

    def run_round() -> None:
        with averaged.between_steps:
            plan = codec.planner.choose(0, RoundConditions(is_sampled=False))
            codec.encode(state, memory.message)
            codec.end_round(RoundResult(round=0, outcome="averaged", plan=plan), state, memory.message)
        link.mark_queued_work()()

    return run_round


def _measure_low_rank_s(device: torch.device) -> float:
    """Returns what low rank adds to a round of a model so small that only the calls count."""
    model = torch.nn.ParameterList(torch.rand(BLOCK, size * BLOCK, device=device) for size in (2, 3, 4)).float()
    whole_s, low_rank_s = (
        _time_shortest(_prepare_round(model, LOW_RANK_BITS, rank=rank, is_fused=False), _NUM_SHORT_TRIES)
        for rank in (0, 1)
    )
    return max(0.0, low_rank_s - whole_s)


def _measure_direction_s(device: torch.device) -> float:
    rank, width = 32, 1024 if device == CPU else 8192
    matrix = torch.ones(width, width, dtype=torch.float32, device=device)

    def multiply() -> None:
        torch.mm(matrix[:rank], matrix)
        torch.get_device_module(device).synchronize(device)

    return 3 * _time_shortest(multiply) / rank / matrix.numel()


def _measure_mean_s(bits: int) -> float:
    """Returns the seconds for the mean of a slice in a group of four, for each parameter of the model."""
    values = torch.randn(_CPU_VALUES, dtype=torch.float32).view(4, -1, MAX_STRIPES, BLOCK)
    blocks = torch.empty(*values.shape[:-1], block_bytes(bits), dtype=torch.uint8)
    quantize(values, bits, out=blocks)
    parts, answer = [each.view(-1).numpy().data for each in blocks], blocks[0].clone().numpy()
    task = MeanTask("none", [1.0] * 4, [bits] * 4, bits, stripe_ranges=[(slice(0, MAX_STRIPES), slice(0, MAX_STRIPES))])
    if bits < 32:
        task = task._replace(residual=values[0].zero_().numpy())
    return _time_shortest(lambda: average(task, parts, answer)) / _CPU_VALUES


def _time_shortest(work: Callable[[], object], num_tries: int = _NUM_TRIES) -> float:
    """Returns the seconds of the fastest try on one core."""
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        return min(timeit.repeat(work, number=1, repeat=num_tries))
    finally:
        torch.set_num_threads(num_threads)


def _measure_byte_s() -> float:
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
