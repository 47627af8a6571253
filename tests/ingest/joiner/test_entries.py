"""The join table's lists of actions agree with a plain list."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from trilith.ingest.joiner.entries import JoinEntries

ENTRIES = 6
# Each action is (its entry, its time).
ACTIONS = st.lists(st.tuples(st.integers(0, ENTRIES - 1), st.integers(-9, 9)))
SOME_ENTRIES = st.lists(st.integers(0, ENTRIES - 1), unique=True)


def add_actions(table, actions):
    entries, times_us = np.array(actions, np.int64).reshape(-1, 2).T
    zeros = np.zeros(len(actions), np.int64)
    table.add_actions(entries, zeros, zeros, times_us, zeros)


@given(earlier=ACTIONS, removed=SOME_ENTRIES, later=ACTIONS, wanted=SOME_ENTRIES)
def test_listed_and_counted_actions_equal_those_of_a_plain_list(earlier, removed, later, wanted):
    table = JoinEntries()
    table.find_or_create(np.arange(2 * ENTRIES, dtype=np.uint64).reshape(-1, 2))
    add_actions(table, earlier)
    table.remove_actions(np.array(removed, np.int32))
    add_actions(table, later)
    plain = [action for action in earlier if action[0] not in removed] + later

    entries = np.array(wanted, np.int32)
    _, listed, owners = table.list_actions(entries)
    found = list(zip(entries[owners].tolist(), listed.times_us.tolist(), strict=True))
    assert found == [action for action in plain if action[0] in wanted]

    for entry, count, latest_us in zip(wanted, *table.count_actions(entries), strict=True):
        times_us = [time_us for owner, time_us in plain if owner == entry]
        assert count == len(times_us)
        assert not times_us or latest_us == max(times_us)
