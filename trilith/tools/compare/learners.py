"""Run several trials side by side in one process, each as its own LocalRun."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.clock import thread_cpu_s
from trilith.base.machine import available_cpus
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.ordering.passes import pass_number
from trilith.model.models.pytorch.device import Placement
from trilith.tools.compare.blocks import BlockSums
from trilith.tools.compare.shared_batches import SharedBatches
from trilith.tools.compare.trials import TrialOutcome, TrialProgress
from trilith.worker.metrics.slate_ranks import ranking_errors

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.base.clock import Clock
    from trilith.model.batch import Batch
    from trilith.tools.compare.early_stopping import TrialMonitor, TrialPruner
    from trilith.tools.compare.shared_batches import SharedTrialStream
    from trilith.tools.compare.trials import Trial
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.stream.micro_batch import MicroBatch

# Predictions of small batches are buffered and summed in groups of this size.
_COUNTED_TOGETHER = 4_096
_REPORTED_EVERY_S = 0.5
# How often to check for a stop request. The end of a trial is noticed at once.
_POLL_S = 0.05


def run_trials_locally(
    trials: Sequence[Trial],
    streams: Mapping[int, SharedTrialStream],
    stop: threading.Event,
    pruner: TrialPruner,
    clock: Clock,
    *,
    hashed: bool,
    on_progress: Callable[[Mapping[int, TrialProgress]], object] | None,
) -> dict[int, TrialOutcome]:
    """Run all trials in this process, which also reads their streams. See run_trials()."""
    stops = {trial.number: threading.Event() for trial in trials}
    pruner.on_stop = lambda number: stops[number].set()
    shared = {
        number: SharedBatches(
            stream.plan,
            stream.read,
            followers=sum(trial.stream == number for trial in trials),
            at_work=available_cpus(),
        )
        for number, stream in streams.items()
    }
    return run_trials(
        trials, shared, stops, stop, pruner, clock, hashed=hashed, on_progress=on_progress
    )


def run_trials(
    trials: Sequence[Trial],
    streams: Mapping[int, SharedBatches],
    stops: Mapping[int, threading.Event],
    stop: threading.Event,
    monitor: TrialMonitor,
    clock: Clock,
    *,
    hashed: bool,
    on_progress: Callable[[Mapping[int, TrialProgress]], object] | None,
) -> dict[int, TrialOutcome]:
    """Run the trials until their streams end or they are stopped, and return the results by trial number.

    streams: The shared batch streams, keyed by Trial.stream, each with one reader per trial.
    stops: An event per trial number that stops that trial. stop: An event that stops all trials.
    on_progress: Receives the progress twice a second. Raises a run's startup errors.
    """
    followers = dict.fromkeys(streams, 0)
    with ExitStack() as stack:
        learners: dict[int, _Learner] = {}
        for trial in trials:
            follower = followers[trial.stream]
            followers[trial.stream] += 1
            learner = _Learner(
                trial, clock, streams[trial.stream], follower, stops[trial.number], monitor
            )
            stack.callback(learner.close)
            learners[trial.number] = learner

        for learner in learners.values():
            learner.start()
        reported_s = clock.monotonic_s()
        while running := [learner for learner in learners.values() if learner.is_training]:
            if stop.is_set():
                for event in stops.values():
                    event.set()
            running[0].join(_POLL_S)
            if on_progress is not None and clock.monotonic_s() - reported_s >= _REPORTED_EVERY_S:
                reported_s = clock.monotonic_s()
                on_progress({number: learner.poll() for number, learner in learners.items()})
        return {number: learner.result(hashed=hashed) for number, learner in learners.items()}


class _Learner:
    """Trains one trial in a thread of its own, and sums its losses by block.

    The worker's thread records predictions during the run, and the trial's thread flushes the rest after it. poll() may
    run meanwhile. Call result() only after the trial's thread has ended.
    """

    def __init__(
        self,
        trial: Trial,
        clock: Clock,
        shared: SharedBatches,
        follower: int,
        stop: threading.Event,
        monitor: TrialMonitor,
    ) -> None:
        self._trial = trial
        self._stop = stop
        self._monitor = monitor
        self._shared = shared
        self._follower = follower

        number = trial.number
        plan = trial.plan
        self._sums = BlockSums(
            of_numbers=plan.train.metrics.of_numbers or plan.train.metrics.is_ranked,
            on_full=lambda blocks: monitor.record(number, blocks),
        )

        # The arguments of BlockSums.add() for each buffered batch.
        self._uncounted: list[tuple[I64, F32, F32, I64, F32 | None]] = []
        self._uncounted_examples = 0
        self._examples = 0
        self._training_s = 0.0
        self._error: Exception | None = None
        self._progress: RunProgress | None = None

        make_model = partial(Placement(number).make_model, plan.make_model)
        self._run = LocalRun(
            replace(plan, make_model=make_model, train=replace(plan.train, early_stopping=False)),
            clock=clock,
            serve=False,
            on_batch=self._record_predictions,
            open_stream=partial(shared.open_stream, follower),
        )
        self._thread = threading.Thread(
            target=self._run_training, name=f"setting-{number}", daemon=True
        )

    @property
    def is_training(self) -> bool:
        return self._thread.is_alive()

    def start(self) -> None:
        self._thread.start()

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    def close(self) -> None:
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join()
        self._run.close()

    def poll(self) -> TrialProgress:
        metrics = self._run.metrics.totals()
        loss = metrics.log_loss if metrics.errors is None else metrics.errors.mean_square
        if self._trial.plan.train.metrics.is_ranked:
            loss = None
        return TrialProgress(self._trial.name, self._examples, self.is_training, loss)

    def result(self, *, hashed: bool) -> TrialOutcome:
        return TrialOutcome(
            progress=self._progress or self._run.progress(),
            metrics=self._run.metrics,
            digest=self._run.digest() if hashed else None,
            blocks=self._sums.blocks(),
            learning_s=self._training_s,
            reading_s=self._shared.cpu_time_s,
            error=self._error,
        )

    def _run_training(self) -> None:
        try:
            self._progress = self._run.run(self._stop)
        except Exception as error:  # noqa: BLE001  reported with the results
            self._error = error
            self._progress = self._run.progress()
        finally:
            self._shared.remove_follower(self._follower)
            self._flush_predictions()
            at_end = self._error is None and not self._stop.is_set()
            self._monitor.end_trial(self._trial.number, at_end=at_end)

    def _record_predictions(self, records: MicroBatch, batch: Batch, predictions: F32) -> None:
        """Record a batch's predictions. Runs in the worker's thread."""
        self._examples += batch.size
        self._training_s = thread_cpu_s()
        # Only the first pass is scored, because the model has already trained on the examples of later passes.
        if batch.labels is None or not batch.size or pass_number(records.partitions[0]) > 0:
            return

        labels = batch.labels
        weights = batch.example_counts(batch.labels)
        if labels.ndim > 1:
            labels = labels[:, 0]
            predictions = predictions[:, 0]
        if self._trial.plan.train.metrics.is_ranked:
            # The blocks sum (prediction - label)^2. With the root of an error and a label of 0, that is the error.
            errors = ranking_errors(predictions, labels, records.slate_starts)
            predictions = np.sqrt(errors, dtype=np.float32)
            labels = np.zeros_like(labels)

        self._uncounted.append((records.places, predictions, labels, batch.event_ts_us, weights))
        self._uncounted_examples += batch.size
        if self._uncounted_examples >= _COUNTED_TOGETHER:
            self._flush_predictions()

    def _flush_predictions(self) -> None:
        waiting = self._uncounted
        self._uncounted = []
        self._uncounted_examples = 0
        if waiting:
            places, predictions, labels, event_ts_us, weights = zip(*waiting, strict=True)
            self._sums.add(
                np.concatenate(places),
                np.concatenate(predictions),
                np.concatenate(labels),
                np.concatenate(event_ts_us),
                None if weights[0] is None else np.concatenate(weights),
            )
