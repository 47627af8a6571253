"""Packed columns and grouped extraction, against plain lists and one feature at a time."""

import copy

import numpy as np
import pyarrow as pa
import pytest

from tests.seeds import seed_of
from trilith.ingest.stream.hashing import salted_hash
from trilith.model.batch import Batch
from trilith.model.errors import FeatureError
from trilith.model.features import FeatureSpec, groups
from trilith.model.features.categorical import Categorical, MultiValued
from trilith.model.features.cross import Cross
from trilith.model.features.flatten import Flattener
from trilith.model.features.lookup import LookupBuilder
from trilith.model.features.numeric import Bucketised, Numeric
from trilith.model.fid_columns import FidColumn, PackedColumns
from trilith.worker.metrics.repeats import row_hashes


@pytest.fixture(params=range(20))
def rng(request):
    print("seed", seed := seed_of(request.param))
    return np.random.default_rng(seed)


def as_lists(columns):
    """Return each column's name, and the ID or the list of IDs of each example."""
    return [
        (name, column.fids.tolist())
        if column.offsets is None
        else (name, [ids.tolist() for ids in np.split(column.fids, column.offsets)[1:-1]])
        for name, column in columns.items()
    ]


def random_columns(rng, size, slots):
    columns = {}
    for at, slot in enumerate(slots):
        offsets = np.append(0, rng.integers(0, 5, size).cumsum()) if rng.random() < 0.5 else None
        fids = rng.integers(0, 99, size if offsets is None else offsets[-1]) + (slot << 48)
        columns[f"f{at}"] = FidColumn(fids.astype(np.uint64), offsets)
    return columns


def batch_of(columns, size):
    return Batch(size, columns, np.empty((size, 0), np.float32), np.zeros(size, np.int64))


def test_operations_on_packed_columns_equal_those_on_each_column(rng):
    size = 40
    plain = random_columns(rng, size, range(20))
    packed = PackedColumns.pack(plain, size)
    for step in rng.permutation(["slice", "take", "select", "replace", "copy", "compact"] * 2):
        if step == "slice":
            rows = slice(size // 4, size - size // 5)
            packed, plain = packed.slice(rows), {n: c.slice(rows) for n, c in plain.items()}
            size = rows.stop - rows.start
        elif step == "take":
            rows = rng.integers(0, max(size, 1), rng.integers(0, 2 * size + 1))
            packed, plain = packed.take(rows), {n: c.take(rows) for n, c in plain.items()}
            size = len(rows)
        elif step == "select":
            names = tuple(rng.permutation([*plain]).tolist()[1:])
            packed, plain = packed.select(names), {name: plain[name] for name in names}
        elif step == "replace":
            changed = {n: c for n, c in random_columns(rng, size, range(4)).items() if n in plain}
            packed, plain = batch_of(packed, size).columns_with(changed), plain | changed
        elif step == "copy":
            packed = copy.deepcopy(packed)  # as pickle does
        else:
            packed = packed.compact()
            assert packed.fids.tolist() == [fid for c in plain.values() for fid in c.fids.tolist()]
        assert as_lists(packed) == as_lists(plain), step


def test_a_column_of_another_size_is_rejected_before_a_kernel_reads_it():
    with pytest.raises(ValueError, match="'short' does not have the IDs of 3 examples"):
        PackedColumns.pack({"short": FidColumn(np.zeros(2, np.uint64))}, 3)


def test_row_hashes_are_weighted_sums_of_ids(rng):
    columns = PackedColumns.pack(random_columns(rng, 9, range(6)), 9).slice(slice(2, 9))
    factors = salted_hash(np.arange(1, 7, dtype=np.uint64), 0) | np.uint64(1)
    expected = np.zeros(7, np.uint64)
    for (_, cells), factor in zip(as_lists(columns), factors, strict=True):
        if isinstance(cells[0], list):
            cells = [salted_hash(np.array(ids, np.uint64), 0).sum() for ids in cells]
        expected += np.array(cells, np.uint64) * factor
    assert row_hashes(batch_of(columns, 7), is_timed=False).tolist() == expected.tolist()


@pytest.mark.parametrize("slots", [range(9), [9, 9, 9, 2, 2, 2, 32_767], [1, 2, 3, 4, 5, 1]])
def test_a_large_lookup_has_each_id_once_in_any_order_of_slots(slots):
    columns = random_columns(np.random.default_rng(1), 900, slots)
    lookup = LookupBuilder({"t": [*columns]}).build(batch_of(columns, 900))["t"]
    fids = [fid for column in columns.values() for fid in column.fids.tolist()]
    inverse = lookup.inverse_index([*columns])
    assert lookup.fids.tolist() == [*dict.fromkeys(fids)]
    assert lookup.fids[inverse].tolist() == fids
    assert lookup.counts.tolist() == np.bincount(inverse).tolist()


VALUES = {
    pa.int64(): [0, 7, -3, 2**62, None],
    pa.float32(): [0.5, 12.0, -4.0, float("nan"), float("inf"), None],
    pa.string(): ["a", "12", "1.5", "", "null", "a| b", "\u3000c|d", "['x', 'y']", "['x", None],
    pa.list_(pa.int64()): [[], [1], [2, None, 2**60], [*range(50)], None],
    pa.large_list(pa.string()): [[], ["a", ""], ["b|c", None], ["z"] * 50, None],
}
KINDS = [
    Categorical,
    MultiValued,
    lambda *given: MultiValued(*given, separator="|"),
    lambda *given: MultiValued(*given, attribute_of="owner", max_values=3),
    lambda *given: MultiValued(*given, attribute_of="owner", max_values=3, truncate=True),
    lambda *given: Bucketised(*given, buckets="log2"),
    lambda name, column, _: Numeric(name, column, normalised=True),
    lambda name, column, _: Numeric(name, column, "log1p", scale=2.0, missing=1.0),
]


def random_column(rng, kind, size):
    """Return a sliced column with only two of its type's values, so that some columns are valid."""
    chosen = rng.choice(rng.integers(0, len(VALUES[kind]), 2), size + 1)
    return pa.array([VALUES[kind][at] for at in chosen], kind)[1:]


@pytest.mark.parametrize("has_context", [False, True])
def test_grouped_features_equal_those_extracted_one_at_a_time(rng, monkeypatch, has_context):
    size = int(rng.integers(1, 9))
    features = [Categorical("owner", "owner", 1), MultiValued("list", "owner", 2)]
    features += [Cross("cross", ("owner", "list"), 3)]
    columns, context = {"owner": pa.array(range(size))}, {}
    pairs = [(make, kind) for make in KINDS for kind in VALUES]
    for slot, at in enumerate(rng.choice(rng.permutation(len(pairs))[:8], 120).tolist(), 4):
        (make, kind), name = pairs[at], f"f{slot}"
        features.append(make(name, name, slot))
        side, rows = (context, 1) if has_context and slot % 2 else (columns, size)
        side[name] = random_column(rng, kind, rows)
    shared = pa.record_batch(context) if has_context else None
    given = pa.record_batch(columns), np.zeros(size, np.int64), shared
    monkeypatch.setattr(groups, "_MOST_ROWS", 50)
    grouped = FeatureSpec(features).extract(*given)
    monkeypatch.setattr(groups, "_LEAST_COLUMNS", 1_000)
    expected = FeatureSpec(features).extract(*given)
    assert as_lists(grouped.columns) == as_lists(expected.columns)
    np.testing.assert_array_equal(grouped.dense, expected.dense)
    assert grouped.rejections == expected.rejections


def test_alike_lists_take_one_call_and_count_against_the_limit_for_every_row(monkeypatch):
    spec = FeatureSpec([MultiValued(f"f{at}", f"f{at}", at) for at in range(100)])
    context = pa.record_batch({name: [[1, 2, 3]] for name in spec.columns})
    given = pa.record_batch({"other": range(5)}), np.zeros(5, np.int64), context
    calls, extract = [], MultiValued.extract
    monkeypatch.setattr(MultiValued, "extract", lambda *args: calls.append(1) or extract(*args))
    assert spec.extract(*given, max_ids=1_500).columns["f99"].lengths.tolist() == [3] * 5
    assert len(calls) == 1
    with pytest.raises(FeatureError, match="the limit is 1,499"):
        spec.extract(*given, max_ids=1_499)


@pytest.mark.parametrize("singles", [0, 1, 5])
@pytest.mark.parametrize("lists", [1, 2, 5])
def test_kernels_read_any_mix_of_grouped_and_other_features(singles, lists):
    features = [Categorical(f"s{at}", "single", 0) for at in range(singles)]
    features += [MultiValued(f"l{at}", "list", 0) for at in range(lists)]
    records = pa.record_batch({"single": [1, 2, 3], "list": [[4, 5], [], [6]]})
    spec = FeatureSpec(features)
    batch = batch_of(spec.extract(records, np.zeros(3, np.int64)).columns, 3)
    assert all(array.flags.c_contiguous for array in batch.packed_columns().arrays)
    expected = [[row["single"]] * singles + row["list"] * lists for row in records.to_pylist()]
    flat = Flattener(spec.layout.fields).flatten(batch)
    assert [ids.tolist() for ids in np.split(flat.fids, flat.offsets[1:-1])] == expected
