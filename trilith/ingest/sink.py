"""The interface for writing records to a stream of the embedded log or to a broker topic."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import pyarrow as pa


class EventSink(Protocol):
    """A writer that appends one producer's records to a stream, durably and in order. Not thread-safe.

    The producer numbers its appends from 1. After a crash it reads `last_sequence` and resends the later
    appends, so every record is in the stream exactly once.
    """

    def append(self, records: pa.RecordBatch, sequence: int) -> int | None:
        """Append records, and return once they are durable. Raises ingest.errors.SinkError.

        sequence: At least 1, and increasing. An append whose sequence is not above `last_sequence` is a
            duplicate and has no effect. A failed append may be partial, so repeat it with the same records.
        A sink that skips the records that its stream can never hold returns their number.
        """
        ...

    @property
    def last_sequence(self) -> int:
        """The sequence number of this producer's latest durable append, or 0 if there is none."""
        ...
