"""The selection of feature pairs and bucket boundaries from a sample."""

import numpy as np
import pyarrow as pa
import pytest

from trilith.tools.init.pairs import MOST_PAIRS, _renumber, select_feature_crosses

ROWS = 3_000


@pytest.fixture
def rng():
    return np.random.default_rng(1)


def noise(rng, count):
    return {f"n{at}": rng.integers((2, 5, 30, 400)[at % 4], size=ROWS) for at in range(count)}


def selected(columns, labels):
    entries = [
        {"name": name, "kind": "numeric" if column.dtype.kind == "f" else "categorical"}
        for name, column in columns.items()
    ]
    return select_feature_crosses(
        entries, lambda name: pa.array(columns[name]), np.asarray(labels, float)
    )


def test_few_columns_or_rows_skip_feature_interaction_selection(rng):
    assert selected(noise(rng, 8), np.ones(ROWS)) == "auto"
    assert selected({"x": rng.random(5)}, np.ones(5)) == "auto"


def test_an_xor_is_found_among_60_columns_of_a_table_that_is_sorted_by_label(rng):
    labels, first = np.arange(ROWS) > ROWS / 2, rng.random(ROWS) < 0.5
    second = first ^ labels ^ (rng.random(ROWS) < 0.3)
    found = selected(noise(rng, 60) | {"a": first, "b": second}, labels)["of"]
    assert {*found[0]} == {"a", "b"}
    assert len({*map(frozenset, found)}) == len(found) == MOST_PAIRS


def test_sparse_feature_interaction_is_found(rng):
    user, item = rng.integers(100, size=(2, ROWS))
    labels = rng.integers(2, size=(100, 100))[user, item]
    found = selected(noise(rng, 20) | {"user": user, "item": item}, labels)["of"]
    assert {*found[0]} == {"user", "item"}


def test_copies_of_a_strong_interaction_do_not_displace_a_weak_one(rng):
    a, b, c, d = rng.integers(2, size=(4, ROWS))
    copies = {f"{name}{at}": column for name, column in (("a", a), ("b", b)) for at in range(8)}
    labels = rng.random(ROWS) < 0.1 + 0.6 * (a ^ b) + 0.2 * (c ^ d)
    found = selected(copies | {"c": c, "d": d}, labels)["of"]
    assert {*found[1]} == {"c", "d"}
    assert len(found) <= 7


@pytest.mark.parametrize("rate", [0, 0.01, 0.5])
def test_random_labels_select_the_same_interactions_as_no_labels(rng, rate):
    columns = noise(rng, 40)
    assert selected(columns, rng.random(ROWS) < rate) == selected(columns, np.full(ROWS, np.nan))


@pytest.mark.parametrize(("scale", "shift"), [(1, 0), (1e-9, 0), (1e6, 0), (1, 1e4), (-1, 0)])
def test_bucket_boundaries_have_few_digits_and_give_balanced_buckets(rng, scale, shift):
    numbers = rng.lognormal(size=ROWS) * scale + shift
    edges = selected({"x": numbers}, np.ones(ROWS))["boundaries"]["x"]
    assert len(edges) == 7
    assert np.bincount(np.searchsorted(edges, numbers)).min() > ROWS / 16
    assert max(len(str(edge)) for edge in edges) <= 8


def test_boundaries_ignore_invalid_numbers_and_split_around_a_frequent_value(rng):
    amounts = np.where(rng.random(ROWS) < 0.9, 0, 1 + rng.random(ROWS))
    amounts[:3] = np.nan, np.inf, -np.inf
    columns = {
        "amount": amounts,
        "empty": np.full(ROWS, np.nan),
        "flag": np.arange(ROWS) % 2 * 0.26,
    }
    found = selected(columns, np.ones(ROWS))["boundaries"]
    assert len(found["amount"]) == 7
    assert 0 < found["amount"][0] <= 1
    assert 0 < found["flag"][0] < 0.26
    assert "empty" not in found


def test_multiplicative_interaction_is_found_despite_a_label_outlier(rng):
    first, second = rng.normal(size=(2, ROWS))
    labels = first * second
    labels[5] = 1e9
    assert {*selected(noise(rng, 20) | {"a": first, "b": second}, labels)["of"][0]} == {"a", "b"}


@pytest.mark.parametrize("size", [1, 64, 20_000])
def test_groups_are_numbered_as_by_unique(rng, size):
    keys = rng.choice(rng.integers(size**2, size=size), size)
    np.testing.assert_array_equal(_renumber(keys), np.unique(keys, return_inverse=True)[1])
