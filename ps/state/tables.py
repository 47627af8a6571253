"""Create and update state tables, which hold per-ID data other than weights, such as counts.

An *attached* table, such as that of the IDs' names, keeps a row only while its ID has an embedding. A row whose
embedding is gone is an *orphan*. The top 16 bits of a feature ID are its slot, the number of its feature.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import ShapeError
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.merge_rules import AttachToEmbedding, EntryRule, MergeRule, Overwrite
from trilith.ps.state.kernels.pushed import group_ids
from trilith.ps.state.label_counts import LabelCounts
from trilith.ps.table.arrays import UINT64, as_fids, scratch
from trilith.ps.table.bulk import write_rows
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.ps.block.block import TableDelta
    from trilith.ps.messages import StateUpdate
    from trilith.ps.table.table import Table

    # Applies a checked update to one table, given the keys of its rows, its values and the event time in seconds.
    Writer = Callable[[U64, F32, int], None]

_SLOT_BITS = np.uint64(48)
# Ages are rounded down to this many steps of a TTL, so that a batch usually has only one age.
_TTL_STEPS = 1_000


def state_table_spec(
    name: str, width: int, rule: MergeRule, ttl_s: Mapping[int, int | None]
) -> TableSpec:
    """Return the spec of a state table. `ttl_s` has the TTL of each slot, or None for no expiry."""
    slots = tuple(SlotPolicy(slot, ttl) for slot, ttl in sorted(ttl_s.items()))
    return TableSpec(name, width, rule, slots=slots)


def ensure_embeddings(table: Table, fids: U64, now_s: int) -> None:
    """Give IDs their initial embeddings if they have none, and renew their TTL. Call Table.check_capacity() first."""
    table.advance_clock(now_s)
    rows = table.rows
    fids = as_fids(fids[table.rows.filter_writable(fids)])
    rows.free_capacity_for(fids)
    rows.touch(fids, rows.clock_s)


@cache
def _load_add_counts() -> Callable[..., None]:
    from trilith.ps.state.kernels.label_counts import add_counts

    return bypass_dispatch(add_counts)


def add_label_counts(table: Table, fids: U64, updates: F32, now_s: int) -> None:
    """Apply a checked update to a table with the rule LabelCounts."""
    rows = table.rows
    rows.advance_clock(now_s)
    if rows.is_closed:
        fids, updates = _writable_part(table, fids, updates)
    fids = as_fids(fids)

    rows.free_capacity_for(fids)
    mixed, found = scratch()
    _load_add_counts()(
        rows.arrays,
        rows.layout,
        rows.policies,
        rows.epoch,
        fids,
        as_kernel_input(updates).ravel(),
        rows.clock_s,
        rows.reserve_replacements(fids.size),
        mixed,
        found,
    )


def _writable_part(table: Table, fids: U64, updates: F32) -> tuple[U64, F32]:
    """Return the part of an update that a closed table accepts."""
    writable = table.rows.filter_writable(fids)
    return fids[writable], updates[writable]


def _write_new_or_renewed(table: Table, fids: U64, rows: F32, now_s: int) -> None:
    """Write the rows of an attached table that are new, or whose TTL this update would make end later."""
    width = table.spec.width
    # These defaults hold for slots without a TTL. The loop below replaces them for the other slots.
    must_write = ~table.contains(fids)
    seen_s = np.full(len(fids), now_s, np.uint32)
    # An update may have one extra word, the time of the ID's latest event, from which the TTL then runs.
    times_s = rows[:, width].view(np.uint32) if rows.shape[1] > width else seen_s

    for policy in table.spec.slots:
        ttl_s = policy.ttl_s
        if ttl_s is None:
            continue
        in_slot = np.flatnonzero(fids >> _SLOT_BITS == policy.slot)
        ages_s = np.maximum(now_s - times_s[in_slot].astype(np.int64), 0)
        ages_s -= ages_s % max(ttl_s // _TTL_STEPS, 1)
        seen_s[in_slot] = now_s - ages_s

        # Skip the updates that have already expired, and those whose stored row lasts at least as long.
        must_write[in_slot] = False
        for age_s in np.unique(ages_s[ages_s <= ttl_s]).tolist():
            of_age = in_slot[ages_s == age_s]
            expires_s = now_s - age_s + ttl_s
            is_stored_until_then = table.rows.contains(fids[of_age], clock_s=expires_s)
            must_write[of_age] = ~is_stored_until_then

    if must_write.any():
        no_state = rows[must_write, :0]
        table.upsert(fids[must_write], rows[must_write, :width], no_state, seen_s[must_write])


def _publish_again(table: Table, fids: U64) -> None:
    """Put the unchanged rows of IDs with a new embedding into the next block, for readers that saw the old one expire."""
    if not fids.size:
        return
    rows = [*filter(None, map(table.inspect, np.unique(fids[table.contains(fids)]).tolist()))]
    if rows:
        weights = np.stack([row.weights for row in rows])
        seen_s = np.array([row.last_seen_s for row in rows], np.uint32)
        table.upsert(np.array([row.fid for row in rows], UINT64), weights, weights[:, :0], seen_s)


def _merge_rows(table: Table, rule: MergeRule, fids: U64, updates: F32, now_s: int) -> None:
    """Read the rows of these IDs, merge the updates into them, and write them back."""
    if table.rows.is_closed:
        fids, updates = _writable_part(table, fids, updates)
    if fids.size:
        rows = updates if isinstance(rule, Overwrite) else rule.merge(table.pull(fids), updates)
        # The kernel checks no shapes, and a rule may come from a user.
        if rows.shape != updates.shape or rows.dtype != updates.dtype:
            raise ShapeError(f"table {table.spec.name!r}: its merge rule must keep the rows' shape")
        write_rows(table.rows, as_fids(fids), rows, rule.last_seen_s(rows, now_s))


def _add_entries(table: Table, rule: EntryRule, fids: U64, entries: F32, now_s: int) -> None:
    """Read the rows of these IDs, which may repeat, add the entries to them, and write them back."""
    if table.rows.is_closed:
        fids, entries = _writable_part(table, fids, entries)
    if fids.size:
        distinct, places = _group_ids(as_fids(fids))
        rows = table.pull(distinct)
        rule.add(rows, places, entries.copy())
        write_rows(table.rows, distinct, rows, rule.last_seen_s(rows, now_s))


def _group_ids(fids: U64) -> tuple[U64, I64]:
    """Return np.unique(fids, return_inverse=True), which takes several times as long for a few IDs."""
    order = fids.argsort()
    distinct = np.empty(fids.size, UINT64)
    places = np.empty(fids.size, order.dtype)
    return distinct[: group_ids(fids, order, distinct, places)], places


class StateTables:
    """The state tables of one shard. This class applies their updates and removes their orphaned rows."""

    def __init__(self, tables: Mapping[str, Table]) -> None:
        self._tables = tables
        self._attached = {
            name: table
            for name, table in tables.items()
            if isinstance(table.spec.rule, AttachToEmbedding)
        }
        slots = {policy.slot for table in self._attached.values() for policy in table.spec.slots}
        # For each embedding table, its slots that have attached state.
        self._embeddings = {
            name: [np.uint64(policy.slot) for policy in table.spec.slots if policy.slot in slots]
            for name, table in sorted(tables.items())
            if not table.spec.is_state_table
        }
        self._with_attachments = [tables[name] for name, slots in self._embeddings.items() if slots]

        rules = {name: table.spec.rule for name, table in tables.items()}
        self._writers = {
            name: self._choose_writer(tables[name], rule)
            for name, rule in rules.items()
            if isinstance(rule, MergeRule)
        }
        self._entry_rules = {
            name: rule for name, rule in rules.items() if isinstance(rule, EntryRule)
        }

    def _choose_writer(self, table: Table, rule: MergeRule) -> Writer:
        if isinstance(rule, AttachToEmbedding):
            return partial(self._attach, table)
        if isinstance(rule, LabelCounts):
            return partial(add_label_counts, table)
        if isinstance(rule, EntryRule):
            return partial(_add_entries, table, rule)
        return partial(_merge_rows, table, rule)

    def apply(self, updates: Mapping[str, StateUpdate], now_s: int) -> None:
        """Merge checked updates into their tables. Call this after applying the push's gradients."""
        # An update of an embedding table only creates rows or renews their TTL. It comes first, because attached rows
        # need those embeddings.
        for name in self._embeddings:
            if name in updates:
                ensure_embeddings(self._tables[name], updates[name].fids, now_s)

        # An entry goes to the row of its own ID, unless its rule redirects it. Find all destinations first, because a rule
        # must read the state from before this push.
        destinations = {}
        for name, rule in self._entry_rules.items():
            if name in updates and updates[name].fids.size:
                destinations[name] = rule.destinations(updates[name].fids, self._read_rows)

        for name, (fids, rows) in updates.items():
            if name in self._writers:
                self._writers[name](destinations.get(name, fids), rows, now_s)

    def _read_rows(self, table: str, fids: U64) -> F32:
        return self._tables[table].pull(fids)

    def _attach(self, table: Table, fids: U64, rows: F32, now_s: int) -> None:
        """Write the rows of an attached table whose IDs have an embedding."""
        # Without a TTL, a stored row never changes, and most updates have nothing else.
        if not table.rows.policies.expires and table.contains(fids).all():
            return
        has_embedding = self._has_embedding(fids)
        _write_new_or_renewed(table, fids[has_embedding], rows[has_embedding], now_s)

    def remove_orphans(self) -> None:
        """Remove the per-ID state, such as ID names, of embeddings that were removed since the last call."""
        for embeddings in self._with_attachments:
            removed = embeddings.rows.take_new_removals()
            if removed.size:
                # An ID may have got a new embedding since. Duplicates stay, because np.unique() would hold the GIL.
                has_embedding = self._has_embedding(removed)
                orphans = np.sort(removed[~has_embedding])
                for table in self._attached.values():
                    table.remove(orphans)
                    _publish_again(table, removed[has_embedding])

    def without_orphans(self, tables: Mapping[str, TableDelta]) -> dict[str, TableDelta]:
        """Return exported tables without the state of expired embeddings, for computing a model hash.

        Empty tables of ID names, except the first, are left out because older checkpoints lack them.
        """
        kept = dict(tables)
        for position, name in enumerate(self._attached):
            rows = kept.pop(name)
            alive = self._has_embedding(rows.fids)
            if position == 0 or alive.any():
                kept[name] = replace(
                    rows,
                    fids=rows.fids[alive],
                    last_seen_s=rows.last_seen_s[alive],
                    weights=rows.weights[alive],
                    state=rows.state[alive],
                )
        return kept

    def _has_embedding(self, fids: U64) -> Bool:
        """Return a mask of the IDs that have an embedding. It is False for all slots without attached state."""
        has_embedding = np.zeros(fids.size, np.bool_)
        fid_slots = fids >> _SLOT_BITS
        for name, slots in self._embeddings.items():
            for slot in slots:
                in_slot = fid_slots == slot
                if in_slot.any():
                    has_embedding[in_slot] = self._tables[name].contains(fids[in_slot])
        return has_embedding
