"""Validate the arguments of item calls, and turn them into catalog updates and withdrawals.

The item calls are UpdateItems, WithdrawItems and RestoreItems. A catalog update is a record with an item and some of
its attributes, but no label or other feature. Clients can also append such records to the job's stream directly. A
feed's outside event is a user's event that belongs to no request. It may carry attributes of its item too.

The list of withdrawals (ps/withdrawals.py) has an entry for each item and cause, and the change with the latest time
wins. Updates affect two causes. UNLISTED lasts until the item is restored or updated, and UNAVAILABLE follows the
item's `available` column.
"""

from __future__ import annotations

import difflib
import math
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa

from trilith.base.errors import TrilithError
from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.python_records import values_to_column
from trilith.ingest.joiner.records import event_times, with_timestamps
from trilith.ingest.joiner.spec import TIME
from trilith.ingest.sources.memory import MemorySource
from trilith.ingest.sources.nested.stored_columns import find_column
from trilith.model.assembly.catalog_updates import CLEARED, read_cleared
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.errors import FeatureError
from trilith.model.features.entries import fids_to_values
from trilith.model.features.rows import InputRows
from trilith.model.fids import is_anonymous
from trilith.ps.withdrawals import Cause, WithdrawalChange

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.assembly.catalog_updates import UpdateRule

# How far the clock of a caller may be ahead of the events service's clock.
MAX_SKEW_US = 5_000_000


class ItemUpdates(NamedTuple):
    """Valid catalog updates, the identities of their items, and warnings about their values."""

    records: pa.RecordBatch
    items: I64
    notes: Collection[str]


class ItemRecords:
    """Reads the items of a model. Methods raise RecordsError for invalid input. Thread-safe.

    column: The column of the item. attributes: The raw columns of its attributes.
    """

    def __init__(self, examples: ExampleSpec) -> None:
        spec = examples.features
        if spec.recommended is None:
            raise RecordsError(
                "this model recommends no items; use the model kind recommender, or set serve.recommend"
            )

        [self._item] = (
            feature for feature in spec.fid_features if feature.name == spec.recommended
        )
        attributes = [
            feature for feature in spec.features if feature.attribute_of == spec.recommended
        ]
        features = (self._item, *attributes)
        # From here on, `spec` has only the item and its attributes. The item comes first.
        spec = spec.restricted_to(features)
        self.column, *self.attributes = spec.columns
        # Matches only catalog updates, including an item without attributes. It is None if the job cannot tell
        # updates from examples.
        self._catalog_rule = examples.unskipped_rule
        self._all_columns = examples.features.columns
        self._removed_columns = examples.features.removed_inputs

        # The columns from which each computed attribute is computed, apart from the item's ID.
        self._computed_inputs = {
            column.name: {*column.of} - {self.column}
            for column in spec.computed
            if any(column.name in feature.columns for feature in attributes)
        }

        # Leave out the features with dependencies, because only training runs text encoders.
        spec = replace(spec, features=tuple(f for f in features if not f.dependencies))
        self._examples = replace(examples, features=spec)

    def identities(self, items: Sequence[Any]) -> I64:
        """Return the 48-bit identities of item IDs."""
        column = values_to_column(self.column, [*items])
        rows = self._input_rows(pa.RecordBatch.from_pydict({self._item.columns[0]: column}))
        try:
            fids = self._item.extract(rows, {}).fids
        except FeatureError as error:
            raise RecordsError(str(error)) from error

        # The indexes of the items that the feature has rejected, or that have no ID.
        invalid = [*rows.rejections, *np.flatnonzero(is_anonymous(fids))]
        if invalid:
            raise RecordsError(
                f"{self.column} is {items[invalid[0]]!r:.50} at index {invalid[0]}; send an item's ID"
            )
        return fids_to_values(fids)

    def to_updates(self, records: Sequence[Mapping[str, Any]]) -> ItemUpdates:
        """Convert records with an item and some attributes to catalog updates. None and "" clear an attribute."""
        known = [self.column, *self.attributes]
        # A sender may still include attributes that the job has removed.
        accepted = [*known, *self._removed_columns]
        # The prefixes of dotted columns, such as "a" and "a.b" for "a.b.c". Callers may send them as nested objects.
        parents = {name[:dot] for name in accepted for dot in range(len(name)) if name[dot] == "."}
        if parents:
            records = [dict(_flatten(record, parents.difference(accepted))) for record in records]
        names = set[str]().union(*records)
        _reject_unknown_fields(names.difference(self._removed_columns), known)

        items = self.identities([record.get(self.column) for record in records])
        values = {name: [record.get(name) for record in records] for name in known if name in names}
        batch = pa.RecordBatch.from_pydict(
            {name: values_to_column(name, column) for name, column in values.items()}
        )

        try:
            columns = self._select_columns(batch)
            computed, _ = self._examples.features.with_computed_columns(columns)
            cleared = self._cleared_columns(records, computed)
            bad_rows = self._examples.assemble_updates(columns, np.zeros_like(items)).bad_rows
        except FeatureError as error:
            raise RecordsError(str(error)) from error
        if bad_rows:
            item = records[bad_rows[0].row][self.column]
            raise RecordsError(
                f"item {item!r:.50}: {bad_rows[0].reason} (found {bad_rows[0].value})"
            )

        rows = self._input_rows(computed)
        if self._examples.availability is not None:
            self._examples.availability.read(rows)  # adds its warnings to rows.notes
        # The column CLEARED lists the names of the columns that each record clears, separated by tabs.
        if any(cleared):
            batch = batch.append_column(CLEARED, pa.array(map("\t".join, cleared), pa.string()))
        return ItemUpdates(batch, items, rows.notes)

    def _cleared_columns(
        self, records: Sequence[Mapping[str, Any]], computed: pa.RecordBatch
    ) -> list[list[str]]:
        """Return the raw and computed columns that each record clears.

        The inputs of a computed attribute are not stored, so a record must have all of them to change it.
        """
        cleared = [[name for name in record if _is_empty(record[name])] for record in records]
        for name, inputs in self._computed_inputs.items():
            results = computed[name].to_pylist()
            for record, result, cleared_names in zip(records, results, cleared, strict=True):
                omitted = inputs.difference(record)
                if not omitted:
                    if _is_empty(result):
                        cleared_names.append(name)
                    continue

                # A record may also omit all inputs, provided that the function then gives no value.
                is_left_unchanged = omitted == inputs and (_is_empty(result) or result == [])
                if not is_left_unchanged:
                    raise RecordsError(
                        f"item {record[self.column]!r:.50}: {name} would be computed without "
                        f"{', '.join(sorted(omitted))}; send all its inputs, or send none and make "
                        "its function return None for missing values"
                    )
        return cleared

    def with_time(self, records: pa.RecordBatch, now_us: int) -> pa.RecordBatch:
        """Add the arrival time to updates, also in the column of the job's event time."""
        time = self._examples.event_time
        values = dict[str, Any]({TIME: now_us})
        if isinstance(time, EventTimeSpec) and time.column != TIME:
            values[time.column] = _exact_time(now_us)
        for name, value in values.items():
            records = records.append_column(name, pa.repeat(value, records.num_rows))
        return records

    def refine_times(self, records: pa.RecordBatch, now_us: int) -> pa.RecordBatch:
        """Give appended catalog updates their arrival time, if their own time is only a coarser form of it.

        With the format "%Y-%m-%d", an update that is dated today means midnight, so it would precede all of today's
        item calls. If its arrival time (event_ts_us) gives the same string in that format, the exact arrival time
        replaces the date. Other records keep their times.
        """
        time = self._examples.event_time
        rule = self._catalog_rule
        # Only a strftime format can be coarse in this way. Other formats, such as "ms", have no "%".
        if not (rule and isinstance(time, EventTimeSpec) and "%" in time.format):
            return records
        index = records.schema.get_field_index(time.column)
        if index < 0:
            return records
        is_update = rule.matches(records)
        if not is_update.any():
            return records

        values = records.column(index).to_pylist()
        if not all(isinstance(value, str | int | None) for value in values):
            return records
        texts = [None if value is None else str(value) for value in values]

        arrivals_us, is_known = event_times(records, now_us + MAX_SKEW_US)
        zone = ZoneInfo(time.zone) if time.zone else UTC
        for row in np.flatnonzero(is_update & is_known & (arrivals_us > 0)).tolist():
            arrival = datetime.fromtimestamp(arrivals_us[row] // 1_000_000, zone)
            if texts[row] == arrival.strftime(time.format):
                texts[row] = _exact_time(int(arrivals_us[row]))
        return records.set_column(index, time.column, pa.array(texts, pa.string()))

    def read_appended(
        self, records: pa.RecordBatch, rule: UpdateRule, now_us: int
    ) -> tuple[list[WithdrawalChange], str]:
        """Return the changes that appended updates make, and a warning about those that training will quarantine.

        rule: The stream's test for updates. Unlike `_catalog_rule`, it may also match a feed's outside events.
        """
        # An attribute such as "a.b" may arrive as the column "a.b", or inside the column "a".
        attribute_columns = {
            *self.attributes,
            *(name.partition(".")[0] for name in self.attributes),
        }
        mask = rule.matches(records)
        # An outside event can change availability only through an attribute. If the batch has no attribute column,
        # only the catalog updates matter.
        if self._catalog_rule and attribute_columns.isdisjoint(records.schema.names) and mask.any():
            mask &= self._catalog_rule.matches(records)
        if not mask.any():
            return [], ""

        try:
            columns = self._select_columns(filter_rows(records, mask))
            bad = self._examples.assemble_updates(columns, np.zeros(mask.sum(), np.int64)).bad_rows
            # A bad row's number counts only the updates, so map it back to a row of `records`.
            update_rows = np.flatnonzero(mask)
            mask[update_rows[[bad_row.row for bad_row in bad]]] = False
            changes = self.withdrawal_changes(filter_rows(records, mask), now_us)
        except TrilithError as error:
            return [], f"the job cannot apply these catalog updates: {error}"

        if not bad:
            return changes, ""
        return changes, (
            f"the job will quarantine {len(bad):,} record(s): {bad[0].reason} "
            f"(found {bad[0].value}); send them again with valid values"
        )

    def withdrawal_changes(self, updates: pa.RecordBatch, now_us: int) -> list[WithdrawalChange]:
        """Return the changes that valid catalog updates make to the list of withdrawn items.

        An update lists its item again, and its `available` column may withdraw or restore the item. That column
        needs event times, because servers must be able to tell whether the model has a later value.
        """
        if not updates.num_rows or self._catalog_rule is None:
            return []

        availability = self._examples.availability
        time = self._examples.event_time
        if isinstance(time, EventTimeSpec):
            columns = with_timestamps(self._select_columns(updates, TIME, time.column), time)
        else:
            columns = self._select_columns(updates)
        rows = self._input_rows(self._examples.features.with_computed_columns(columns)[0])
        items = fids_to_values(self._item.extract(rows, {}).fids)

        # With only_reverses, this ends existing UNLISTED withdrawals, and adds no entries for other items.
        relisted = Cause.UNLISTED.keys(items[self._catalog_rule.matches(updates)])
        changes = [
            WithdrawalChange(relisted, is_withdrawn=False, times_us=now_us, only_reverses=True)
        ]

        if availability is not None and isinstance(time, EventTimeSpec):
            times_us = EventTimeSpec(time.column).extract(rows)
            # A record states its availability if it has a value in that column or clears it, and is not rejected.
            is_stated, is_unavailable = availability.read(rows)
            cleared = read_cleared(rows, [availability.feature])
            if cleared is not None:
                is_stated |= cleared[availability.feature.name].astype(np.bool_)
            is_stated[[*rows.rejections]] = False
            # Ignore "available" with a time in the future. Training may reject that record, but its time would win
            # against later withdrawals, and keep the item available for good.
            is_in_future = times_us > now_us + MAX_SKEW_US
            is_stated &= is_unavailable | ~is_in_future
            keys = Cause.UNAVAILABLE.keys(items[is_stated])
            changes.append(WithdrawalChange(keys, is_unavailable[is_stated], times_us[is_stated]))
        return [change for change in changes if len(change.keys)]

    def _select_columns(self, records: pa.RecordBatch, *more: str) -> pa.RecordBatch:
        """Return the columns of all features as a source reads them, with nulls for those that are absent."""
        names = [*dict.fromkeys([*self._all_columns, CLEARED, *more])]
        for name in names:
            if find_column(records.schema, name) is None:
                records = records.append_column(name, pa.nulls(records.num_rows))
        return MemorySource(pa.Table.from_batches([records]), names).select_columns(records)

    def _input_rows(self, columns: pa.RecordBatch) -> InputRows:
        times_us = np.zeros(columns.num_rows, np.int64)
        return InputRows(columns, times_us, self._examples.features.missing)


def _reject_unknown_fields(names: set[str], known: Sequence[str]) -> None:
    unknown = min(names.difference(known), default=None)
    if unknown is not None:
        nearest = difflib.get_close_matches(unknown, known, 1)
        hint = f", did you mean {nearest[0]!r}?" if nearest else "."
        raise RecordsError(
            f"items have no field {unknown!r:.50}{hint} Send only: {', '.join(known)}"
        )


def _exact_time(time_us: int) -> str:
    """Return a time in the spelling that every event_time.format accepts."""
    time = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=time_us)
    return time.isoformat(timespec="microseconds")


def _flatten(
    record: Mapping[str, Any], parents: Collection[str], prefix: str = ""
) -> Iterator[tuple[str, Any]]:
    """Yield a record's fields, with the members of the objects `parents` under their dotted names."""
    for key, value in record.items():
        name = f"{prefix}{key}"
        if name in parents and isinstance(value, dict):
            yield from _flatten(value, parents, f"{name}.")
        else:
            yield name, value


def _is_empty(value: object) -> bool:
    if isinstance(value, float):
        return math.isnan(value)
    return value is None or (isinstance(value, str) and not value)
