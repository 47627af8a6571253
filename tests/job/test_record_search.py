"""An example is matched with a record only if that record is very likely its own."""

import numpy as np
import pytest

from trilith.job.record_search import KeyMatcher


def test_an_example_matches_the_only_record_with_its_key() -> None:
    matcher = KeyMatcher(np.array([7, 2, 2, 3, 4, 1], np.uint64))
    pieces = [np.array(keys, np.uint64) for keys in ([1, 3, 9, 2], [7, 3, 5])]
    kept = np.concatenate([keys[matcher.add(keys)] for keys in pieces])
    assert matcher.absent == 1

    kept = np.append(kept, np.uint64(4))
    matcher.add(kept[-1:])
    matches = matcher.matches()
    assert matches.examples.tolist() == [0, 1, 2, 4, 5]
    assert kept[matches.records].tolist() == [7, 2, 2, 4, 1]


@pytest.mark.parametrize(
    ("distinct_keys", "first_read", "is_matched"),
    [(20_000, 0, True), (1 << 60, 3_000, True), (20_000, 3_000, False), (1 << 60, 3_900, False)],
    ids=["all read", "distinct", "chance", "too few"],
)
def test_keys_that_may_be_equal_by_chance_match_only_if_all_records_were_read(
    distinct_keys, first_read, is_matched
) -> None:
    keys = np.random.default_rng(0).integers(distinct_keys, size=12_000, dtype=np.uint64)
    matcher = KeyMatcher(keys[:4_000])
    rows = first_read + matcher.add(keys[first_read:])

    matches = matcher.matches()
    assert (matches is not None) == is_matched
    if is_matched:
        np.testing.assert_array_equal(rows[matches.records], matches.examples)
