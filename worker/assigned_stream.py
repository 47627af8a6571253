"""The partitions that a worker owns under one assignment: where shards stand, and what was counted.

Shards may stand at different positions, and former owners may still send. How every shard gets every
record exactly once all the same:

1. have every shard refuse what former owners still send
2. read where the shards stand
3. read the stream from the oldest of these positions, no batch straddling any of them
4. push, in order; a shard ignores what it has applied

After any failure this begins again at 1. Steps 3 and 4 are those of worker.batch_loop.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import NotLeadingError, ShardUnavailableError
from trilith.ingest.sources.passes import name_in_pass
from trilith.ps.client import RoutingClient
from trilith.ps.stream import oldest
from trilith.worker.ledger import Ledger
from trilith.worker.metrics.heads import new_metrics
from trilith.worker.step import spans_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ps.handle import ShardHandle
    from trilith.ps.stream import Positions, Spans
    from trilith.worker.frozen_model import FrozenModel
    from trilith.worker.guard.observer import StreamObserver
    from trilith.worker.heartbeat import Assignment
    from trilith.worker.learners import Learner, Outcome
    from trilith.worker.ledger import BatchObserver
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.quarantine import Quarantine
    from trilith.worker.state import WorkerState

# Calls that were given up have a deadline of their own, ten seconds as a rule.
_SWEEP_S = 15.0


class AssignedStream:
    """One assignment's share of the stream; one thread's own.

    Metrics begin at nothing; what was counted when the assignment was made is not counted again.
    event_ts_us: the largest event time learned from. batches: how many were accounted for. standings: where
    each shard stood at take_up().
    """

    def __init__(
        self,
        assignment: Assignment,
        metrics: MetricsSpec,
        quarantine: Quarantine,
        *,
        passes: int,
        lateness_us: int | None = None,
        max_unusable: float | None = None,
        before: AssignedStream | None = None,
        on_batch: BatchObserver | None = None,
        frozen: FrozenModel | None = None,
        observer: StreamObserver | None = None,
    ) -> None:
        """before: the stream owned until now. Its pushes in doubt, of partitions that stay, are counted
        here once it is known what became of them. on_batch: sees every batch that was learned from.
        frozen: the model to compare with; None: none. observer: sums up what is learned from, for the guard.
        """
        known = assignment.state
        self.assignment = assignment
        self.event_ts_us = 0
        self.batches = 0
        self.standings: Sequence[Positions] = ()
        self.ledger = Ledger(
            new_metrics(metrics),
            quarantine,
            lateness_us=lateness_us,
            max_unusable=max_unusable,
            on_batch=on_batch,
            frozen=frozen,
            observer=observer,
        )
        if observer is not None:
            observer.begin()
        if known is not None and assignment.continues:
            self.ledger.restore(known)
        else:
            self.ledger.begin_at(known)
        self._frozen = frozen
        self._passes = passes
        # Whether all shards have taken all that was pushed since take_up().
        self._is_settled = False
        # By partition, the position up to which some shard lacks what others have.
        self.uneven: dict[str, int] = {}
        # Pushes of which nobody knows, with what was predicted when they were made.
        self._doubts: dict[Spans, Outcome] = {}
        self._left_behind: Learner | None = None
        if before is not None:
            doubts, self._left_behind = before._doubts, before._left_behind  # noqa: SLF001
            # With other ranges to skip, the same spans hold other examples.
            names = set(self._names() if before.assignment.skips == assignment.skips else ())
            self._doubts = {
                spans: outcome
                for spans, outcome in doubts.items()
                if all(span.partition in names for span in spans)
            }

    @property
    def state(self) -> WorkerState:
        """What has become of the partitions under this assignment: a copy."""
        return self.ledger.state()

    @property
    def counted(self) -> Positions:
        """By partition, the position up to which nothing is left to count. What all shards had at take_up()
        was counted by the worker that pushed it, or never will be.
        """
        counted, all_had = dict(self.ledger.positions), oldest(self.standings)
        for name in self._names():
            if name in all_had:
                counted[name] = max(all_had[name], counted.get(name, 0))
        return counted

    @property
    def is_even(self) -> bool:
        """Whether all shards that were taken up stand at the same positions, nothing being under way."""
        return self._is_settled and not self.uneven

    def take_up(self, shards: Sequence[ShardHandle], suspects: list[int]) -> RoutingClient:
        """Become the owner at these shards, and learn where they stand.

        suspects: the numbers of those that do not answer are added to it. Raises what shards raise.
        """
        self._is_settled = False
        if self._left_behind is not None:
            self._left_behind.sweep(_SWEEP_S)
            self._left_behind = None
        _fence(shards, self._names(), self.assignment.generation, suspects)  # 1
        client = RoutingClient(shards)
        self.standings = client.all_positions()  # 2
        newest, lowest = self._newest(), oldest(self.standings)
        self.uneven = {name: at for name, at in newest.items() if at > lowest[name]}
        self._settle_doubts()
        self._is_settled = True
        if self._frozen is not None:
            self._frozen.begin(shards)
        return client

    def names_of(self, partition: str) -> list[str]:
        """What a partition is called in each pass."""
        return [name_in_pass(partition, number) for number in range(self._passes)]

    def account(self, outcomes: Iterable[Outcome]) -> None:
        """Take down what became of batches, in order."""
        for prepared, learned in outcomes:
            spans = spans_of(prepared.batch)
            if self._doubts:
                first = self._doubts.pop(spans, None)
                # What was predicted first was predicted before anything of the batch was learned.
                learned = learned if first is None else first.learned
            self.ledger.account(prepared, learned)
            self.event_ts_us = max(self.event_ts_us, int(prepared.batch.event_ts_us.max(initial=0)))
            self.batches += 1
            for span in spans if self.uneven else ():
                if span.end >= self.uneven.get(span.partition, span.end + 1):
                    del self.uneven[span.partition]

    def leave(self, learner: Learner) -> None:
        """A learner is used no more: account for what it has done, and remember what is in doubt."""
        settled, doubtful = learner.close()
        self.account(settled)
        for outcome in doubtful:
            self._doubts.setdefault(spans_of(outcome.prepared.batch), outcome)
        if doubtful:
            self._is_settled = False
            self._left_behind = learner

    def _names(self) -> list[str]:
        return [name for one in self.assignment.partitions for name in self.names_of(one)]

    def _newest(self) -> Positions:
        """Of the own partitions, where the shard stands that is furthest on."""
        own = set(self._names())
        return {
            name: max(each[name] for each in self.standings)
            for name in (self.standings[0] if self.standings else ())
            if name in own
        }

    def _settle_doubts(self) -> None:
        """Count what turns out to have been applied by all shards, though none has said so."""
        lowest = oldest(self.standings)
        for spans, outcome in list(self._doubts.items()):
            if all(span.end <= lowest.get(span.partition, 0) for span in spans):
                self.account([outcome])


def _fence(
    shards: Sequence[ShardHandle], names: Sequence[str], generation: int, suspects: list[int]
) -> None:
    """Have every shard that answers refuse earlier owners; raises for those that do not."""
    failure: ShardUnavailableError | NotLeadingError | None = None
    for number, shard in enumerate(shards):
        try:
            shard.fence(dict.fromkeys(names, generation))
        except (ShardUnavailableError, NotLeadingError) as error:
            suspects.append(number)
            failure = error
    if failure is not None:
        raise failure
