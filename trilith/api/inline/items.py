"""Update, withdraw and restore the items of an inline engine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.api.errors import warn
from trilith.ingest.events_service.item_records import ItemRecords
from trilith.ps.withdrawals import WithdrawalChange
from trilith.serving.recommend_messages import values_to_strings

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.api.inline.single_records import SingleRecords
    from trilith.engine.engine import Engine
    from trilith.serving.requests import FeatureValue

_BATCH_RECORDS = 1_024


class InlineItems:
    """The item calls of a Model. Methods raise RecordsError, and then change nothing. Not thread-safe."""

    def __init__(self, engine: Engine, runner: SingleRecords) -> None:
        self._engine = engine
        self._runner = runner
        self._reader = ItemRecords(engine.spec.examples)

    def update(self, records: Sequence[Mapping[str, Any]]) -> None:
        """Apply catalog updates to the model, and reverse the withdrawals and restorations that they contradict."""
        updates = self._reader.to_updates(records)
        for note in updates.notes:
            warn(note)
        for first in range(0, len(records), _BATCH_RECORDS):
            self._runner.apply_updates(updates.records.slice(first, _BATCH_RECORDS).to_pylist())

        # An update can list an item again or state its availability. It must override the list of withdrawals, even if
        # the model's clock is behind that of the job that stored the list. The time 0 is therefore a placeholder: a
        # change without a time follows all earlier ones. With `only_reverses`, it adds no entries for other items.
        if len(self._engine.withdrawals.current.keys):
            stamped = self._reader.with_time(updates.records, now_us=0)
            for change in self._reader.withdrawal_changes(stamped, now_us=0):
                self._change(change._replace(times_us=None, only_reverses=True))

    def withdraw(self, items: FeatureValue) -> None:
        identities = self._reader.identities(values_to_strings("items", items))
        self._change(WithdrawalChange.withdraw(identities))

    def restore(self, items: FeatureValue) -> None:
        identities = self._reader.identities(values_to_strings("items", items))
        self._change(WithdrawalChange.restore(identities))

    def _change(self, change: WithdrawalChange) -> None:
        served = self._engine.withdrawals
        served.update(served.current.apply([change]))
