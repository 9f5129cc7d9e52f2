"""Downloads a model: its parameters from all donors that hold the same, and the rest from one of them.

Each section has a digest. A section that this peer has is not sent, and one that a lost donor has begun is continued by
the next.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.link.ipc import FailedDownload, StateTransfer
from ray_gossip.swarm.network.download_channels import BadTransferError
from ray_gossip.swarm.network.downloader import MAX_DONORS, TRANSFER_ERRORS, Download, Downloader
from ray_gossip.swarm.network.sections import Section, split_into_sections
from ray_gossip.swarm.protocol.members import BUILT_GENERATION
from ray_gossip.swarm.protocol.messages import AnswersRequest, OfferRequest, SectionName, TensorInfo, TransferHeader
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE
from ray_gossip.system import usage
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_CURRENT_ATTEMPTS = 3  # donors to ask for a current model before an old one is accepted
_GROUPMATES_S = 2.0  # for the offers of further donors, beyond twice the time of the first
_QUANTIZED = ("quint8", "qint8", "qint32", "quint4x2", "quint2x4")  # not plain numbers


class ModelDownload:
    """One download.

    Args:
        own_state: this peer's, float32 [size]. Its parameters are not downloaded if the donor has the same.
        unaveraged_digest: the same for the tensors that are not averaged.
        generation: of this peer's weights. A model must not be of an earlier one, and a reference must be of the same.
    """

    def __init__(
        self,
        downloader: Downloader,
        request: OfferRequest,
        *,
        own_id: str,
        own_state: Tensor,
        layout_digest: str,
        unaveraged_digest: str = "",
        generation: int = BUILT_GENERATION,
    ) -> None:
        self._downloader = downloader
        self._request = request
        self._own_id = own_id
        self._own_state = own_state
        self._layout_digest = layout_digest
        self._unaveraged_digest = unaveraged_digest
        self._generation = generation
        self._num_parameters = downloader.layout.num_parameters
        self._donors: list[str] = []  # that have offered their model
        self._has_seen_corruption = False  # a checksum does not show which of several donors is at fault

        # What has arrived so far, and the headers that describe it:
        self._model = StateTransfer(local_step=0, state=torch.empty_like(own_state))
        self._downloads: dict[SectionName, Download] = {}
        self._headers: dict[SectionName, TransferHeader] = {}

    async def run(self, asked: Sequence[str]) -> StateTransfer | FailedDownload:
        """Returns the model of one of these peers, preferably a current one.

        Raises:
            SwarmError: all of the peers average different tensors.
        """
        try:
            model = await self._try_donors(asked)
            if isinstance(model, FailedDownload) and self._has_seen_corruption:
                model = await self._try_donors(asked)
            return model
        finally:
            await asyncio.gather(*map(self._downloader.release, {*self._donors}))

    async def _try_donors(self, asked: Sequence[str]) -> StateTransfer | FailedDownload:
        why = "no other peer was found"
        others = dict[str, SwarmError]()
        silent = set[str]()
        tries = [(peer_id, False) for peer_id in asked[:_CURRENT_ATTEMPTS]] if len(asked) > 1 else []
        for peer_id, accepts_stale in [*tries, *((peer_id, True) for peer_id in asked)]:
            if peer_id in silent:
                continue
            try:
                return await self._download_from(peer_id, accepts_stale=accepts_stale)
            except SwarmError as error:
                why, others[peer_id] = str(error), error
            except TRANSFER_ERRORS as error:
                why = "could not be reached" if isinstance(error, ConnectionError) else str(error)
                why = why or "it has stopped answering"
                if isinstance(error, asyncio.TimeoutError):
                    silent.add(peer_id)
                logger.info("could not download the model of %s: %r", peer_id, error)

        if others and others.keys() == {*asked}:
            raise next(iter(others.values()))
        return FailedDownload(why, sum(each.section.num_bytes - each.num_missing for each in self._downloads.values()))

    async def _download_from(self, donor: str, *, accepts_stale: bool) -> StateTransfer:
        began_at = time.monotonic()
        header = await self._ask_for_offer(donor, self._request)
        if not (header.is_current or accepts_stale):
            raise BadTransferError(f"its training has stalled at local step {header.local_step}")
        within_s = _GROUPMATES_S + 2 * (time.monotonic() - began_at)

        # If this donor fails, the others still complete the parameters.
        own_sections = self._prepare_own_sections(header) if self._request.is_whole else []
        fetching = [self._fetch(name, [donor]) for name in own_sections]
        fetching.append(self._fetch_parameters(donor, header, within_s))
        for outcome in await asyncio.gather(*fetching, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

        described = self._headers["parameters"]
        return replace(
            self._model,
            local_step=header.local_step,
            is_current=header.is_current,
            generation=described.generation,
            origin=described.origin,
            donors=tuple(dict.fromkeys([donor, *self._donors])),
        )

    async def _ask_for_offer(self, donor: str, request: OfferRequest) -> TransferHeader:
        header = await self._downloader.ask(donor, request, TransferHeader)
        self._donors.append(donor)

        size, theirs = len(self._own_state), header.num_elements
        if (theirs, header.layout) != (size, self._layout_digest):
            other = f"{theirs:,} elements, this peer has {size:,}" if theirs != size else "other tensors"
            raise SwarmError(
                f"the swarm averages {other}: use the same model, with the same parts frozen and the same extra_tensors"
            )
        if header.generation < self._generation or (
            header.generation > self._generation and not self._request.is_whole
        ):
            raise BadTransferError("it holds another generation of the weights")
        if header.basis_bytes > self._own_state.nbytes:
            raise BadTransferError("its basis is larger than its model")
        return header

    # ---- the sections ---------------------------------------------------------------------------------------------

    def _prepare_own_sections(self, header: TransferHeader) -> list[SectionName]:
        """Allocates the sections that only this donor sends, and returns their names."""
        is_known = bool(self._unaveraged_digest) and header.unaveraged_digest == self._unaveraged_digest
        unaveraged = () if is_known else header.unaveraged_tensors
        if unaveraged is None:
            raise BadTransferError(
                "its machine has no memory left for a copy of its frozen tensors, which differ from this peer's"
            )
        coming = [*header.optimizer_state, *header.averaging_state, *unaveraged]
        _check_dtypes_and_free_memory(coming, more_bytes=self._own_state.nbytes)

        if not self._has_begun("rest", header):
            optimizer_state, averaging_state = _allocate(header.optimizer_state), _allocate(header.averaging_state)
            self._model = replace(self._model, optimizer_state=optimizer_state, averaging_state=averaging_state)
            self._begin("rest", header)
        if is_known:
            self._model = replace(self._model, unaveraged_tensors=None)
            self._headers.pop("unaveraged", None)
            return ["rest"]
        if not self._has_begun("unaveraged", header):
            self._model = replace(self._model, unaveraged_tensors=_allocate(unaveraged))
            self._begin("unaveraged", header)
        return ["rest", "unaveraged"]

    async def _fetch_parameters(self, donor: str, header: TransferHeader, within_s: float) -> None:
        earlier = self._headers.get("parameters")
        if earlier is not None and _is_reference(earlier) and not self._downloads["parameters"].missing:
            return  # answers will bring it up to date
        if self._request.is_whole and await self._take_own_parameters(header):
            return

        offers = {donor: header, **await self._ask_groupmates(donor, header, within_s)}
        if _is_reference(header):  # a donor can add answers, but not take them back
            donors = [
                each for each, offer in offers.items() if _is_reference(offer) and offer.generation == header.generation
            ]
            header = max((offers[each] for each in donors), key=lambda offer: offer.origin.round)
        else:
            donors = [each for each, offer in offers.items() if _have_same("parameters", offer, header)]

        if not self._has_begun("parameters", header):
            self._begin("parameters", header)
        self._headers["parameters"] = header
        await self._fetch("parameters", donors)
        self._check_basis()

    def _check_basis(self) -> None:
        with contextlib.suppress(ValueError):
            if self._downloader.layout.can_hold_basis(BasisSource.unpack(self._model.basis)):
                return
        del self._headers["parameters"]
        raise BadTransferError("its basis does not fit this peer's model")

    async def _take_own_parameters(self, header: TransferHeader) -> bool:
        """Returns whether this peer has the offered parameters already."""
        own = self._own_state[: self._num_parameters]
        if header.basis_bytes or await asyncio.to_thread(Section([own]).digest) != header.digests.get("parameters"):
            return False

        await asyncio.to_thread(self._model.state[: len(own)].copy_, own)
        self._begin("parameters", header)
        self._downloads["parameters"].missing.clear()
        return True

    async def _ask_groupmates(
        self, donor: str, header: TransferHeader, within_s: float
    ) -> Mapping[str, TransferHeader]:
        """Returns the offers of some groupmates of a donor, of those that come in time."""
        if self._has_seen_corruption:
            return {}
        offers = {}

        async def ask(peer_id: str) -> None:
            with suppress_and_log(logger, f"get an offer from {peer_id}", SwarmError, *TRANSFER_ERRORS):
                asking = self._ask_for_offer(peer_id, self._request._replace(is_whole=False))
                offers[peer_id] = await asyncio.wait_for(asking, within_s)

        others = [each for each in header.groupmates if each not in (donor, self._own_id)]
        await asyncio.gather(*map(ask, random.sample(others, min(len(others), MAX_DONORS - 1))))
        return offers

    def _has_begun(self, name: SectionName, header: TransferHeader) -> bool:
        if self._has_seen_corruption:
            return False
        return name in self._headers and _have_same(name, self._headers[name], header)

    def _begin(self, name: SectionName, header: TransferHeader) -> None:
        position = AnswersRequest(0, NO_REFERENCE)
        if name == "parameters":
            self._model = replace(self._model, basis=torch.empty(header.basis_bytes, dtype=torch.uint8))
        if name == "parameters" and _is_reference(header):
            position = AnswersRequest(self._request.axis or 0, header.origin.reference_id, header.origin.round)
        self._downloads[name] = Download(name, split_into_sections(self._model, self._num_parameters)[name], position)
        self._headers[name] = header

    async def _fetch(self, name: SectionName, donors: Sequence[str]) -> None:
        download = self._downloads[name]
        await self._downloader.fill(download, donors)
        if await asyncio.to_thread(download.section.digest) != self._headers[name].digests.get(name):
            del self._headers[name]
            self._has_seen_corruption = True
            raise BadTransferError("the checksum of its model does not match")


def _is_reference(header: TransferHeader) -> bool:
    """Returns whether the parameters are a sum of answers. With gradients, only an optimizer can apply those."""
    return header.origin.reference_id != NO_REFERENCE and header.origin.history is None


def _have_same(name: SectionName, header: TransferHeader, other: TransferHeader) -> bool:
    return header.digests.get(name) == other.digests.get(name)


def _check_dtypes_and_free_memory(described: Sequence[TensorInfo], *, more_bytes: int) -> None:
    """Raises BadTransferError if the announced tensors have unknown types or do not fit into memory."""
    num_bytes = more_bytes
    for each in described:
        dtype = getattr(torch, each.dtype, None)
        if not isinstance(dtype, torch.dtype) or each.dtype in _QUANTIZED:
            raise BadTransferError("its model has tensors of an unsupported type")
        num_bytes += math.prod(each.shape) * dtype.itemsize
    if num_bytes > (room := usage.free_and_total_memory()[0]):
        raise BadTransferError(f"its model takes {num_bytes:,} bytes, and this machine has {room:,} left")


def _allocate(described: Sequence[TensorInfo]) -> dict[str, Tensor]:
    return {each.name: torch.empty(each.shape, dtype=getattr(torch, each.dtype)) for each in described}
