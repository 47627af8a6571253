"""A pass over a source: the same records under other partition names, with the same skips."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from tests.worker.streams import UNTIMED, ListSource, assert_chunk_consistent
from trilith.ingest.sources.ordering.passes import SourcePass, skipped_ranges_in_pass
from trilith.worker.stream.reader import StreamReader
from trilith.worker.stream.transformations import drop_skipped_records

if TYPE_CHECKING:
    from trilith.ps.store.manifest import Skips


def test_each_pass_reads_the_same_records_under_its_own_partition_names() -> None:
    source = ListSource({"a": 7, "b": 5}, [3], frozenset({2}))
    again = SourcePass(source, 2)
    assert again.partitions() == ["a#2", "b#2"]
    for name in ("a", "b"):
        for begin in (0, 4):
            plain, twice = list(source.read(name, begin)), list(again.read(f"{name}#2", begin))
            assert len(plain) == len(twice)
            for first, other in zip(plain, twice, strict=True):
                assert_chunk_consistent(other)
                assert other.span == replace(first.span, partition=f"{name}#2")
                assert np.array_equal(other.offsets, first.offsets)
                assert other.columns is first.columns or other.columns.equals(first.columns)
                assert {r.partition for r in other.rejected} <= {f"{name}#2"}


def test_skipped_range_applies_to_every_pass() -> None:
    skips: Skips = {"a": ((2, 4),), "a#2": ((3, 6),)}
    assert skipped_ranges_in_pass(skips, 0) == skips
    found: dict[str, list[int]] = {}
    for number in (1, 2):
        source = SourcePass(ListSource({"a": 7, "b": 5}), number)
        stream = StreamReader(source, UNTIMED, columns=("value",), batch_size=4)
        batches = stream.read(source.partitions(), ())
        for batch in drop_skipped_records(batches, skipped_ranges_in_pass(skips, number)):
            for place in batch.places.tolist():
                name, offset = batch.partition_and_offset_at(place)
                found.setdefault(name, []).append(offset)
    assert found == {
        "a#1": [0, 1, 4, 5, 6], "b#1": [0, 1, 2, 3, 4],
        "a#2": [0, 1, 6], "b#2": [0, 1, 2, 3, 4],
    }  # fmt: skip
