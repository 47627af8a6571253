"""The list of deleted IDs behaves like a dict of epochs, and a replica processes only its new IDs."""

from unittest.mock import Mock

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from trilith.model.deleted_ids import own_row_keys
from trilith.model.features import Categorical, FeatureSpec
from trilith.ps import deletions as deletions_module
from trilith.ps.deletions import NO_DELETIONS, sorted_union
from trilith.serving.replica.deleted_rows import DeletedRows
from trilith.serving.replica.shard_tables import ShardTables

IDS = st.lists(st.integers(0, 20), max_size=8)


def as_ids(values):
    return np.array(values, np.uint64)


@given(st.lists(st.tuples(IDS, st.integers(0, 3)), min_size=1, max_size=6))
def test_only_new_and_pending_ids_get_the_epoch(changes):
    deletions = NO_DELETIONS
    expected = {}
    for ids, epoch in changes:
        unlisted = deletions.unlisted({"user": as_ids(ids)})
        assert set(unlisted.get("user", ())) == set(ids) - set(expected)

        deletions = deletions.with_ids({"user": as_ids(ids)}, purged_at=epoch)
        expected |= {value: expected.get(value) or epoch for value in ids}
        listed = zip(deletions.ids["user"], deletions.purged_at["user"], strict=True)
        assert list(listed) == sorted(expected.items())


def test_two_versions_of_a_list_are_searched_only_where_they_differ(monkeypatch):
    earlier = NO_DELETIONS.with_ids({"user": as_ids(range(0, 2_000, 2))})
    later = earlier.with_ids({"user": as_ids([501, 505])})
    search = Mock(wraps=deletions_module.is_among)
    monkeypatch.setattr(deletions_module, "is_among", search)

    assert earlier.unlisted(later.ids)["user"].tolist() == [501, 505]
    assert not later.unlisted(earlier.ids)
    searched = [call.args[0].tolist() for call in search.call_args_list]
    assert searched == [[501, 502, 504, 505], [502, 504]]


@given(st.lists(IDS, min_size=1, max_size=3), st.sampled_from([0, 2_000]))
def test_sorted_union_has_each_value_once(parts, sorted_values):
    parts = [range(sorted_values), *parts]
    assert sorted_union(*map(as_ids, parts)).tolist() == sorted(set().union(*parts))


def test_a_replica_removes_only_new_keys_from_tables_that_it_has_cleaned():
    features = FeatureSpec((Categorical("user", "user", 1),))
    served = Mock(ShardTables)
    loaded_later = Mock(ShardTables)
    rows = DeletedRows()

    earlier = NO_DELETIONS.with_ids({"user": as_ids(range(1_000))})
    rows.add(features, earlier)
    rows.remove_from(Mock(tables=lambda: [served]))

    new_id = {"user": as_ids([5_000])}
    later = earlier.with_ids(new_id)
    rows.add(features, later)
    rows.remove_from(Mock(tables=lambda: [served, loaded_later]))

    assert served.remove.call_args.args[0].tolist() == own_row_keys(features, new_id).tolist()
    all_keys = own_row_keys(features, later.ids)
    assert loaded_later.remove.call_args.args[0].tolist() == all_keys.tolist()
