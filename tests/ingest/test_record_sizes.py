"""A record's size depends on its values, and not on their encoding or on slicing."""

from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from trilith.engine.original_ids import OriginalIds
from trilith.ingest.record_sizes import (
    CHUNK_BYTES,
    copy_decoded,
    may_exceed,
    record_sizes,
    size_bounds,
)
from trilith.model.features import Categorical, FeatureSpec

TEXTS = ["", "abc", None, "x" * 400, "x" * 400, "é"]
LISTS = [[], TEXTS, None, ["ab"], TEXTS[3:], [None]]
CODES = pa.dictionary(pa.int8(), pa.string())
COLUMNS = [
    *(pa.array(TEXTS, kind) for kind in (pa.string(), pa.large_string(), pa.string_view(), CODES)),
    pc.run_end_encode(pa.array(TEXTS)),
    pa.array(LISTS),
    pa.array(LISTS, pa.large_list(CODES)),
    pa.array(LISTS, pa.list_view(pa.string())),
    pa.array([[True] * 99 * row for row in range(6)]),
    pa.array([[text, text] for text in TEXTS], pa.list_(pa.string(), 2)),
    pa.array([{"text": text, "list": items} for text, items in zip(TEXTS, LISTS, strict=True)]),
]


def size_of(value):
    if isinstance(value, str):
        return len(value.encode())
    if isinstance(value, dict):
        return sum(map(size_of, value.values()))
    return sum(4 + size_of(element) for element in value) if isinstance(value, list) else 0


@pytest.mark.parametrize("column", COLUMNS, ids=lambda column: str(column.type))
@pytest.mark.parametrize("begin", [0, 1, 4])
def test_sizes_and_copies_match_the_values(column, begin):
    rows = pa.record_batch({"value": column, "number": range(6)}).slice(begin, 5)
    values = rows["value"].to_pylist()
    expected = [*map(size_of, values)]
    assert record_sizes(rows).tolist() == expected
    assert may_exceed(rows, sum(expected) - 1)

    is_kept = np.arange(len(values)) % 3 != 1
    kept = [value for row, value in enumerate(values) if is_kept[row]]
    assert copy_decoded(rows, is_kept)["value"].to_pylist() == kept


def test_a_map_counts_its_keys_and_values():
    maps = pa.array([[("a", 1)], [("bc", 2), ("d", 3)]], pa.map_(pa.string(), pa.int64()))
    assert record_sizes(pa.record_batch({"map": maps}).slice(1)).tolist() == [2 * (4 + 8) + 3]


def test_ranges_respect_both_limits_but_have_at_least_one_record():
    sizes = np.array([4, 6, 1, 11, 0, 0, 0, 0])
    assert size_bounds(sizes, 10, 3) == [(0, 2), (2, 3), (3, 4), (4, 7), (7, 8)]


def test_a_model_buffers_the_records_of_its_original_ids_only_up_to_a_size():
    ids = OriginalIds(FeatureSpec((Categorical("user", "user", 1),)), Mock())
    records = pa.record_batch({"user": ["a", "a"]})
    buffered = []
    for _ in range(4):
        ids.add(records, CHUNK_BYTES / 2)
        buffered.append(len(ids._buffered))
    assert buffered == [1, 0, 1, 0]
