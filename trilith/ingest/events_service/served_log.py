"""A source that reads an event log stream over gRPC from an events service, instead of from local files.

A stream has one or more logs, each with a unique `identity`. A partition is one log from its offset `first` on, and
the partition's name encodes both. Offset n of the partition is therefore offset `first + n` of the log.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Any, Literal

import grpc

from trilith.base.rpc.statuses import NO_RESPONSE
from trilith.ingest import events_pb2 as pb
from trilith.ingest import events_pb2_grpc as pb_grpc
from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import SinkError, SourceError
from trilith.ingest.events_service.connection import failure_reason
from trilith.ingest.events_service.log_feed import LogFeed
from trilith.ingest.events_service.served_board import ServedLogBoard
from trilith.ingest.sources.log_names import EventLogSource, parse_log_partition
from trilith.ingest.stream.events import EventChunk, chunks_for_lost_range, idle_marker_chunk

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from trilith.ingest.events_service.connection import EventsAddress
    from trilith.ingest.events_service.log_feed import ReceivedRecords

logger = logging.getLogger(__name__)

# How long a live read waits for a log's records before it lets the caller go on to other partitions.
_TIMEOUT_S = 1.0
# _CALL_TIMEOUT_S limits a single RPC. _AWAY_S is how long to wait for an unreachable service before raising an error.
_CALL_TIMEOUT_S = 5.0
_AWAY_S = 60.0


class ServedLogSource(EventLogSource):
    """A source that reads a stream from an events service, live or up to its current end. Thread-safe.

    Partition names and offsets match those of a LogSource over the same stream. While the service is
    unreachable, a live source is idle, and it resumes when the service returns.
    """

    def __init__(
        self,
        address: EventsAddress,
        stream: str,
        columns: Sequence[str] | None = None,
        *,
        follow: bool = True,
        begin: Literal["beginning", "end"] = "beginning",
        skip_lost: bool = False,
        away_s: float = _AWAY_S,
        folder: Path | None = None,
    ) -> None:
        """Connect to the events service. See LogSource for `columns`, `follow`, `begin` and `skip_lost`.

        away_s: How long this and later calls wait for an unreachable service. They raise SourceError after
            that time, or if the service rejects the request.
        folder: The stream's path on the service's machine, if the reading job owns that service.
        """
        self._address = address
        self._stream = stream
        self._columns = tuple(columns or ())
        super().__init__(follow=follow)
        self._begin = begin
        self._skip_lost = skip_lost
        self._away_s = away_s
        self._folder = folder

        self._stub: Any = pb_grpc.EventsStub(address.open_channel())
        self._is_reported = False  # whether the current failure to list the logs was logged
        # Guards `_feeds`, the open streaming reads, and is notified whenever one of them receives data.
        self._changed = threading.Condition()
        self._feeds: set[LogFeed] = set()
        self._discover_logs(away_s)

    def partitions(self) -> Sequence[str]:
        """Return one partition per log of the stream, or the known partitions if the service is down."""
        if self.is_live:
            try:
                self._discover_logs(away_s=0.0)
            except SourceError as error:
                if not self._is_reported:
                    logger.warning("%s", error)
                self._is_reported = True
            else:
                self._is_reported = False
        return super().partitions()

    def count_records(self, partition: str) -> int:
        identity, first = self._locate_partition(partition, 0)
        ends = {log.identity: log.next for log in self._describe_stream(self._away_s).logs}
        return max(0, ends.get(identity, 0) - first)

    def retain_from(self, consumer: str, positions: Mapping[str, int]) -> None:
        offsets = {}
        for partition, offset in positions.items():
            identity, first = self._locate_partition(partition, offset)
            offsets[identity] = first + offset

        request = pb.KeepRequest(stream=self._stream, consumer=consumer, offsets=offsets)
        try:
            self._stub.Keep(request, timeout=_CALL_TIMEOUT_S, metadata=self._address.metadata)
        except grpc.RpcError as error:
            raise SinkError(
                f"could not tell the events service at {self._address.target} which records of "
                f"{self._stream} are still needed: {failure_reason(error)}"
            ) from error

    def removal_boards(self) -> Sequence[ServedLogBoard]:
        if self._folder is None:
            return []
        return [ServedLogBoard(self._stub, self._address, self._folder)]

    def known_columns(self) -> list[str]:
        """Return the columns of recent records, if there are any. Raises SourceError."""
        return list(self._describe_stream(self._away_s, skip_columns=False).columns)

    def wait(self, timeout_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: any(feed.is_readable for feed in self._feeds), timeout_s)

    def unreadable_reason(self) -> str | None:
        with self._changed:
            return self._outage_message() if any(feed.is_away for feed in self._feeds) else None

    def _read_chunks(self, partition: str, begin: int, *, follow: bool) -> Iterator[EventChunk]:
        identity, first = self._locate_partition(partition, begin)
        request = pb.ReadRequest(
            stream=self._stream,
            identity=identity,
            offset=first + begin,
            columns=self._columns,
            skip_lost=self._skip_lost,
        )
        feed = LogFeed(self._call_read_rpc, request, self._changed)
        with self._changed:
            self._feeds.add(feed)

        try:
            while True:
                timeout_s = _TIMEOUT_S if follow else self._away_s
                received = feed.take(timeout_s, awaits_service=not follow)
                for chunk in self._merge_into_chunks(partition, begin, received):
                    begin = chunk.span.end
                    yield chunk
                if received:
                    continue

                # There are no records now. The feed has failed, is at the end of the log, or has timed out.
                if feed.failure is not None:
                    is_deleted = self._is_deleted(identity, first + begin)
                    raise SourceError(partition, begin, feed.failure, is_deleted=is_deleted)
                if follow:
                    yield idle_marker_chunk(partition, begin, is_silent=not feed.has_responded)
                elif feed.is_at_end:
                    return
                else:
                    raise SourceError(partition, begin, self._outage_message())
        finally:
            with self._changed:
                self._feeds.discard(feed)
            feed.close()

    def _is_deleted(self, identity: str, offset: int) -> bool:
        """Return whether retention has deleted the record at a log's offset, or False if the service cannot tell."""
        try:
            logs = self._describe_stream(self._away_s).logs
        except SourceError:
            return False
        return any(log.identity == identity and offset < log.first for log in logs)

    def _merge_into_chunks(
        self, partition: str, begin: int, received: Sequence[ReceivedRecords]
    ) -> Iterator[EventChunk]:
        """Yield the received records as chunks that start at offset `begin`. Only lost records split a chunk."""
        batches = []
        for entry in received:
            if entry.records is not None:
                batches.append(entry.records)
                continue
            if batches:
                yield EventChunk.from_rows(partition, begin, concat_batches(batches))
                begin += sum(records.num_rows for records in batches)
                batches = []
            yield from chunks_for_lost_range(partition, begin, begin + entry.lost, self._columns)
            begin += entry.lost
        if batches:
            yield EventChunk.from_rows(partition, begin, concat_batches(batches))

    def _call_read_rpc(self, request: pb.ReadRequest, timeout: float) -> Any:
        return self._stub.Read(request, timeout=timeout, metadata=self._address.metadata)

    def _locate_partition(self, partition: str, begin: int) -> tuple[str, int]:
        """Return the ID of the event log behind a partition, and where in that log the partition starts."""
        location = parse_log_partition(partition)
        if location is not None:
            identity, _ = location
            if identity not in self._names:
                self._discover_logs(self._away_s)
            if identity in self._names:
                return location

        raise SourceError(
            partition,
            begin,
            f"the events service at {self._address.target} no longer has this log; its unread "
            "records are lost",
        )

    def _discover_logs(self, away_s: float) -> None:
        for log in self._describe_stream(away_s).logs:
            first = log.first if self._begin == "beginning" else log.next
            self._add_partition(log.name, log.identity, first)
        # begin="end" applies only to the first discovery. A log that appears later is new, so read all of it.
        self._begin = "beginning"

    def _describe_stream(self, away_s: float, *, skip_columns: bool = True) -> pb.DescribeResponse:
        try:
            response: pb.DescribeResponse = self._stub.Describe(
                pb.DescribeRequest(stream=self._stream, skip_columns=skip_columns),
                timeout=max(away_s, _CALL_TIMEOUT_S),
                wait_for_ready=away_s > 0,
                metadata=self._address.metadata,
            )
        except grpc.RpcError as error:
            call: Any = error
            reason = self._outage_message() if call.code() in NO_RESPONSE else call.details()
            raise SourceError(self._stream, 0, reason) from error
        return response

    def _outage_message(self) -> str:
        return f"the events service at {self._address.target} does not respond; check that it is running"
