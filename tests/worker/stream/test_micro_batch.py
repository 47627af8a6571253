"""A micro-batch in parts."""

from __future__ import annotations

from tests.worker.streams import assert_batch_consistent, read, timed_source
from trilith.worker.stream.transformations import drop_skipped_records


def test_both_halves_of_a_split_batch_account_for_all_records() -> None:
    source = timed_source({"a": range(9), "b": range(3, 9)}, bad=frozenset({1, 5}))
    [batch] = drop_skipped_records(read(source, 99), {"a": ((2, 4), (7, 8)), "b": ((0, 2),)})
    assert batch.skipped == 5
    for place in range(batch.begin, batch.end + 1):
        before, after = batch.split_at(place)
        assert_batch_consistent(before)
        assert_batch_consistent(after)
        assert before.skipped + after.skipped == 5
