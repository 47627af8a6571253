"""Rows of memories are the latest of a set of entries, whoever puts them together, in whatever order, and how often."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.ps.kernels import event_order as kernels
from trilith.ps.kernels.sequences import ENTRY
from trilith.ps.merge_rules import AppendLatest, KeepLatest
from trilith.ps.state import event_order

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.arrays import F32

# A tick and an order, from few enough to meet again. They identify an event, and so its value.
Entry = tuple[int, int]
MOST = 4
VALUES = {0: 7, 1: 1 << 24, 2: 7, 1 << 22: (1 << 48) - 1, 1 << 30: 0, (1 << 60) - 1: 1}
ENTRY_KEYS = st.tuples(st.integers(1, 3), st.sampled_from(list(VALUES)))
ENTRIES = st.sets(ENTRY_KEYS)


def row(entries: Iterable[Entry], most: int = MOST) -> F32:
    """The latest of some entries, as the row that has them."""
    words, orders = np.zeros((most, ENTRY), np.uint32), np.zeros((most, 2), np.uint32)
    for at, (tick, order) in enumerate(sorted(entries, reverse=True)[:most]):
        words[at] = tick, VALUES[order] & 0xFFFFFF, VALUES[order] >> 24
        orders[at] = order & 0x3FFFFFFF, order >> 30
    return np.append(words, orders)[None].view(np.float32)


latest = KeepLatest().merge


def merge_rows(rows: F32, more: F32) -> F32:
    return AppendLatest().merge(rows.copy(), more)


def merge_all(*rows: F32) -> bytes:
    found = rows[0]
    for more in rows[1:]:
        found = merge_rows(found, more)
    return found.tobytes()


@given(ENTRIES, ENTRIES, ENTRIES)
@settings(max_examples=300)
def test_merged_rows_keep_the_latest_entries_in_any_order(
    one: set[Entry], other: set[Entry], third: set[Entry]
) -> None:
    a, b, c = map(row, (one, other, third))
    whole = row(one | other | third).tobytes()
    assert merge_all(a, b, c) == merge_all(c, a, b) == merge_all(a, merge_rows(b, c)) == whole


@given(ENTRIES, ENTRIES)
def test_duplicate_entries_change_nothing(one: set[Entry], other: set[Entry]) -> None:
    a, b = row(one), row(other)
    assert merge_all(a, b, b, a) == merge_all(a, b)


@given(ENTRY_KEYS, ENTRY_KEYS)
def test_newer_vector_wins_in_either_merge_order(one: Entry, other: Entry) -> None:
    a, b = row([one], 1), row([other], 1)
    assert latest(a, b).tobytes() == latest(b, a).tobytes() == row([one, other], 1).tobytes()


def test_layout_constants_match_the_kernels() -> None:
    for name in ("SEQUENCE_BITS", "RANK_BITS", "ORDER_WORDS"):
        assert getattr(event_order, name) == getattr(kernels, name)
    assert event_order.ENTRY == ENTRY
