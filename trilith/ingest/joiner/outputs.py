"""The partitions that a joiner writes its examples to, so that several workers can train on them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor, wait
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import filter_rows
from trilith.ingest.joiner.keys import hash_column
from trilith.ingest.joiner.spec import REQUEST

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64
    from trilith.ingest.sink import EventSink

# An append mostly waits for a disk or a broker.
_THREADS = 16


def choose_output_partitions(examples: pa.RecordBatch, partitions: int, column: str) -> I64:
    """Choose each example's output partition by hashing `column`, or the request ID if `column` is empty.

    The hash must never change between releases, because a restart repeats the last append with the same
    split.
    """
    hashes, has_value = hash_column(examples, column)
    if not has_value.all():
        hashes = np.where(has_value[:, None], hashes, hash_column(examples, REQUEST)[0])
    # The other half of the hash assigns requests to joiners.
    return (hashes[:, 0] % np.uint64(partitions)).astype(np.int64)


class OutputWriter:
    """A writer that distributes examples over several sinks, exactly once. Not thread-safe."""

    def __init__(self, sinks: Sequence[EventSink]) -> None:
        self._sinks = sinks
        # The number of examples that the sinks rejected. A sink's append() returns its count, or None for none.
        self.rejected = 0
        self._threads = ThreadPoolExecutor(_THREADS, "join-append")

    def __len__(self) -> int:
        return len(self._sinks)

    @property
    def last_sequence(self) -> int:
        """The highest batch sequence number that any output partition has stored."""
        return max(sink.last_sequence for sink in self._sinks)

    def append(self, examples: pa.RecordBatch, sequence: int, partitions: int, column: str) -> None:
        """Distribute examples over the first `partitions` sinks, and wait until all are durable.

        After a SinkError or a crash, repeat the call with the same arguments. Sinks that already stored their
        share recognize the sequence number and ignore the repeat.
        """
        if partitions == 1:
            self.rejected += self._sinks[0].append(examples, sequence) or 0
            return
        chosen = choose_output_partitions(examples, partitions, column)
        appends = [
            self._threads.submit(
                self._sinks[n].append, filter_rows(examples, chosen == n), sequence
            )
            for n in np.unique(chosen).tolist()
        ]
        wait(appends)
        self.rejected += sum(append.result() or 0 for append in appends)

    def close(self) -> None:
        """Stop the threads. The sinks stay open."""
        self._threads.shutdown()
