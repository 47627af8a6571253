"""The item calls of the events service: updates go to the job's stream, and withdrawals to its coordinator.

A catalog update is a record that sets an item's attributes. A withdrawn item is not recommended. For each item and
cause of withdrawal, the change with the latest time wins, so a delayed or repeated change does no harm unless the times
are equal. An update can also withdraw or restore its item. That takes effect at once, before training reads the update.
"""

from __future__ import annotations

from collections import deque
from functools import cached_property
from typing import TYPE_CHECKING, Protocol

import pyarrow as pa
from xxhash import xxh3_64_hexdigest

from trilith.base.errors import PsError
from trilith.ingest import events_pb2 as pb
from trilith.ingest.errors import RecordsError, SinkError
from trilith.ingest.events_service.item_records import MAX_SKEW_US, ItemRecords
from trilith.ingest.events_service.payload import read_json_lines
from trilith.ingest.events_service.record_limits import find_oversized_records
from trilith.ingest.events_service.unsaved_changes import UnsavedChanges
from trilith.ingest.log.writer import SINGLE_USE
from trilith.model.assembly.catalog_updates import MARK
from trilith.ps.withdrawals import Cause, WithdrawalChange

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.events_service.stream_rules import StreamRules
    from trilith.ingest.log.streams import LogStreams
    from trilith.model.assembly.assemble import ExampleSpec

_DAY_US = 86_400_000_000
# How many recent update calls are remembered, so that a retry does not change the list of withdrawals again.
_MAX_APPLIED = 10_000


class EventsCoordination(Protocol):
    """The coordinator's interface for the events service. Calls raise PsError."""

    def forget(self, feature: str, ids: Sequence[str]) -> bool:
        """Delete IDs permanently. Return whether all shards and replicas have finished deleting them."""
        ...

    def change_withdrawals(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        """Save the changes. With `wait`, return only when the reachable replicas have them."""
        ...


class JobCatalog:
    """Updates, withdraws and restores the items of a job's catalog. Thread-safe.

    Methods raise RecordsError for an invalid request, and SinkError if the caller should retry.
    """

    def __init__(
        self, examples: ExampleSpec, rules: StreamRules, coordinator: EventsCoordination
    ) -> None:
        self._examples = examples
        self._update_rule = rules.updates
        # Updates go to the actions if the job joins, or else to its source. None means that it reads no stream here.
        self._stream = next(iter(rules.consumed_streams), None)
        self.coordinator = coordinator
        self._unsaved = UnsavedChanges()
        # The producer names of the recent update calls whose changes the coordinator has saved.
        self._applied: deque[str] = deque(maxlen=_MAX_APPLIED)

    @cached_property
    def _items(self) -> ItemRecords:
        return ItemRecords(self._examples)

    def update(
        self, request: pb.UpdateItemsRequest, streams: LogStreams, now_us: int
    ) -> pb.ItemsResponse:
        """Append catalog updates. Items that were withdrawn with `until_updated` become available again."""
        time_us = _call_time_us(request.event_ts_us, now_us)
        records = read_json_lines(request.json_lines)
        # Clients send an empty request to get the service's time, which they then use for all attempts of a call.
        if not records:
            return pb.ItemsResponse(event_ts_us=time_us)
        updates = self._items.to_updates(records)
        if self._stream is None:
            raise RecordsError(
                "the job does not train on this service's streams; write catalog updates to its source"
            )

        # Training recognizes updates by `rule`, so check that it will recognize these. Some rules accept a marker column.
        rule = self._update_rule
        rows = updates.records
        if rule is not None and rule.reads_marks:
            rows = rows.append_column(MARK, pa.array([True] * rows.num_rows))
        if rule is None or not rule.matches(rows).all():
            raise RecordsError(
                "the job cannot tell these updates from examples; it needs a feature that does not describe "
                "the item, no explode, and with negatives.draw, a feature that is an attribute of the item"
            )

        if oversized := find_oversized_records(self._stream, rows, None):
            raise RecordsError(f"{oversized[0]}; no item was changed")

        stamped = self._items.with_time(rows, time_us)
        changes = self._items.withdrawal_changes(stamped, time_us)
        # A retry has the same body and time, and so the same producer. The log drops its repeated sequence number 1.
        producer = SINGLE_USE + xxh3_64_hexdigest(request.json_lines, time_us)
        is_new = streams.stream(self._stream).append(stamped, producer, 1)
        if not is_new and producer in self._applied:
            # This call is a retry, so its changes were already applied. Repeating them could undo a later call's
            # changes, because a caller can give both calls the same event_ts_us.
            changes = []

        delay_warning = self._apply_ahead_of_training(changes)
        if not delay_warning:
            self._applied.append(producer)
        warning = "; ".join(filter(None, (*updates.notes, delay_warning)))
        return pb.ItemsResponse(items=len(records), warning=warning)

    def withdraw(self, request: pb.WithdrawItemsRequest, now_us: int) -> pb.ItemsResponse:
        time_us = _call_time_us(request.event_ts_us, now_us)
        cause = Cause.UNLISTED if request.until_updated else Cause.REQUESTED
        keys = cause.keys(self._items.identities(request.items))
        self._change([WithdrawalChange(keys, is_withdrawn=True, times_us=time_us)], wait=True)
        response = pb.ItemsResponse(items=len(keys))
        if request.until_updated and self._stream is None:
            response.warning = "the job's updates bypass this service; restore these items yourself"
        return response

    def restore(self, request: pb.RestoreItemsRequest, now_us: int) -> pb.ItemsResponse:
        time_us = _call_time_us(request.event_ts_us, now_us)
        items = self._items.identities(request.items)
        self._change([WithdrawalChange.restore(items, time_us)], wait=True)
        return pb.ItemsResponse(items=len(items))

    def prepare_append(self, stream: str, records: pa.RecordBatch, now_us: int) -> pa.RecordBatch:
        """Return the records to append, with exact times for catalog updates whose own times are coarse.

        Otherwise an update that has only today's date would count as older than all of today's item calls.
        """
        if self._examples.features.recommended is None or stream != self._stream:
            return records
        return self._items.refine_times(records, now_us)

    def observe_append(self, stream: str, records: pa.RecordBatch, now_us: int) -> str:
        """Withdraw or restore items as the catalog updates in `records` require. Return any warning. Never raises."""
        rule = self._update_rule
        if self._examples.features.recommended is None or rule is None or stream != self._stream:
            return ""
        changes, warning = self._items.read_appended(records, rule, now_us)
        return self._apply_ahead_of_training(changes, warning)

    def retry_unsaved(self) -> None:
        """Retry the withdrawal changes that the coordinator failed to save. Only one thread may call this."""
        self._unsaved.retry(lambda changes: self._change(changes, wait=False))

    def _apply_ahead_of_training(self, changes: Sequence[WithdrawalChange], *warnings: str) -> str:
        """Withdraw or restore items now, without waiting for training to read their catalog updates.

        If the coordinator fails, queue the changes for a retry and add a warning. Return all warnings as one string.
        """
        # At equal times the last change wins, so these changes must be repeated after any queued ones.
        must_queue = bool(changes and self._unsaved)
        try:
            if changes:
                self._change(changes, wait=False)
        except SinkError as error:
            must_queue = True
            warnings += (f"the records are stored, but their availability is delayed: {error}",)
        if must_queue:
            self._unsaved.add(changes)
        return "; ".join(filter(None, warnings))

    def _change(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        try:
            self.coordinator.change_withdrawals(changes, wait=wait)
        except PsError as error:
            raise SinkError(f"cannot save the list of withdrawn items: {error}") from error


def _call_time_us(requested_us: int, now_us: int) -> int:
    """Return an item call's own time, or `now_us` if it has none, which is sent as 0. Raises RecordsError."""
    if requested_us and not now_us - _DAY_US <= requested_us <= now_us + MAX_SKEW_US:
        raise RecordsError(f"event_ts_us must be within the last day; it is now {now_us}")
    return requested_us or now_us
