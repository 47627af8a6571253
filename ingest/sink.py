"""Where records go that a part of the loop makes: a stream of the embedded log, or a topic of a broker."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    import pyarrow as pa


class EventSink(Protocol):
    """Appends records to one stream, durably and in order, on behalf of one producer.

    A producer numbers its appends: 1, 2, 3 and so on. After a crash it asks for last_sequence and sends
    what comes after it, so every record is in the stream exactly once. One thread at a time.
    """

    def append(self, records: pa.RecordBatch, sequence: int) -> None:
        """Return once the records are durable; all of them are in the stream then, or none after an error.

        sequence: at least 1, higher than that of the append before. An append whose sequence is not above
        last_sequence changes nothing: it was taken before. Raises ingest.errors.SinkError.
        """
        ...

    @property
    def last_sequence(self) -> int:
        """The sequence of this producer's newest durable append, recovered from the stream; 0: none yet."""
        ...
