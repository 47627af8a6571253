"""A worker's round trips to remote shards. Each *round* sends at most one frame to each shard.

Every request starts a round of its own, unless its thread is inside coalesce_requests().
"""

from __future__ import annotations

import threading
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

import numpy as np

from trilith.base.errors import CorruptMessageError, PsError
from trilith.ps.exchange import messages
from trilith.ps.exchange.frames import write_frame
from trilith.ps.exchange.scattering import Request, Scattering
from trilith.ps.shard.handle import ShardHandle, collect_results

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, U64
    from trilith.ps.exchange.frames import Frame, Message, Pieces
    from trilith.ps.messages import DensePull, PulledWeights, Push, PushReceipt
    from trilith.ps.shard.handle import PendingCall


@runtime_checkable
class LinkedShard(ShardHandle, Protocol):
    """A handle for a shard in another process. It implements pulls and pushes with send_frame()."""

    def send_frame(self, frame: Pieces) -> PendingCall[Frame]:
        """Send a frame after all earlier ones. If one fails, those that were waiting behind it are never sent."""
        ...

    def begin_pull(
        self, fids: Mapping[str, U64], *, dense: DensePull
    ) -> PendingCall[PulledWeights]:
        request = Request(messages.encode_pull(fids, dense=dense), {}, (), is_for_all=True)
        return _begin(_Destination((self,)), request, messages.decode_pulled)

    def begin_push(self, push: Push) -> PendingCall[PushReceipt]:
        request = Request(messages.encode_push(push), {}, (), is_for_all=True)
        return _begin(_Destination((self,)), request, _decode_only_receipt)


def _decode_only_receipt(message: Message) -> PushReceipt:
    return messages.decode_receipts(message)[0]


class LinkedShards:
    """Sends a whole model's pulls and pushes to several shards in other processes. See ps.client.ShardGroup."""

    def __init__(self, shards: Sequence[LinkedShard]) -> None:
        self._shards = tuple(shards)

    def begin_pull(
        self, fids: Mapping[str, U64], *, dense: DensePull
    ) -> PendingCall[PulledWeights]:
        request = Request(messages.encode_pull(fids, dense=dense), {}, (), is_for_all=bool(dense))
        return _begin(_Destination(self._shards), request, messages.decode_pulled)

    def begin_push(
        self, push: Push, dense: Mapping[int, Mapping[str, F32]], only: Sequence[int] | None
    ) -> PendingCall[list[PushReceipt]]:
        versions = push.origin.versions if push.origin else ()
        request = Request(messages.encode_push(push), dense, versions, is_for_all=True)
        return _begin(_Destination(self._shards, only), request, messages.decode_receipts)


def call_all_shards[T](
    shards: tuple[LinkedShard, ...], message: Message, decode: Callable[[Message], T]
) -> T:
    """Send every shard a message with the rows of its own feature IDs, and decode their joined responses."""
    request = Request(message, {}, (), is_for_all=True)
    return _begin(_Destination(shards), request, decode).result()


class _Destination(NamedTuple):
    """The shards among which a request's rows are divided. `only` lists those that get their part, if not all do."""

    shards: tuple[LinkedShard, ...]
    only: Sequence[int] | None = None


class _PendingRequest[T]:
    """A request that waits in a bundle, until it becomes number `index` of a round. It then loses `request`."""

    def __init__(
        self,
        bundle: _Bundle,
        destination: _Destination,
        request: Request,
        decode: Callable[[Message], T],
    ) -> None:
        self.destination = destination
        self.request = request
        self.round: _Round | None = None
        self.index = 0
        self._bundle = bundle
        self._decode = decode

    def result(self) -> T:
        if self.round is None:
            self._bundle.send()
        assert self.round is not None  # noqa: S101  # send() has set it
        return self._decode(self.round.responses()[self.index])


class _Bundle:
    """The requests of one thread that are not sent yet. Any thread that needs one of their results may send them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._unsent: list[_PendingRequest[Any]] = []

    def add(self, pending: _PendingRequest[Any]) -> None:
        with self._lock:
            self._unsent.append(pending)

    def send(self) -> None:
        """Start one round for each run of requests with the same destination."""
        with self._lock:
            unsent = self._unsent
            self._unsent = []
            for destination, run in groupby(unsent, attrgetter("destination")):
                members = list(run)
                started = _Round(destination, [pending.request for pending in members])
                for index, pending in enumerate(members):
                    pending.index = index
                    pending.round = started
                    del pending.request  # its large gradients must not outlive their copy


_OPEN_BUNDLE = ContextVar[_Bundle | None]("open bundle", default=None)


@contextmanager
def coalesce_requests() -> Iterator[None]:
    """Hold back this thread's requests to remote shards, so that they share a round.

    They are sent in order when the outermost context ends, or as soon as one of their results is awaited. Their arrays
    must not change until then. If a shard rejects one request of a round, all of them raise that error.
    """
    if _OPEN_BUNDLE.get() is not None:
        yield
        return

    bundle = _Bundle()
    token = _OPEN_BUNDLE.set(bundle)
    try:
        yield
    finally:
        _OPEN_BUNDLE.reset(token)
        bundle.send()


def _begin[T](
    destination: _Destination, request: Request, decode: Callable[[Message], T]
) -> PendingCall[T]:
    open_bundle = _OPEN_BUNDLE.get()
    bundle = open_bundle or _Bundle()
    pending = _PendingRequest(bundle, destination, request, decode)
    bundle.add(pending)
    if open_bundle is None:
        bundle.send()
    return pending


class _FailedCall(NamedTuple):
    error: PsError

    def result(self) -> Frame:
        raise self.error


class _Round:
    """The frames of some requests, which are sent at once. The first thread that needs a response reads them all."""

    def __init__(self, destination: _Destination, requests: Sequence[Request]) -> None:
        self._lock = threading.Lock()
        self._request_count = len(requests)
        self._scattering: Scattering | None = None
        self._recipients: Sequence[int] = (0,)
        self._calls: list[PendingCall[Frame]] = []
        self._outcome: list[Message] | PsError | None = None

        try:
            frames = self._write_frames(destination, requests)
        except PsError as error:
            self._outcome = error
            return

        # If all workers began with shard 0, their frames would queue at one link after the other. So each round begins at
        # an arbitrary shard, which a frame's size chooses.
        first = len(frames[0][0]) // 8 % len(frames)
        calls = {
            index: _send(destination.shards[self._recipients[index]], frames[index])
            for index in (*range(first, len(frames)), *range(first))
        }
        self._calls = [calls[index] for index in range(len(frames))]

    def _write_frames(self, destination: _Destination, requests: Sequence[Request]) -> list[Pieces]:
        """Choose the recipients, and return their frames. Raises ShapeError."""
        shards = len(destination.shards)
        if shards == 1:
            return [write_frame([request.message for request in requests])]
        self._scattering = Scattering(requests, shards)
        self._recipients = destination.only or self._scattering.recipients()
        return self._scattering.write_frames(self._recipients)

    def responses(self) -> list[Message]:
        """Wait for all shards, and return the response to each request. Raises the first shard's error."""
        with self._lock:
            if self._outcome is None:
                try:
                    self._outcome = self._receive()
                except PsError as error:
                    self._outcome = error
                self._calls = []
                self._scattering = None
        if isinstance(self._outcome, PsError):
            raise self._outcome
        return self._outcome

    def _receive(self) -> list[Message]:
        frames = collect_results(self._calls)
        if self._scattering is None:
            responses = frames[0].messages()
        else:
            responses = self._scattering.join_responses(self._recipients, frames)
        if len(responses) != self._request_count:
            raise CorruptMessageError(
                f"a shard sent {len(responses)} responses to {self._request_count} requests"
            )
        return responses


def _send(shard: LinkedShard, frame: Pieces) -> PendingCall[Frame]:
    """Send a frame. An error waits for result(), so that the round's other frames are sent and collected."""
    try:
        return shard.send_frame(frame if len(frame) == 1 else _detach(frame))
    except PsError as error:
        return _FailedCall(error)


def _detach(frame: Pieces) -> Pieces:
    """Return a frame that no later write to a request's arrays changes. Read-only arrays must never change."""
    return [
        piece.copy() if type(piece) is np.ndarray and piece.flags.writeable else piece
        for piece in frame
    ]
