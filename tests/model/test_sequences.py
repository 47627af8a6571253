"""Sequences and weighted lists are extracted and pooled as their plain references say."""

from copy import deepcopy

import numpy as np
import pyarrow as pa
import pytest

from tests.seeds import seed_of
from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.batch import Batch, Inputs
from trilith.model.columns.missing import MissingStrings
from trilith.model.errors import FeatureError
from trilith.model.features import Categorical, FeatureSpec, IdSequence, MultiValued
from trilith.model.features.flatten import Flattener
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY
from trilith.model.models.embedding import Embedding

ITEM = Categorical("item", "item", 1)
WEIGHTED = FeatureSpec((MultiValued("a", "a", 1, "|", weights="w"),), MissingStrings(("0",)))
ENCODINGS = {
    "lists": lambda row: row,
    "lists of strings": lambda row: [None if x is None else str(x) for x in row],
    "separated": lambda row: "|".join("" if x is None else str(x) for x in row),
    "literals": str,
}


def extract(spec, **columns):
    records = pa.record_batch(columns)
    times = np.zeros(records.num_rows, np.int64)
    found = spec.extract(records, times)
    return Batch(found.size, found.columns, found.dense, times), found.rejections


def split(column, values=None):
    if values is None:
        ids = (column.fids & np.uint64(IDENTITY_MASK)).astype(object)
        values = np.where(ids == MISSING_IDENTITY, None, ids)
    return [part.tolist() for part in np.split(values, column.offsets[1:-1])]


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("oldest_first", [False, True])
@pytest.mark.parametrize("padding", [None, 0, -1])
def test_parallel_lists_stay_aligned(encoding, oldest_first, padding) -> None:
    rng = np.random.default_rng(seed_of())
    choices = [None, padding, 1, 2, 3], [None, 0, 1], [0.0, -1.5, 2.0]
    rows = [[[*map(rng.choice, choices)] for _ in range(n % 8)] for n in range(60)]
    rows = [[(a, b, float(w)) for a, b, w in row] for row in rows]
    keys = {"of": "item", "last": 4, "oldest_first": oldest_first, "padding": padding}
    spec = FeatureSpec(
        (
            IdSequence("b", "b", 3, "|", aligned_with="a", keeps_gaps=True),
            IdSequence("a", "a", 2, "|", weights="w", keeps_gaps=True, **keys),
            *(IdSequence(f"pooled{n}", "a", 4, "|", **keys) for n in range(4)),  # a group
            ITEM,
        )
    )
    columns = {
        name: [ENCODINGS[encoding]([entry[at] for entry in row]) for row in rows]
        for at, name in enumerate("abw")
    }
    batch, rejections = extract(spec, item=[1] * 60, **columns)
    rows = [[] if [entry[0] for entry in row] == [None] else row for row in rows]
    rows = [[entry for entry in row if padding is None or entry[0] != padding] for row in rows]
    rows = [(row[::-1] if oldest_first else row)[:4] for row in rows]
    a, b, pooled = (batch.columns[name] for name in ("a", "b", "pooled3"))
    lists = zip(split(a), split(b), split(a, a.weights), strict=True)
    assert not rejections
    assert [[*zip(*row, strict=True)] for row in lists] == rows
    assert split(pooled) == [[entry[0] for entry in row if entry[0] is not None] for row in rows]
    assert [{*(c.fids >> np.uint64(48)).tolist()} for c in (a, b, pooled)] == [{1}, {3}, {1}]


@pytest.mark.parametrize("bad", ["1", "1|2|3", "", None, "1|", "1|nan", "1|-inf", "1|x", "1|1e13"])
def test_invalid_weights_reject_only_their_row(bad) -> None:
    batch, rejections = extract(WEIGHTED, a=["1|2", "1|2", "0|3", ""], w=["0|1", bad, "|5", None])
    assert {row: found.column for row, found in rejections.items()} == {1: "w"}
    column = batch.columns["a"].take(np.array([0, 2, 3]))
    assert split(column, column.weights) == [[0, 1], [5], []]


def test_an_aligned_list_is_equally_long_or_absent() -> None:
    follower = IdSequence("b", "b", 2, aligned_with="a", keeps_gaps=True)
    spec = FeatureSpec((IdSequence("a", "a", 1), follower))
    batch, rejections = extract(spec, a=[[1, 2]] * 3, b=[[7], None, [7, 8]])
    assert [*rejections] == [0]
    assert split(batch.columns["b"])[1:] == [[None, None], [7, 8]]


def test_a_shared_list_counts_toward_the_limit_before_it_is_repeated() -> None:
    own, shared = pa.record_batch({"a": [1] * 50}), pa.record_batch({"w": [[1.0] * 50]})
    with pytest.raises(FeatureError, match=r"the limit is 1,000, .* raise serve\.max_ids"):
        WEIGHTED.extract(own, np.zeros(50, np.int64), shared, max_ids=1_000)


def test_weights_follow_their_ids_through_batch_operations() -> None:
    lists = [[1, 2], [], [3], [4, 5, 6]]
    batch = extract(WEIGHTED, a=lists, w=lists)[0].slice(slice(1, 4), ())
    batch = select_rows(deepcopy(batch), np.array([2, 0, 1]))
    column = concat_batches([batch, batch]).packed_columns().compact()["a"]
    assert split(column) == split(column, column.weights) == [[4, 5, 6], [], [3]] * 2


@pytest.mark.parametrize("pooling", ["sum", "mean", "sqrtn"])
def test_weighted_pooling_and_its_gradient_match_a_matrix_product(pooling) -> None:
    rng = np.random.default_rng(seed_of())
    ids, ones = [[1, 2, 1], [], [3, 4], [2]], [[1] * 3, [], [1] * 2, [1]]
    weights = {"w": [[0.5, -2, 3], [], [0, 0], [7]], None: ones, "a": ids}
    lists = (MultiValued(str(name), "a", 1, pooling=pooling, weights=name) for name in weights)
    spec = FeatureSpec((*lists, ITEM))
    batch, _ = extract(spec, item=[1] * 4, a=ids, w=weights["w"])
    shares = np.zeros((4, 4, 4))  # by example, field and ID
    shares[:, 3, 0] = 1
    for field, own in enumerate(weights.values()):
        for at, row in enumerate(map(np.array, own)):
            norm = {"sum": 1, "mean": abs(row).sum(), "sqrtn": np.linalg.norm(row)}[pooling]
            np.add.at(shares[at, field], np.array(ids[at], int) - 1, row / (norm or 1))
    rows, dlinear, dx = (rng.standard_normal(s, np.float32) for s in ((4, 3), 4, (4, 8)))
    inputs = Inputs(batch, LookupBuilder(spec.tables).build(batch), {"embedding": rows}, {})
    layer, linear, x = Embedding(spec.layout, 2, lead=True), 0 * dlinear, 0 * dx
    layer.forward(inputs, linear, x)
    np.testing.assert_allclose(x, (shares @ rows[:, 1:]).reshape(4, 8), atol=1e-4)
    np.testing.assert_allclose(linear, shares.sum(1) @ rows[:, 0], atol=1e-4)
    expected = np.c_[dlinear @ shares.sum(1), shares.reshape(16, 4).T @ dx.reshape(16, 2)]
    np.testing.assert_allclose(
        layer.backward(inputs, dlinear, dx)["embedding"], expected, atol=1e-4
    )
    flat, by_example = Flattener(spec.layout.fields).flatten(batch), np.zeros((16, 4))
    owners = np.arange(16).repeat(np.diff(flat.field_offsets))
    np.add.at(by_example, (owners, flat.fids.astype(np.uint8) - 1), flat.values)
    np.testing.assert_allclose(by_example, shares.reshape(16, 4), atol=1e-6)
