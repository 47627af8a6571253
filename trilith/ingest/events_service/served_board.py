"""Reach the board of an event log (ps.store.removals.board) through the events service that has the log's folder."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import grpc
import xxhash

from trilith.base.errors import StoreError, StoreUnavailableError
from trilith.ingest import events_pb2 as pb
from trilith.ingest.errors import RecordsError, SinkError
from trilith.ingest.events_service.connection import failure_reason
from trilith.ps.store.removals.board import LocalLogBoard
from trilith.ps.store.removals.links import LogLink
from trilith.ps.store.removals.notice import Notice

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.ingest.events_service.connection import EventsAddress

_CALL_TIMEOUT_S = 10.0


class ServedLogBoard:
    """The client's side. `folder` is the stream's path on the service's machine."""

    def __init__(self, stub: Any, address: EventsAddress, folder: Path) -> None:
        self.link = LogLink(folder, host="", owns_all_streams=True)
        self._stub = stub
        self._address = address
        self._digest = ""
        self._notices: Sequence[Notice] = ()

    def notices(self) -> Sequence[Notice]:
        self._exchange(b"")
        return self._notices

    def post(self, notice: Notice) -> None:
        self._exchange(notice.for_event_log().encode())

    def _exchange(self, notice: bytes) -> None:
        request = pb.ExchangeRemovalsRequest(
            stream=self.link.folder.name, notice=notice, known_digest=self._digest
        )
        try:
            response = self._stub.ExchangeRemovals(
                request, timeout=_CALL_TIMEOUT_S, metadata=self._address.metadata
            )
        except grpc.RpcError as error:
            raise StoreUnavailableError(
                f"the events service at {self._address.target} failed: {failure_reason(error)}"
            ) from error

        if response.digest != self._digest:
            self._notices = tuple(Notice.decode(data, "a notice") for data in response.notices)
            self._digest = response.digest


class BoardHost:
    """The service's side, for the streams in a folder. Thread-safe."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        # A job reads one stream, so only the board of the latest request is kept, with its notices and their response.
        self._board: LocalLogBoard | None = None
        self._notices: Sequence[Notice] | None = None
        self._response = pb.ExchangeRemovalsResponse()

    def exchange(self, request: pb.ExchangeRemovalsRequest) -> pb.ExchangeRemovalsResponse:
        """Post the request's notice, if it has one, and return the stream's. Raises RecordsError or SinkError."""
        try:
            notice = Notice.decode(request.notice, "the notice") if request.notice else None
        except StoreError as error:
            raise RecordsError(str(error)) from error

        link = LogLink(self._folder / request.stream, host="", owns_all_streams=True)
        with self._lock:
            if self._board is None or self._board.link != link:
                self._board = LocalLogBoard(link)
            try:
                if notice is not None:
                    self._board.post(notice)
                response = self._describe(self._board.notices())
            except StoreError as error:
                raise SinkError(str(error)) from error

        is_known = response.digest == request.known_digest
        return pb.ExchangeRemovalsResponse(digest=response.digest) if is_known else response

    def _describe(self, notices: Sequence[Notice]) -> pb.ExchangeRemovalsResponse:
        if notices != self._notices:
            encoded = [notice.encode() for notice in notices]
            digest = xxhash.xxh3_128_hexdigest(b"".join(encoded))
            self._response = pb.ExchangeRemovalsResponse(digest=digest, notices=encoded)
            self._notices = notices
        return self._response
