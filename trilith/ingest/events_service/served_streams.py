"""The read side of the events service, which serves a folder's streams to other machines."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any

from trilith.ingest import events_pb2 as pb
from trilith.ingest.arrow import serialize, split_batch
from trilith.ingest.errors import RecordsError, StreamNameError
from trilith.ingest.events_service.served_board import BoardHost
from trilith.ingest.log.records import MOST_COLUMNS
from trilith.ingest.log.retention import commit_offset
from trilith.ingest.log.streams import is_stream_name
from trilith.ingest.sources.log_names import partition_name
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

# How often an idle read checks whether its client has gone.
_POLL_S = 0.25
# The maximum size of a message, unless it holds a single record.
_MOST_BYTES = 4 << 20


class ServedStreams:
    """A reader that serves the records in a folder of streams to gRPC clients. Thread-safe."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._boards = BoardHost(folder)

    def describe(self, request: pb.DescribeRequest) -> pb.DescribeResponse:
        """Describe a stream's logs, creating the stream if it is new.

        Raises StreamNameError, SourceError, CorruptSegmentError or OSError.
        """
        source = self._open_source(request.stream)
        return pb.DescribeResponse(
            logs=[
                pb.Log(
                    name=log.folder.name,
                    identity=log.identity,
                    first=log.first_offset,
                    next=log.durable_end().end,
                )
                for log in source.logs()
            ],
            columns=() if request.skip_columns else source.known_columns(),
        )

    def read(
        self, request: pb.ReadRequest, is_over: Callable[[], bool]
    ) -> Iterator[pb.ReadResponse]:
        """Yield a log's records from an offset as they arrive, until is_over() returns True.

        Raises StreamNameError or RecordsError, and SourceError if the next record cannot be read.
        """
        columns = [*dict.fromkeys(request.columns)]
        if len(columns) > MOST_COLUMNS:
            raise RecordsError(
                f"too many columns ({len(columns):,}); request at most {MOST_COLUMNS:,}"
            )

        source = self._open_source(request.stream, columns, skip_lost=request.skip_lost)
        partition = partition_name(request.stream, request.identity, 0)
        # This is a generator, although the Source protocol does not promise that.
        chunks: Any = source.read(partition, request.offset)
        is_end_reported = False
        with closing(chunks):
            for chunk in chunks:
                if chunk.skipped:
                    yield pb.ReadResponse(offset=chunk.span.begin, lost=chunk.skipped)
                elif not chunk.is_idle_marker:
                    offset = chunk.span.begin
                    for part in split_batch(chunk.columns, _MOST_BYTES):
                        yield pb.ReadResponse(offset=offset, arrow=serialize(part))
                        offset += part.num_rows
                elif not is_end_reported:
                    # An empty response tells the client that it has reached the end of the log.
                    yield pb.ReadResponse(offset=chunk.span.end)
                else:
                    source.wait(_POLL_S)
                is_end_reported = chunk.is_idle_marker
                if is_over():
                    return

    def retain_from(self, request: pb.KeepRequest) -> None:
        """Save a consumer's offsets, so that retention keeps the records that it has not read yet."""
        for log in self._open_source(request.stream).logs():
            if log.identity in request.offsets:
                commit_offset(log.folder, request.consumer, request.offsets[log.identity])

    def exchange_removals(self, request: pb.ExchangeRemovalsRequest) -> pb.ExchangeRemovalsResponse:
        """Post a notice for the readers of a stream, and return all notices. See BoardHost.exchange()."""
        if not is_stream_name(request.stream):
            raise StreamNameError(request.stream)
        return self._boards.exchange(request)

    def _open_source(
        self, stream: str, columns: Sequence[str] = (), *, skip_lost: bool = False
    ) -> LogSource:
        if not is_stream_name(stream):
            raise StreamNameError(stream)
        return LogSource(self._folder / stream, list(columns) or None, skip_lost=skip_lost)
