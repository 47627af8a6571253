"""The sums of a feed's further labels, which are all labels after the click (docs/design/retrieval.md#value).

@label_sums    one row for each label and group of impressions: all of them, an item, an attribute's value, or a
               pair of those with a context
@user_labels   one row for each user, with the sums of all labels, overall and by attribute value

Keys and tags include a hash of the label's definition, so labels can be added, changed and reordered. They also
include the number of its resets, by which a label discards sums that one of its first amounts has spoiled.

A user's row is a small hash table. A *tag* identifies a label and a group in it, as fingerprint * _CELLS + cell.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.merge_rules import ALL_FLOAT32, ALL_FLOAT64, EntryRule
from trilith.ps.messages import StateUpdate
from trilith.ps.state.tables import state_table_spec
from trilith.recommend.model.tables import as_float64

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.ps.table.spec import TableSpec
    from trilith.recommend.model.exposure import Exposure

LABEL_SUMS = "@label_sums"
USER_LABELS = "@user_labels"

# The float64 columns of @label_sums. COUNT is the number of labels, or that of their expected clicks.
COUNT, TOTAL, SQUARES, NONZERO = range(4)
# A row fades beyond this many labels other than 0, so a rare label is remembered for longer.
_HORIZON = 2_000

# A user's row has cells of a tag, a count and a total. The first cells hold the overall sums of the labels.
_CELLS = 256
_OVERALL_CELLS = 16

# An amount is limited to this factor above the geometric mean, or with enough amounts, to this many standard
# deviations of their logarithms if that is more.
_LARGEST_FACTOR = 50
_LARGEST_DEVIATIONS = 4
_ENOUGH_AMOUNTS = 32
# An amount that exceeds the limit by this factor is taken for an error, and counts as a typical one.
_GROSS = 100


@dataclass(frozen=True)
class AddLabels(EntryRule):
    """Adds entries to rows of the same layout, and scales a row down if its NONZERO then exceeds _HORIZON."""

    name = "add labels"
    entry_width = 8  # the four float64 columns, in float32 words
    summed_floats = ALL_FLOAT64

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        sums = as_float64(rows)
        np.add.at(sums, places, as_float64(entries))
        sums *= _HORIZON / np.maximum(sums[:, NONZERO, None], _HORIZON)


@dataclass(frozen=True)
class AddUserLabels(EntryRule):
    """Adds a count and a total to the cell of a tag. A new tag replaces the one that had its cell."""

    name = "add labels of a user"
    entry_width = 3
    summed_floats = ALL_FLOAT32

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        cells = rows.reshape(-1, 3)
        tags = entries[:, 0]
        targets = places * _CELLS + tags.astype(np.int64) % _CELLS

        old_tags = cells[targets, 0]
        cells[targets, 0] = tags
        is_replaced = cells[targets, 0] != old_tags
        cells[targets[is_replaced], 1:] = 0

        # If several tags of this push share a cell, only the one that was written last counts.
        is_kept = cells[targets, 0] == tags
        np.add.at(cells[:, 1:], targets[is_kept], entries[is_kept, 1:])


def label_table_specs(exposure: Exposure, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
    """Return both tables, given the TTL of each slot."""
    items = {exposure.item_slot: ttl_s[exposure.item_slot]}
    return [
        state_table_spec(LABEL_SUMS, AddLabels.entry_width, AddLabels(), items),
        state_table_spec(USER_LABELS, 3 * _CELLS, AddUserLabels(), exposure.user_ttls_s(ttl_s)),
    ]


def label_entries(counts: F64, labels: F64) -> F64:
    """Return one entry of @label_sums for each label."""
    return np.column_stack([counts, labels, labels**2, labels != 0])


def user_tags(hashes: U64, overall: int, label: int) -> I64:
    """Return the tags of some groups. The first `overall` hashes stand for the label's overall group.

    A tag has a 16-bit fingerprint and an 8-bit cell index, so a float32 holds it exactly.
    """
    numbers = hashes.view(np.int64)
    cells = _OVERALL_CELLS + numbers % (_CELLS - _OVERALL_CELLS)
    cells[:overall] = label % _OVERALL_CELLS
    fingerprints = (numbers >> 32) & 0xFFFF
    return fingerprints * _CELLS + cells


def read_user_sums(rows: F32, places: I64, tags: I64) -> F32:
    """Return the count and total that rows[places[i]] has for tags[i], as float32[n, 2]."""
    cells = rows.reshape(-1, 3).take(places * _CELLS + tags % _CELLS, axis=0)
    sums: F32 = cells[:, 1:] * (cells[:, 0] == tags)[:, None]
    return sums


def guest_sum_transfers(rows: F32, guests: U64, users: U64) -> StateUpdate:
    """Return the entries that move the guests' rows of @user_labels to the users."""
    cells = rows.reshape(len(rows), _CELLS, 3)
    owners, used = np.nonzero(cells[..., 1])
    entries = cells[owners, used]
    # Another tag empties a cell. A subtraction could leave negative counts if two workers saw the login.
    removals = np.zeros_like(entries)
    # Flipping the fingerprint's lowest bit gives another tag for the same cell.
    removals[:, 0] = entries[:, 0].astype(np.int64) ^ _CELLS
    return StateUpdate(np.append(guests[owners], users[owners]), np.vstack([removals, entries]))


def limit_amounts(amounts: F64, logs: F64) -> tuple[F64, F64]:
    """Return the amounts with their outliers limited, and the entry that adds the unlimited amounts to `logs`.

    logs: The row of @label_sums that sums log(abs(amount)) over the earlier amounts other than 0.
    """
    entry = _log_entry(amounts)
    if not entry[COUNT]:
        return amounts, entry

    # Until there are enough earlier amounts, the new ones also help to set the limit.
    reference = logs if logs[COUNT] >= _ENOUGH_AMOUNTS else logs + entry
    typical, limit = _typical_and_limit(reference)
    limits = np.where(np.abs(amounts) > _GROSS * limit, typical, limit)
    return amounts.clip(-limits, limits), entry


def has_early_outlier(amounts: F64, sums: F64, logs: F64) -> bool:
    """Return whether new amounts show that a label's overall `sums` hold an outlier, which came too early to be limited."""
    if not 0 < logs[COUNT] < _ENOUGH_AMOUNTS:
        return False
    _, limit = _typical_and_limit(logs + _log_entry(amounts))
    # Test whether the root mean square of the stored amounts exceeds the limit.
    return bool(math.sqrt(sums[SQUARES]) > math.sqrt(sums[NONZERO]) * limit)


def _log_entry(amounts: F64) -> F64:
    """Return the entry [COUNT, TOTAL, SQUARES, NONZERO] for the logarithms of the amounts other than 0."""
    logs = np.log(np.abs(amounts[amounts != 0]))
    return np.array([len(logs), logs.sum(), logs @ logs, len(logs)])


def _typical_and_limit(logs: F64) -> tuple[float, float]:
    """Return the geometric mean of the amounts, and the largest amount that is no outlier."""
    count, total, squares, _ = logs
    margin = math.log(_LARGEST_FACTOR)
    if count >= _ENOUGH_AMOUNTS:
        variance = max(squares / count - (total / count) ** 2, 0)
        margin = max(margin, _LARGEST_DEVIATIONS * math.sqrt(variance))
    typical = math.exp(total / count)
    return typical, typical * math.exp(margin)
