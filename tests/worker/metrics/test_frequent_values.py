"""The choice of the values that get their own metrics, against a plain reference."""

from collections import Counter

import numpy as np
import pyarrow as pa
import pytest

from trilith.worker.metrics.groups import NONE, OTHER, GroupedSums, encode_group_keys, encode_groups
from trilith.worker.metrics.ranking import NO_IMPRESSION, impression_keys


def plain_groups(values, capacity):
    """Return the indices of each tracked value's examples, in the order of the rows."""
    rows = []
    credit = Counter()
    members = {}
    for index, value in enumerate(values):
        if value == OTHER:
            continue
        if value not in members:
            if len(rows) < 2 * capacity:
                rows.append(value)
            elif len(credit) < capacity:
                without_credit = [name for name in rows if name not in credit]
                smallest = min(without_credit, key=lambda name: len(members[name]))
                rows[rows.index(smallest)] = value
                del members[smallest]
            else:
                credit -= Counter(credit.keys())
                continue
        credit[value] += 1
        members.setdefault(value, []).append(index)
    return {name: members[name] for name in rows}


def grouped(values, labels, capacity, cuts, *, restarts=False):
    """Add the examples in the batches that `cuts` separates. With `restarts`, save and load between them."""
    sums = GroupedSums(capacity, 8)
    for rows in np.split(np.arange(len(values)), cuts):
        sums.update(encode_group_keys(pa.array(values[rows])), np.zeros(len(rows)), labels[rows])
        if restarts:
            state = sums.to_dict()
            sums = GroupedSums(capacity, 8)
            sums.load(state)
    return sums


@pytest.mark.parametrize("capacity", [1, 3, 20])
@pytest.mark.parametrize("seed", range(5))
def test_groups_equal_the_reference_for_any_batches(capacity, seed):
    random = np.random.default_rng(seed)
    names = np.array([OTHER, *map(str, range(99))])
    # The frequent values change over time.
    values = names[(random.zipf(1.4, 2_000) + np.arange(2_000) // 500 * 33) % 100]
    labels = random.random(2_000) < 0.3
    expected = plain_groups(values.tolist(), capacity)

    whole = grouped(values, labels, capacity, [])
    assert whole.to_dict()["values"] == [*expected]
    summaries = whole.summaries()
    assert sum(summary.examples for summary in summaries.values()) == 2_000
    for name in summaries.keys() - {OTHER}:
        assert summaries[name].examples == len(expected[name])
        assert summaries[name].positives == labels[expected[name]].sum()

    for name, count in Counter(values[values != OTHER].tolist()).items():
        assert count - len(expected.get(name, [])) <= 2_000 / (capacity + 1)

    cuts = np.unique(random.integers(1, 2_000, 60))
    for restarts in False, True:
        in_batches = grouped(values, labels, capacity, cuts, restarts=restarts)
        assert in_batches.to_dict() == whole.to_dict()


def test_batches_of_different_types_are_joined():
    arrays = [
        pa.array([1, 2]),
        pa.array([2, None]),
        pa.array(["2", "de"]).dictionary_encode(),
        pa.nulls(1),
        pa.array([["de", "at"]]),
    ]
    names, codes = encode_groups([{"g": array} for array in arrays])["g"]
    assert [names[code] for code in codes] == ["1", "2", "2", NONE, "2", "de", NONE, "de|at"]


def test_lists_with_different_dictionaries_are_joined():
    def tag_lists(tags):
        # The indices of one batch fit into a byte, but those of two batches do not.
        values = pa.DictionaryArray.from_arrays(pa.array(range(len(tags)), pa.int8()), tags)
        return pa.ListArray.from_arrays(range(len(tags) + 1), values)

    tags = [f"tag-{number}" for number in range(200)]
    names, codes = encode_groups([{"g": tag_lists(tags[:100])}, {"g": tag_lists(tags[100:])}])["g"]
    assert [names[code] for code in codes] == tags


def test_missing_slate_ids_form_no_slate():
    ids = pa.array([float("nan"), 7.0, None, 8.0, None])
    keys = impression_keys(*encode_groups([{"slate": ids}])["slate"])
    assert (keys == NO_IMPRESSION).tolist() == [True, False, True, False, True]
