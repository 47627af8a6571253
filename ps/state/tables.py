"""Create and update state tables, which hold per-ID data other than weights, such as counts.

An *attached* table, such as that of the IDs' names, keeps a row only while its ID has an embedding. A row whose
embedding is gone is an *orphan*. The top 16 bits of a feature ID are its slot, the number of its feature.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.merge_rules import AttachToEmbedding, EntryRule, MergeRule, Overwrite
from trilith.ps.state.label_counts import LabelCounts
from trilith.ps.table.arrays import as_fids, scratch
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64, Bool
    from trilith.ps.block.block import TableDelta
    from trilith.ps.messages import StateUpdate
    from trilith.ps.table.table import Table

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
    writable = rows.filter_writable(fids)
    writable_fids = as_fids(fids[writable])
    flat_updates = as_kernel_input(updates[writable]).reshape(-1)

    rows.free_capacity_for(writable_fids)
    removed = rows.reserve_removals(rows.max_removals(fids.size))
    add_counts = _load_add_counts()
    add_counts(
        rows.arrays,
        rows.layout,
        rows.policies,
        rows.epoch,
        writable_fids,
        flat_updates,
        rows.clock_s,
        removed,
        *scratch(),
    )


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


def _merge_updates(table: Table, rule: MergeRule, fids: U64, updates: F32, now_s: int) -> None:
    """Read the rows of these IDs, merge the updates into them, and write them back."""
    writable = table.rows.filter_writable(fids)
    fids = fids[writable]
    if not fids.size:
        return
    updates = updates[writable]

    if isinstance(rule, EntryRule):
        # Such updates are entries to add to a row, and may repeat an ID.
        fids, places = np.unique(fids, return_inverse=True)
        rows = table.pull(fids)
        rule.add(rows, places, np.array(updates))
    elif isinstance(rule, Overwrite):
        rows = updates
    else:
        rows = rule.merge(table.pull(fids), updates)

    no_state = np.empty((fids.size, 0), np.float32)
    table.upsert(fids, rows, no_state, rule.last_seen_s(rows, now_s))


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

    def apply(self, updates: Mapping[str, StateUpdate], now_s: int) -> None:
        """Merge checked updates into their tables. Call this after applying the push's gradients."""
        # An update of an embedding table only creates rows or renews their TTL. It comes first, because attached rows
        # need those embeddings.
        for name in self._embeddings:
            if name in updates:
                ensure_embeddings(self._tables[name], updates[name].fids, now_s)

        # Find all destinations first, because a rule must read the state from before this push.
        keys = {name: self._destinations(name, update.fids) for name, update in updates.items()}
        for name, fids in keys.items():
            if name in self._embeddings:
                continue
            table = self._tables[name]
            rows = updates[name].rows
            rule = table.spec.rule
            assert isinstance(rule, MergeRule)  # noqa: S101  # check_update() has passed
            if name in self._attached:
                has_embedding = self._has_embedding(fids)
                _write_new_or_renewed(table, fids[has_embedding], rows[has_embedding], now_s)
            elif isinstance(rule, LabelCounts):
                add_label_counts(table, fids, rows, now_s)
            else:
                _merge_updates(table, rule, fids, rows, now_s)

    def _destinations(self, name: str, fids: U64) -> U64:
        """Return the key of the row that each update goes to: its own ID, unless an EntryRule redirects it."""
        rule = self._tables[name].spec.rule
        if isinstance(rule, EntryRule) and len(fids):
            return rule.destinations(fids, lambda table, keys: self._tables[table].pull(keys))
        return fids

    def remove_orphans(self) -> None:
        """Remove the per-ID state, such as ID names, of embeddings that were removed since the last call."""
        for name, slots in self._embeddings.items():
            if not slots:
                continue
            removed = self._tables[name].rows.take_new_removals()
            if removed.size:
                # An ID may have got a new embedding since. Duplicates stay, because np.unique() would hold the GIL.
                orphans = np.sort(removed[~self._has_embedding(removed)])
                for table in self._attached.values():
                    table.remove(orphans)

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
