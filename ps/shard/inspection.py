"""Inspect the tables, slots and feature IDs that a shard holds, for admin commands."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import SpecError, UnknownTableError
from trilith.base.units import format_duration
from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.block.row_order import row_sort_key, top_row_indexes
from trilith.ps.features import prefix_feature_names
from trilith.ps.kernels.layout import row_layout
from trilith.ps.shard.buckets import fid_buckets
from trilith.ps.state.counters import WindowedCounters, decode_counters, outcome_names
from trilith.ps.state.names import decode_names, filter_name_tables
from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus

if TYPE_CHECKING:
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.merge_rules import MergeRule
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.shard.shard import Shard
    from trilith.ps.table import SlotPolicy, TableSpec


_WORD_BYTES = 4
# A feature ID holds its slot, the number of its feature, above this many bits.
_SLOT_BITS = 48


def table_statuses(shard: Shard) -> list[TableStatus]:
    """Return the status of each of the shard's tables."""
    return [_table_status(spec, shard) for spec in shard.spec.tables]


def inspect_fid(shard: Shard, fid: int, table: str | None) -> list[InspectedRow]:
    """Look up a feature ID in the named table, or else in every table that has the ID's slot.

    Raises UnknownTableError, or SpecError if no table has the slot.
    """
    specs = _matching_tables(shard, fid >> _SLOT_BITS, table)
    return [_inspect_row(shard, spec, fid) for spec in specs]


def inspect_slot(
    shard: Shard, slot: int, table: str | None, rows: int, order: RowOrder = "seen"
) -> list[InspectedSlot]:
    """Summarize a slot and list its first rows, in the named table or else in every table that has it.

    This scans the whole table. Raises UnknownTableError, or SpecError if no table has the slot.
    """
    return [
        _inspect_table_slot(shard, spec, slot, rows, order)
        for spec in _matching_tables(shard, slot, table)
    ]


def slot_settings(policy: SlotPolicy) -> str:
    """Describe a slot's TTL, admission policy and learning rate."""
    parts = ["never expires" if policy.ttl_s is None else f"ttl {format_duration(policy.ttl_s)}"]
    match policy.admission:
        case AdmitAfter(occurrences=n):
            parts.append(f"admitted after {n} occurrences")
        case AdmitWithProbability(probability=p):
            parts.append(f"admitted with p = {p:g}")
        case _:
            parts.append("admitted immediately")
    if policy.learning_rate is not None:
        parts.append(f"learning rate {policy.learning_rate:g}")
    return ", ".join(parts)


def _matching_tables(shard: Shard, slot: int, table: str | None) -> list[TableSpec]:
    """Return the named table's spec or, if `table` is None, those of the embedding tables that have the slot."""
    specs = shard.spec.tables
    if table is not None:
        matches = [spec for spec in specs if spec.name == table]
        if not matches:
            raise UnknownTableError(table, sorted(spec.name for spec in specs))
        return matches

    specs = tuple(spec for spec in specs if not spec.is_state_table)
    matches = [spec for spec in specs if any(policy.slot == slot for policy in spec.slots)]
    if not matches:
        slots = sorted({policy.slot for spec in specs for policy in spec.slots})
        raise SpecError(
            f"no table has slot {slot}; known slots: {', '.join(map(str, slots)) or 'none'}"
        )
    return matches


def _table_status(spec: TableSpec, shard: Shard) -> TableStatus:
    stats = shard.table(spec.name).stats()
    settings = {policy.slot: slot_settings(policy) for policy in spec.slots}
    initializer: str = spec.initializer.kind
    if initializer != "zeros":
        initializer += f" {spec.initializer.scale:g}"

    return TableStatus(
        name=spec.name,
        width=spec.width,
        state_width=spec.state_width,
        optimizer=describe_optimizer(spec.rule),
        initializer=initializer,
        row_bytes=row_layout(spec.width, spec.state_width).stride * _WORD_BYTES,
        rows_by_shard=[stats.rows],
        capacity_rows=spec.capacity_rows,
        **asdict(stats),
        slots=prefix_feature_names(shard.spec.features, spec.name, settings),
    )


def _find_slot_policy(spec: TableSpec, slot: int) -> SlotPolicy | None:
    return next((policy for policy in spec.slots if policy.slot == slot), None)


def _inspect_row(shard: Shard, spec: TableSpec, fid: int) -> InspectedRow:
    fids = np.array([fid], dtype=np.uint64)
    table = shard.table(spec.name)
    row = table.inspect(fid)
    slot = fid >> _SLOT_BITS
    policy = _find_slot_policy(spec, slot)
    ttl_s = None if policy is None else policy.ttl_s

    return InspectedRow(
        table=spec.name,
        fid=fid,
        slot=slot,
        shard=shard.spec.shard,
        bucket=int(fid_buckets(fids)[0]),
        present=row is not None,
        last_seen_s=None if row is None else row.last_seen_s,
        expires_s=None if row is None or ttl_s is None else row.last_seen_s + ttl_s,
        # An ID without a row shows the weights that a pull would return for it.
        weights=(table.pull(fids)[0] if row is None else row.weights).tolist(),
        state=[] if row is None else row.state.tolist(),
        occurrences=table.admission.estimate_count(fid),
        name=_lookup_id_name(shard, fid),
        counted=_describe_counters(shard, fid),
    )


def _lookup_id_name(shard: Shard, fid: int) -> str | None:
    if not filter_name_tables(table.name for table in shard.spec.tables):
        return None
    [name], _ = decode_names(
        np.array([fid], np.uint64), lambda table, fids: shard.table(table).pull(fids)
    )
    return name or None


def _describe_counters(shard: Shard, fid: int) -> str | None:
    for spec in shard.spec.tables:
        if not isinstance(spec.rule, WindowedCounters):
            continue
        row = shard.table(spec.name).inspect(fid)
        if row is not None:
            now_s = shard.stats().event_ts_us // 1_000_000
            outcomes = outcome_names(spec.rule, shard.spec.labels, shard.spec.features)
            counters = decode_counters(spec.rule, row.weights[None, :], outcomes, now_s)
            return counters.describe_row(0, now_s)
    return None


def _inspect_table_slot(
    shard: Shard, spec: TableSpec, slot: int, rows: int, order: RowOrder
) -> InspectedSlot:
    policy = _find_slot_policy(spec, slot)
    settings = "default settings" if policy is None else slot_settings(policy)

    stored = shard.table(spec.name).export()
    in_slot = np.flatnonzero(stored.fids >> np.uint64(_SLOT_BITS) == slot)
    seen_s = stored.last_seen_s[in_slot]
    top_fids = (
        stored.fids[top_row_indexes(stored, in_slot, order, rows)].tolist() if in_slot.size else []
    )
    examples = [_inspect_row(shard, spec, fid) for fid in top_fids]
    return InspectedSlot(
        table=spec.name,
        slot=slot,
        settings=prefix_feature_names(shard.spec.features, spec.name, {slot: settings})[slot],
        rows=in_slot.size,
        oldest_seen_s=int(seen_s.min()) if in_slot.size else None,
        newest_seen_s=int(seen_s.max()) if in_slot.size else None,
        examples=sorted(examples, key=lambda row: row_sort_key(row, order))[:rows],
    )


def describe_optimizer(optimizer: Optimizer | MergeRule) -> str:
    """Describe an optimizer and its settings, using its name in job files."""
    # For example, "Adam(learning_rate=0.1, ...)" becomes "adam (learning_rate=0.1, ...)", with the repr's own ")".
    _, _, settings = repr(optimizer).partition("(")
    return f"{optimizer.name} ({settings}"
