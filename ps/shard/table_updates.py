"""Check and apply the part of a push that changes a shard's tables.

Shard.push() decides whether a push is new, and calls these steps in order. With many shards, a push has so few rows that
each Python call counts, so a step skips the rules that a table cannot need.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.gradients import check_row_values, check_summed_floats
from trilith.ps.merge_rules import MergeRule
from trilith.ps.shard.delay import correct_stale_gradients
from trilith.ps.shard.replaced_rows import ReplacedRows, renew_rows_in_use
from trilith.ps.table.checks import check_gradients, check_update

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import U64
    from trilith.ps.messages import ExamplePush, Push, RowGradients, StateUpdate
    from trilith.ps.shard.table_keys import TableKeys
    from trilith.ps.state.tables import StateTables
    from trilith.ps.table import Table

# Each push scans at least this many rows for expiry, or a multiple of the rows it touched. A full sweep
# therefore takes a fraction of the pushes that would fill the table.
_EXPIRY_FLOOR_ROWS = 1_024
_EXPIRY_ROWS_PER_FID = 2
# The last-seen time of imported rows that can expire. It is the largest possible time, so they last until the first
# batch with an event time replaces it (docs/design/checkpoints.md#import).
NOT_SEEN_S = (1 << 32) - 1


@dataclass(slots=True)
class PushMoment:
    """The time at which a shard applies a push.

    now_s: The shard's event time, including that of the push.
    version: The number of pushes that the shard has applied.
    delay: How many of those followed the batch's pull, or None if the job's pulls are never stale.
    """

    now_s: int
    version: int
    delay: int | None


class TableUpdates:
    """Applies gradients, trained rows and state updates to the tables of one shard."""

    def __init__(self, keys: TableKeys, state: StateTables) -> None:
        self._keys = keys
        self._state = state
        self._replaced = ReplacedRows()

        tables = keys.tables
        self._expiring = [table for table in tables.values() if table.spec.has_ttl]
        # Per-example training reads the clock of an embedding table even if no row can expire.
        self._lasting_embeddings = [
            table
            for name, table in tables.items()
            if name in keys.embeddings and not table.spec.has_ttl
        ]
        self._summed_floats = {
            name: table.spec.rule.summed_floats
            for name, table in tables.items()
            if isinstance(table.spec.rule, MergeRule) and table.spec.rule.summed_floats
        }

    def check(
        self, rows: Mapping[str, RowGradients], state: Mapping[str, StateUpdate], now_s: int
    ) -> int:
        """Raise the errors of Shard.push() unless the tables can take all updates. Return the number of IDs in `rows`."""
        trained: dict[Table, U64] = {}
        fid_count = 0
        for key, gradients in rows.items():
            table, has_state = self._keys.targets[key]
            check_gradients(table.pushed_widths, gradients, with_state=has_state)
            check_row_values(key, gradients)
            # A push may have rows of one table both with and without state.
            fids = np.append(trained[table], gradients.fids) if table in trained else gradients.fids
            table.check_capacity(fids, now_s=now_s)
            trained[table] = fids
            fid_count += gradients.fids.size

        if state:
            self.check_state(state, trained, now_s)
        return fid_count

    def check_state(
        self, state: Mapping[str, StateUpdate], trained: Mapping[Table, U64], now_s: int
    ) -> None:
        """Raise unless each state update is valid, and its table has capacity for its IDs.

        trained: The IDs that the same push trains. They count toward that capacity too.
        """
        for name, update in state.items():
            table = self._keys.tables[name]
            check_update(table.pushed_widths, update)
            if name in self._summed_floats:
                check_summed_floats(name, update.rows, self._summed_floats[name])
            fids = np.append(update.fids, trained[table]) if table in trained else update.fids
            table.check_capacity(fids, now_s=now_s)

    def apply_rows(self, push: Push, moment: PushMoment, salt: int) -> tuple[int, int]:
        """Apply the checked rows of a push, and return the sums of the results of Table.push()."""
        created = rejected = 0
        # The order matters if a table has two keys, and must not depend on the sender.
        for key in sorted(push.rows) if len(push.rows) > 1 else push.rows:
            table, has_state = self._keys.targets[key]
            gradients = push.rows[key]
            if table.rows.may_lose_rows:
                gradients = self._without_replaced_rows(table, gradients, push, moment)
            # Rows with state come from a worker's trained copy. They are not gradients, and need no correction.
            if not has_state:
                gradients = _correct_if_stale(table, gradients, push, moment)

            table_created, table_rejected = table.push(gradients, now_s=moment.now_s, salt=salt)
            created += table_created
            rejected += table_rejected
        return created, rejected

    def for_current_rows(
        self, table: Table, vectors: RowGradients, examples: ExamplePush, moment: PushMoment
    ) -> RowGradients:
        """Adapt the checked row gradients of a per-example push to the rows as they are now, as apply_rows() does."""
        vectors = self._without_replaced_rows(table, vectors, examples, moment)
        return _correct_if_stale(table, vectors, examples, moment)

    def _without_replaced_rows(
        self, table: Table, gradients: RowGradients, push: Push | ExamplePush, moment: PushMoment
    ) -> RowGradients:
        """Renew the rows that the batch has read, and clear the gradients of those that were removed since."""
        renew_rows_in_use(table, gradients, now_s=moment.now_s, covered_us=push.covered_us)
        return self._replaced.without_their_gradients(
            table, gradients, now_s=moment.now_s, version=moment.version, delay=moment.delay
        )

    def apply_state(self, state: Mapping[str, StateUpdate], moment: PushMoment) -> None:
        """Apply the checked state updates of a push, after its rows."""
        for name in self._keys.embeddings:
            if name in state:
                table = self._keys.tables[name]
                self._replaced.record_renewal(
                    table, state[name].fids, now_s=moment.now_s, version=moment.version
                )
        self._state.apply(state, moment.now_s)

    def expire_after_push(self, now_s: int, fid_count: int) -> None:
        """Advance the clocks, and expire rows in proportion to the number of IDs that a push has trained."""
        for table in self._lasting_embeddings:
            table.rows.advance_clock(now_s)
        for table in self._expiring:
            budget_rows = max(_EXPIRY_FLOOR_ROWS, _EXPIRY_ROWS_PER_FID * fid_count)
            table.expire(now_s=now_s, budget_rows=budget_rows)

    def start_ttl_of_imported_rows(self, now_s: int) -> None:
        """Mark the rows whose time is NOT_SEEN_S as seen at `now_s`."""
        for table in self._expiring:
            for rows in table.export_pieces():
                unseen = rows.last_seen_s == NOT_SEEN_S
                if unseen.any():
                    seen_s = np.full(unseen.sum(), min(now_s, NOT_SEEN_S), np.uint32)
                    table.upsert(
                        rows.fids[unseen], rows.weights[unseen], rows.state[unseen], seen_s
                    )

    def forget_removed_rows(self) -> None:
        """Forget which rows earlier pushes found missing. Call this after a rollback, when all workers pull again."""
        self._replaced = ReplacedRows()


def _correct_if_stale(
    table: Table, gradients: RowGradients, push: Push | ExamplePush, moment: PushMoment
) -> RowGradients:
    """Correct the gradients for staleness if other pushes were applied since their weights were pulled."""
    if push.origin is None or gradients.projections is None or not moment.delay:
        return gradients
    return correct_stale_gradients(gradients, table.pull(gradients.fids), push.origin.fields)
