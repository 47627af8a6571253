"""Rows that turn out to be unusable become rejected records in their place."""

from __future__ import annotations

import json

from tests.worker.streams import ListSource, assert_chunk_consistent
from trilith.ingest.stream.events import reject_rows


def test_rejected_rows_keep_their_text() -> None:
    (chunk,) = ListSource({"p": 6}, [6], frozenset({2})).read("p", 0)
    found = reject_rows(chunk, {3: "late", 0: "early"})
    assert_chunk_consistent(found)
    assert [(r.offset, r.reason) for r in found.rejected] == [(0, "early"), (2, "bad"), (4, "late")]
    assert json.loads(found.rejected[2].record) == {"value": 4}
    assert found.columns["value"].to_pylist() == [1, 3, 5]


def test_rejecting_no_rows_returns_the_same_chunk() -> None:
    (chunk,) = ListSource({"p": 3}).read("p", 0)
    assert reject_rows(chunk, {}) is chunk
