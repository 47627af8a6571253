"""The batch loop, which prefetches, predicts and trains until the stream ends or it is interrupted."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Protocol

from trilith.ingest.stream.prefetch import IDLE, Prefetcher
from trilith.model.models.recommender import Recommending
from trilith.ps.alignment import Membership
from trilith.ps.handle import AligningShard
from trilith.ps.kernels.counters import TICK_S
from trilith.ps.stream import stage_of
from trilith.worker.alignment import (
    MAX_DRIFT_S,
    MAX_WAIT_S,
    AlignedLearner,
    Alignment,
    LeftBehindError,
)
from trilith.worker.delayed_labels import DelayedLabels
from trilith.worker.enrichment import EnrichingLearner, LoggingLearner
from trilith.worker.example_learners import example_learner, has_local_shard
from trilith.worker.grain import Grain, trains_per_example
from trilith.worker.heartbeat import BEAT_S
from trilith.worker.learners import BatchLearner, flattened, with_lookups, without_lookups
from trilith.worker.pipeline import PipelinedLearner
from trilith.worker.recommender_learner import RecommenderLearner
from trilith.worker.retrieval_sampler import RetrievalSampler
from trilith.worker.step import Compensation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from pathlib import Path

    from trilith.model.features import FeatureLayout
    from trilith.model.features.enricher import Enricher
    from trilith.model.model import Model
    from trilith.model.retrieval_logs import RetrievalLog
    from trilith.ps.client import RoutingClient
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions
    from trilith.worker.assigned_stream import AssignedStream
    from trilith.worker.guard.settings import GuardSection
    from trilith.worker.heartbeat import Assignment
    from trilith.worker.learners import Learner, Ready
    from trilith.worker.metrics.spec import MetricsSpec
    from trilith.worker.retrieval_sampler import Recommends
    from trilith.worker.stages import Stages
    from trilith.worker.stream.aligned import Windows
    from trilith.worker.stream.preparation import Prepared
    from trilith.worker.waiting_folder import WaitingFolder

    # The remaining passes, each as its number and its training batches.
    Passes = Iterator[tuple[int, Iterator[Prepared]]]
    # land: wait for the calls in flight. drop: abandon them, because some will never return.
    Interruption = Literal["land", "drop"]


class OpenStream(Protocol):
    """A callable that opens stream partitions for training."""

    def __call__(
        self,
        partitions: Sequence[str],
        states: Sequence[Positions],
        skips: Skips,
        only_uneven: bool,
        is_over: Callable[[], bool],
        windows: Windows | None,
        /,
    ) -> Passes:
        """Open the partitions, and return an iterator of batches for each pass over the data.

        states: Each shard's stream offsets. Reading starts at the oldest.
        only_uneven: Read only the records that some shards have applied and others have not.
        is_over: Returns whether to end a live stream.
        windows: Aligns the stream with the streams of other workers, if there are any.
        """
        ...


# How long to wait for the stream before checking for other work.
_QUIET_S = 0.02


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """A worker's training settings. Most correspond to keys in the job file's `train` section.

    quarantine: This worker's file for rejected records. If None, they are only counted.
    staleness: How many pushes may be unacknowledged when a batch is pulled. 0 disables pipelining.
    beat_s, state_every_s: The heartbeat interval, and the maximum age of the reported metrics.
    lateness_us: The event-time lag at which an example counts as late.
    max_unusable: The largest allowed fraction of rejected records.
    learns_once: Whether to drop duplicate events.
    compensates: Whether to correct stale gradients (ADR 0070).
    make_recommender: For the top-k metrics of a model with serve.recommend (ADR 0094).
    waiting: Set if labels are delayed. The folder for what was served until they arrive (ADR 0096).
    """

    metrics: MetricsSpec
    quarantine: Path | None = None
    grain: Grain = "batch"
    prefetch_batches: int = 2
    staleness: int = 0
    passes: int = 1
    beat_s: float = BEAT_S
    state_every_s: float = 0.5
    lateness_us: int | None = None
    max_unusable: float | None = None
    guard: GuardSection | None = None
    learns_once: bool = False
    enrichers: Sequence[Enricher] = ()
    logs: tuple[RetrievalLog, ...] = ()
    compensates: bool = False
    batch_size: int = 1
    max_drift_s: float | None = None
    max_wait_s: float = MAX_WAIT_S
    make_recommender: Callable[[], Recommends] | None = None
    waiting: WaitingFolder | None = None


class BatchLoop:
    """The loop that trains a model on an assigned stream. The model must not be shared.

    The loop calls interruption() between batches, and continues while that returns None.
    """

    def __init__(
        self,
        model: Model,
        layout: FeatureLayout,
        open_stream: OpenStream,
        settings: WorkerSettings,
        stages: Stages,
    ) -> None:
        self._model = model
        self._recommends = isinstance(model, Recommending)
        self._layout = layout
        self._open_stream = open_stream
        self._settings = settings
        self._stages = stages
        make, k = settings.make_recommender, settings.metrics.ndcg_at
        self._sampler = None if make is None else RetrievalSampler(make(), k)
        # When the stream was last idle.
        self._quiet_s = 0.0
        # Whether the current learner trains one example at a time.
        self._is_by_example = False

    def learn(
        self,
        stream: AssignedStream,
        client: RoutingClient,
        interruption: Callable[[], Interruption | None],
        *,
        only_uneven: bool = False,
    ) -> bool:
        """Train until the stream partitions end (return True) or training is interrupted (return False).

        Call this once after each take_up(). Shard errors propagate, and read errors propagate after all
        earlier batches are trained on. Raises UnusableDataError if too many records are unusable.
        only_uneven: Train only on the records that some shards have applied and others have not.
        """
        own, is_left = stream.assignment, threading.Event()

        def is_over() -> bool:
            # A live stream calls this whenever it is idle.
            self._quiet_s = self._stages.clock.monotonic_s()
            return is_left.is_set()

        alignment = None if only_uneven else self._alignment(own, client, is_over)
        passes = self._open_stream(  # 3
            own.partitions, stream.states, own.skips, only_uneven, is_over, alignment
        )
        for number, batches in passes:
            # Validate on the first pass only. Later passes would inflate the metrics.
            stream.ledger.validating = number == 0
            learner = self.learner(client, own, alignment)
            try:
                ready = self.readied(batches, learner)
                if alignment is not None:
                    ready = alignment.guarded(ready)
                with Prefetcher(ready, depth=self._settings.prefetch_batches) as ahead:
                    try:
                        has_ended = self._follow(stream, ahead, learner, interruption)
                    finally:
                        is_left.set()  # before the prefetcher waits for its thread
            except LeftBehindError:
                return False
            finally:
                stream.leave(learner)
            if not has_ended:
                return False  # is_left stays set, so that an abandoned thread ends when its read returns
            is_left.clear()
        if only_uneven:
            return False
        if alignment is not None:
            alignment.finish()
        stream.ledger.check_usable(has_ended=True)
        return True

    def learner(
        self, client: RoutingClient, own: Assignment, alignment: Alignment | None = None
    ) -> Learner:
        """Return the learner for an assignment. Only one learner may be used at a time."""
        inner, enrichers = self._learner(client, own), self._settings.enrichers
        learner = inner if alignment is None else AlignedLearner(inner, alignment)
        if isinstance(inner, RecommenderLearner):
            learner = inner.planning(learner)
        if self._sampler is not None:
            learner = self._sampler.sampling(learner, client)
        if self._settings.logs:
            learner = LoggingLearner(learner, self._settings.logs)
        delayed = None
        if (waiting := self._settings.waiting) is not None:
            delayed = DelayedLabels(self._model, client, self._layout, enrichers, waiting)
        if enrichers or self._settings.learns_once or delayed is not None:
            learner = EnrichingLearner(learner, client, self._layout, enrichers, delayed)
        return learner

    def readied(self, batches: Iterable[Prepared], learner: Learner) -> Iterator[Ready]:
        """Yield the batches in the form that the learner takes."""
        if self._recommends or any(one.id_columns for one in self._settings.enrichers):
            return without_lookups(batches)  # the IDs are not needed, or not known yet
        if not learner.needs_lookups:
            return flattened(batches, self._layout)
        return with_lookups(batches, self._layout, flat=self._is_by_example)

    def _alignment(
        self, own: Assignment, client: RoutingClient, is_over: Callable[[], bool]
    ) -> Alignment | None:
        """Return a helper that keeps the workers in step by event time, or None if none is needed."""
        shard = client.shards[0]
        if not 0 < len(own.partitions) < own.partitions_in_job or not isinstance(
            shard, AligningShard
        ):
            return None
        settings, stage = self._settings, stage_of(own.partitions[0])
        drift_s = MAX_DRIFT_S if settings.max_drift_s is None else settings.max_drift_s
        is_exact = settings.enrichers or self._recommends or settings.waiting is not None
        membership = Membership(
            own.partitions,
            own.partitions_in_job,
            stage=int(stage is not None and stage[0] == "live"),
            batch_size=settings.batch_size,
            drift_ticks=None if is_exact else int(drift_s // TICK_S),
            timeout_s=settings.max_wait_s,
        )
        return Alignment(shard, own.generation, membership, self._stages.clock, is_over)

    def _learner(self, client: RoutingClient, own: Assignment) -> Learner:
        settings, stages, model = self._settings, self._stages, self._model
        if isinstance(model, Recommending):
            return RecommenderLearner(
                model, client, own.generation, stages, settings.metrics.ndcg_at
            )
        compensation, is_alone = None, len(own.partitions) >= own.partitions_in_job
        if settings.compensates and (settings.staleness or not is_alone):
            fields = max(1, self._layout.things)
            compensation = Compensation(fields, 1 if is_alone else settings.batch_size)
        shards, is_local = len(client.shards), has_local_shard(client)
        self._is_by_example = trains_per_example(settings.grain, shards, is_local=is_local)
        if self._is_by_example:
            return example_learner(
                model, self._layout, client, own.generation, stages, compensation
            )
        if settings.staleness == 0:
            return BatchLearner(model, client, own.generation, stages, compensation)
        return PipelinedLearner(
            model,
            client,
            staleness=settings.staleness,
            generation=own.generation,
            stages=stages,
            compensation=compensation,
        )

    def _follow(
        self,
        stream: AssignedStream,
        ahead: Prefetcher[Ready],
        learner: Learner,
        interruption: Callable[[], Interruption | None],
    ) -> bool:
        """Train on prefetched batches until they end (return True) or an interruption occurs."""
        in_flight = 0
        while (reason := interruption()) is None:
            try:
                ready = None if learner.is_full else self._read(ahead, learner)
            except StopIteration:
                _finish(stream, learner)
                return True
            except Exception:
                _finish(stream, learner)
                raise
            if ready is not None:
                # Fail before training on the batch if a group-by column is missing.
                stream.ledger.groups_of(ready.prepared.records)
                learner.offer(ready)
                in_flight += 1
                if not learner.is_full:
                    continue
            if learner.has_next:
                learner.advance()  # 4
            learned = learner.collect()
            stream.account(learned)
            in_flight -= len(learned)
            if learned:
                self._stages.moved()
            elif not in_flight:
                self._stages.moved(self._quiet_s)
            stream.ledger.check_usable()
        if reason == "land":
            learner.land()
            stream.account(learner.collect())
        return False

    def _read(self, ahead: Prefetcher[Ready], learner: Learner) -> Ready | None:
        clock = self._stages.clock
        began_s, self._stages.at = clock.monotonic_s(), "read"
        ready = ahead.next_within(0.0 if learner.has_next else _QUIET_S)
        self._stages.add("read", clock.monotonic_s() - began_s)
        return None if ready is IDLE else ready


def _finish(stream: AssignedStream, learner: Learner) -> None:
    """Train on all queued batches, and wait until the shards have applied their gradients."""
    while learner.has_next:
        learner.advance()
        stream.account(learner.collect())
    learner.land()
    stream.account(learner.collect())
