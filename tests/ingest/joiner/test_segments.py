"""What waits for its labels takes no more memory than it may, however long its texts are."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from trilith.ingest.joiner.segments import SEGMENT_BYTES, Segments


def test_segments_with_long_strings_are_evicted_by_size() -> None:
    row = pa.record_batch({"user": ["x" * SEGMENT_BYTES]})
    segments = Segments(load=lambda _: row)
    places = [segments.add(row) for _ in range(4)]
    segments.evict(0)
    assert segments.n_bytes == row.nbytes  # of the one that is being filled
    numbers = np.array([number for number, _ in places], np.int32)
    taken = segments.take(numbers, np.zeros(4, np.int32))
    assert taken.num_rows == 4
    segments.release(numbers)
    assert segments.n_bytes == row.nbytes
