"""Estimates how far the peers' updates agree, from a sample of each tensor that travels in an all-reduce's header.

A packed sample has a float32 scale for each tensor, followed by the same number of int8 values for each tensor. In a
header, it follows the number of its round, which has chosen these values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

COMPARE_EVERY = 5  # rounds; a prime, so that the axes of a grid take turns
MIN_ROBUST_GROUPMATES = 3  # the fewest whose median one liar cannot set

_ROUND_BYTES = 8
_UNUSED = -1.0  # in place of a scale: the tensor has had no gradient. NaN: nothing is known of it
_MIN_WIDTH, _MAX_WIDTH = 32, 512  # values of a tensor
_MAX_VALUES = 2**18  # of all tensors
_ENOUGH_VALUES = 3 * _MAX_WIDTH  # of a tensor, from all groupmates together
_BYTES_PER_PARAMETER = 1 / 8  # to all groupmates together; it adds 3 % to rounds of four bits
_BYTES_PER_BIT = 1 / 32  # the same for rounds below two bits, for each of their bits


class Comparison(NamedTuple):
    """What the samples of one group say. Each field is float32 [tensors]."""

    agreement: NDArray[np.float32]  # the mean product of two members' updates, over their mean square
    is_compared: NDArray[np.float32]  # 1 if two members have updated the tensor; otherwise it and `agreement` are 0
    used_by_both: NDArray[np.float32]  # the share of the pairs of members in which both have had a gradient
    used_by_one: NDArray[np.float32]  # the share of the members that have had one


def sample_width(num_tensors: int) -> int:
    """Returns how many values of each tensor a peer reads."""
    return max(1, min(_MAX_WIDTH, _MAX_VALUES // num_tensors))


def pack_sample(updates: NDArray[np.float32], is_unused: NDArray[np.bool_]) -> bytes:
    """Packs updates, [tensors, `sample_width`]. A row that is not finite counts as unknown."""
    scales = np.abs(updates).max(axis=1) / np.float32(127)
    is_valid = np.isfinite(scales) & (scales >= np.finfo(np.float32).tiny)
    codes = np.divide(updates, scales[:, None], out=np.zeros_like(updates), where=is_valid[:, None])
    scales[is_unused] = _UNUSED
    return bytes(scales.tobytes() + np.rint(codes).astype(np.int8).tobytes())


class SampleExchange:
    """Sends this peer's latest sample once, and compares it with those of its groupmates.

    Args:
        is_robust: one member must not be able to set the result.

    Attributes:
        unsent: the latest result of `pack_sample`, until a round takes it.
    """

    def __init__(self, *, num_tensors: int, num_parameters: int, is_robust: bool) -> None:
        self._num_tensors = num_tensors
        self._num_parameters = num_parameters
        self._is_robust = is_robust
        self.unsent = b""

    def take_for_round(self, round: int, *, group_size: int, bits_per_parameter: float = 32.0) -> bytes:
        """Returns what to send to each groupmate. A large group has many pairs, and so needs few values of each."""
        if round % COMPARE_EVERY or not self.unsent:
            return b""
        scales, codes = self._unpack(self.unsent)
        self.unsent = b""
        allowance = _BYTES_PER_BIT * bits_per_parameter if bits_per_parameter < 2 else _BYTES_PER_PARAMETER
        num_values = min(_ENOUGH_VALUES, int(allowance * self._num_parameters / self._num_tensors))
        width = max(_MIN_WIDTH, num_values // max(1, group_size - 1))
        # The columns are spread over the tensor, and change with the round. A narrower sample has the first of them.
        columns = (round + 317 * np.arange(min(width, codes.shape[1]))) % codes.shape[1]
        return round.to_bytes(_ROUND_BYTES, "little") + scales.tobytes() + codes[:, columns].tobytes()

    def compare(self, own: bytes, others: Sequence[bytes]) -> Comparison | None:
        """Returns what the samples say, or None if there are too few. Those of others may hold any bytes."""
        if not others:
            return None
        round = (own or max(others))[:_ROUND_BYTES]  # a member that has skipped ahead may send that of another round
        others = sorted(others)  # the order of their arrival must not change the rounding
        packed = [each[_ROUND_BYTES:] for each in (own, *others) if each.startswith(round)]
        samples = [self._unpack(each) for each in packed if self._is_sample(each)]
        if len(samples) < 2 or (self._is_robust and (not own or len(samples) <= MIN_ROBUST_GROUPMATES)):
            return None

        width = min(codes.shape[1] for _, codes in samples)
        scales = np.stack([scales for scales, _ in samples], axis=1)  # [tensors, members]
        is_known = np.isfinite(scales)
        scales = np.where(is_known, scales, _UNUSED).astype(np.float64)
        codes = np.stack([codes[:, :width] for _, codes in samples], axis=1)
        updates = codes * scales.clip(0)[..., None]  # [tensors, members, width]
        fields = (
            _compare_by_median(updates, scales >= 0, is_known)
            if self._is_robust
            else _compare_by_mean(updates, scales >= 0, is_known)
        )
        return Comparison(*np.array(fields, np.float32))

    def _is_sample(self, packed: bytes) -> bool:
        row_bytes, rest = divmod(len(packed), self._num_tensors)
        width = sample_width(self._num_tensors)
        return not rest and min(_MIN_WIDTH, width) <= row_bytes - 4 <= width

    def _unpack(self, packed: bytes) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
        scales = np.frombuffer(packed, np.float32, self._num_tensors)
        return scales, np.frombuffer(packed, np.int8, offset=scales.nbytes).reshape(self._num_tensors, -1)


def _compare_by_mean(
    updates: NDArray[np.float64], is_used: NDArray[np.bool_], is_known: NDArray[np.bool_]
) -> Comparison:
    num_users, num_known = is_used.sum(axis=1), is_known.sum(axis=1)
    squares = np.square(updates).sum(axis=(1, 2))
    products = np.square(updates.sum(axis=1)).sum(axis=1) - squares
    is_compared = (num_users > 1) & (squares > 0)
    num_pairs = (num_known * (num_known - 1)).clip(1)
    return Comparison(
        agreement=np.divide(products, (num_users - 1) * squares, out=np.zeros_like(squares), where=is_compared),
        is_compared=is_compared,
        used_by_both=num_users * (num_users - 1) / num_pairs,
        used_by_one=num_users * (num_known - 1) / num_pairs,
    )


def _compare_by_median(
    updates: NDArray[np.float64], is_used: NDArray[np.bool_], is_known: NDArray[np.bool_]
) -> Comparison:
    """Compares the first member with each other one. Every tensor counts as used by all, which nobody can check."""
    lengths = np.linalg.norm(updates, axis=2, keepdims=True)
    directions = np.divide(updates, lengths, out=np.zeros_like(updates), where=lengths > 0)
    cosines = np.where(is_known[:, 1:], (directions[:, 1:] * directions[:, :1]).sum(axis=2), 1.0)
    is_compared = is_used[:, 0] & (lengths[:, 0, 0] > 0)
    return Comparison(np.median(cosines, axis=1) * is_compared, is_compared, is_compared, is_compared)
