"""The item calls of the events service: updates go to the job's stream, and withdrawals to its coordinator."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import PsError
from trilith.ingest import events_pb2 as pb
from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import RecordsError, SinkError
from trilith.ingest.events_service.item_records import ItemRecords
from trilith.ingest.events_service.payload import read_json_lines
from trilith.ps.withdrawals import Cause, WithdrawalChange

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.ingest.events_service.stream_rules import StreamRules
    from trilith.ingest.log.streams import LogStreams
    from trilith.model.assembly.assemble import ExampleSpec


class EventsCoordination(Protocol):
    """The coordinator's interface for the events service. Calls raise PsError."""

    def forget(self, feature: str, ids: Sequence[str]) -> bool:
        """Delete IDs for good, and return whether the shards and replicas have completed that."""
        ...

    def change_withdrawals(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        """Save the changes. With `wait`, return only when the reachable replicas have them."""
        ...


class JobCatalog:
    """Changes a job's items. Methods raise RecordsError, or SinkError if they should be retried. Thread-safe."""

    def __init__(
        self, examples: ExampleSpec, rules: StreamRules, coordinator: EventsCoordination
    ) -> None:
        self._examples = examples
        self._update_rule = rules.updates
        self._stream = next(iter(rules.consumed_streams), None)
        self.coordinator = coordinator

    @cached_property
    def _items(self) -> ItemRecords:
        return ItemRecords(self._examples)

    def update(
        self, request: pb.UpdateItemsRequest, streams: LogStreams, now_us: int
    ) -> pb.ItemsResponse:
        """Append catalog updates, and restore those of their items that were withdrawn until an update."""
        if not (records := read_json_lines(request.json_lines)):
            return pb.ItemsResponse()
        updates = self._items.to_updates(records)
        if self._stream is None:
            raise RecordsError(
                "the job does not train on this service's streams; write catalog updates to its source"
            )
        if self._update_rule is None or not self._update_rule.matches(updates.records).all():
            raise RecordsError(
                "the job cannot tell these updates from examples; it needs a feature that does not describe "
                "the item, no explode, and with negatives.draw, an attribute value in each update"
            )
        stamped = self._items.with_time(updates.records, now_us)
        streams.stream(self._stream).append(stamped)
        relisted = WithdrawalChange(Cause.UNLISTED.keys(updates.items), is_withdrawn=False)
        self._change([relisted, *self._items.availability_changes(stamped)], wait=False)
        return pb.ItemsResponse(items=len(records), warning="; ".join(updates.notes))

    def withdraw(self, request: pb.WithdrawItemsRequest) -> pb.ItemsResponse:
        items = self._items.identities(request.items)
        self._change(
            [WithdrawalChange.withdraw(items, until_updated=request.until_updated)], wait=True
        )
        return pb.ItemsResponse(items=len(items))

    def restore(self, request: pb.RestoreItemsRequest) -> pb.ItemsResponse:
        self._change([WithdrawalChange.restore(self._items.identities(request.items))], wait=True)
        return pb.ItemsResponse(items=len(request.items))

    def observe_append(self, stream: str, records: pa.RecordBatch) -> str:
        """Apply the `available` attribute of appended catalog updates ahead of training. Return any warning.

        This never raises, because an append does not depend on the coordinator.
        """
        if (
            self._examples.features.recommended is None
            or self._update_rule is None
            or stream != self._stream
        ):
            return ""
        warning = self._items.invalid_value_warning(records, self._update_rule)
        if not self._items.states_availability(records):
            return warning
        updates = filter_rows(records, self._update_rule.matches(records))
        try:
            if updates.num_rows and (changes := self._items.availability_changes(updates)):
                self._change(changes, wait=False)
        except SinkError as error:
            delayed = f"the records are stored, but change availability only once they are trained on: {error}"
            return "; ".join(filter(None, [warning, delayed]))
        return warning

    def _change(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        try:
            self.coordinator.change_withdrawals(changes, wait=wait)
        except PsError as error:
            raise SinkError(f"cannot save the list of withdrawn items: {error}") from error
