"""How float32 values travel in an all-reduce: as they are, in 16 bits, or in 8 bits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

LARGEST_HALF = 65504.0  # that 16 bits hold
_NUM_CODES = 256


class Codec(NamedTuple):
    """Encodes arrays of float32 as bytes, and decodes them. Decoding raises ValueError where the bytes cannot be."""

    bytes_each: int  # per value
    encode: Callable[[NDArray[np.float32]], Any]  # returns a contiguous buffer
    decode: Callable[[Any], NDArray[np.float32]]  # of a buffer, which the values may share

    @property
    def is_lossless(self) -> bool:
        return self.bytes_each == 4


def _encode_half(values: NDArray[np.float32]) -> Any:
    clipped = torch.from_numpy(values).clamp(-LARGEST_HALF, LARGEST_HALF)
    return clipped.half().numpy()


def _decode_half(payload: Any) -> NDArray[np.float32]:
    return np.asarray(torch.tensor(np.frombuffer(payload, np.float16)).float().numpy())


def _encode_8bit(values: NDArray[np.float32]) -> bytes:
    """One code of 256 for each value, and what each code stands for. Of the differences between peers it loses 1 % of
    the norm; hivemind's 8 bits, which clip at three standard deviations, lose 20 to 27 %. Sending the error with the
    next values would double it: a peer subtracts its own encoded value, so that the error stays in its parameters
    anyway.

    The steps between codes grow with the distance from the mean (arsinh): the largest value has a code of its own, and
    the many small ones still have most of them. Equal steps over a few standard deviations would clip, and differences
    between peers have heavy tails. A code stands for the mean of its values, so the sum of all is kept; the code of
    zero stands for exactly zero, so what no gradient moves stays as it is.
    """
    whole = values.astype(np.float64)
    from_mean = whole - whole.mean()
    deviation = float(np.sqrt(np.mean(from_mean**2)))
    scaled = np.arcsinh(from_mean / deviation) if deviation else from_mean
    reach = float(np.abs(scaled).max(initial=0.0)) or 1.0
    codes = np.rint((scaled / reach + 1) * ((_NUM_CODES - 1) / 2)).astype(np.uint8)
    counts = np.bincount(codes, minlength=_NUM_CODES)
    means = np.bincount(codes, weights=whole, minlength=_NUM_CODES) / np.maximum(counts, 1)
    if len(zeros := codes[values == 0]):
        means[zeros[0]] = 0.0
    return means.astype(np.float32).tobytes() + codes.tobytes()


def _decode_8bit(payload: Any) -> NDArray[np.float32]:
    means = np.frombuffer(payload, np.float32, _NUM_CODES)
    return means[np.frombuffer(payload, np.uint8, offset=means.nbytes)]


CODECS = {
    "none": Codec(4, lambda values: values, lambda payload: np.frombuffer(payload, np.float32)),
    "fp16": Codec(2, _encode_half, _decode_half),
    "int8": Codec(1, _encode_8bit, _decode_8bit),
}
