"""The base of learners that stand before another one and complete each batch for it by what shards know."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.ps.client import RoutingClient
from trilith.worker.learners import ForwardingLearner

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.worker.learners import Learner, Outcome, Ready


class UnderWay(NamedTuple):
    """What is to be known of ids after a batch, which shards may not have yet. order: of the ids, ascending."""

    fids: U64
    order: I64
    rows: F32


def under_way(fids: U64, rows: F32) -> UnderWay:
    """fids: unique."""
    return UnderWay(fids, np.argsort(fids), rows)


class PreparingLearner(ForwardingLearner):
    """A Learner that prepares batches in the order of the stream; the one that it is given learns them.

    Of what other workers learn at the same time it knows what these have pushed.
    """

    def __init__(self, learner: Learner, client: RoutingClient) -> None:
        super().__init__(learner)
        # Its own: no two threads may use one, and a learner may have a second thread.
        self._client = RoutingClient(client.shards)
        # By table, of each batch that was offered and not collected.
        self._under_way: deque[Mapping[str, UnderWay]] = deque()

    def offer(self, ready: Ready) -> None:
        """Raises what shards raise."""
        ready, kept = self._prepare(ready)
        self._under_way.append(kept)
        self._learner.offer(ready)

    def collect(self) -> Sequence[Outcome]:
        outcomes = self._learner.collect()
        for _ in outcomes:
            self._under_way.popleft()
        return outcomes

    def _prepare(self, ready: Ready) -> tuple[Ready, Mapping[str, UnderWay]]:
        """The batch as it is to be learned, and what is to be known of it meanwhile, by table."""
        raise NotImplementedError

    def _known(self, table: str, fids: U64) -> F32:
        """Rows of ids, float32[n, width], as they are after all that was offered."""
        rows = self._client.pull({table: fids})[table]
        for known in self._under_way:
            if table in known and len(known[table].fids):
                later = known[table]
                at = np.searchsorted(later.fids, fids, sorter=later.order)
                at = later.order[np.minimum(at, len(later.order) - 1)]
                found = later.fids[at] == fids
                rows[found] = self._after(table, rows[found], later.rows[at[found]])
        return rows

    def _after(self, table: str, rows: F32, later: F32) -> F32:
        """What rows are with what is known later."""
        del table, rows
        return later
