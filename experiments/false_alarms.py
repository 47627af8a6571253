"""Replay real logs as live streams, and measure the loss that the guard's false alarms cost.

The replay uses the workers' observer, the guard and its rollback decision with their default settings, on the clock of
the log. It replaces only the coordinator: a checkpoint is taken at the end of each window, and no operator responds.
"""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from experiments.finding import Finding, Table
from experiments.online_model import OnlineModel
from experiments.plots import panels
from experiments.streams import DAY_S, LABEL, TIME, feature_columns, log_loss
from experiments.timed_logs import LOGS, NUMERIC_LOGS, TimedLog
from trilith.base.machine import available_cpus
from trilith.model.assembly.assemble import select_rows
from trilith.worker.guard.guard import Guard
from trilith.worker.guard.observation import Observation, ObservedColumns
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection

if TYPE_CHECKING:
    from experiments.finding import Effort
    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Batch

_SETTINGS = GuardSection()
_WINDOW_US = round(_SETTINGS.window_s * 1e6)
# The model trains one example at a time, so the size of its batches only affects the speed of the replay.
_BATCH = 1024
# A job checks the open window twice a second. The replay checks it after these shares of its time, unless the window
# has so few records that it adds little to the check of the closed window.
_OPEN_CHECKS = (0.1, 0.25, 0.5, 0.75)
_LEAST_OPEN_RECORDS = 30


class Outcome(NamedTuple):
    """The result of one log. `held` and `skipped` are shares of its records."""

    records: int
    holds: int
    held: float
    skipped: float
    unguarded_loss: float
    guarded_loss: float

    @property
    def cost(self) -> float:
        """The relative rise of the loss."""
        return self.guarded_loss / self.unguarded_loss - 1


class _TrainedBatch(NamedTuple):
    """The examples from offset `begin` on, with their predictions before and after train.floor."""

    begin: int
    batch: Batch
    unshrunk: F32
    predictions: F32


def _new_model(log: TimedLog) -> OnlineModel:
    features = [
        {"name": name, "kind": "numeric" if name in log.numbers else "categorical"}
        for name in feature_columns(log.records)
    ]
    label = {"column": LABEL, "loss": log.loss}
    return OnlineModel(features=features, model={"kind": "fm"}, label=label)


def _train(model: OnlineModel, log: TimedLog, begin: int, end: int) -> F32:
    """Train on a range of records, and return their predictions from before training."""
    batches = (_train_batch(model, log, at, end) for at in range(begin, end, _BATCH))
    return np.concatenate([np.empty(0, np.float32), *(batch.predictions for batch in batches)])


def _train_batch(model: OnlineModel, log: TimedLog, begin: int, end: int) -> _TrainedBatch:
    prepared, learned = model.train_batch(log.records.slice(begin, min(_BATCH, end - begin)))
    if learned.probabilities is None:
        raise RuntimeError(f"a batch was dropped: {learned.dropped}")
    unshrunk = learned.probabilities if learned.unshrunk is None else learned.unshrunk
    return _TrainedBatch(begin, prepared.batch, unshrunk, learned.probabilities)


class GuardedReplay:
    """A serving job with the default guard, which reads one log.

    served: The prediction that users got for each record.
    is_held, is_skipped: Whether each record was predicted during a hold, and whether a rollback removed it.
    """

    def __init__(self, log: TimedLog) -> None:
        self._log = log
        self._times_us: I64 = log.records[TIME].to_numpy()
        self.served = np.zeros(len(log.records), np.float32)
        self.is_held = np.zeros(len(log.records), np.bool_)
        self.is_skipped = np.zeros(len(log.records), np.bool_)
        self.holds = 0

        # The job has read the records before `_offset`. The model trains ahead of that, by up to one batch.
        self._model = _new_model(log)
        self._offset = 0
        self._ahead: _TrainedBatch | None = None
        # The last good checkpoint precedes the records from `_good_offset` on. Its model is trained only when a hold
        # needs it, and has reached `_good_trained`.
        self._good_model = _new_model(log)
        self._good_offset = 0
        self._good_trained = 0
        self._is_holding = False
        self._awaits_evaluation = False

        self._now_s = 0.0
        self._columns = ObservedColumns.from_layout(self._model.layout, self._model.metrics_spec)
        self._guard = Guard(self._columns, _SETTINGS)
        self._observer = StreamObserver(self._columns, _SETTINGS, lambda: self._now_s)
        self._empty = Observation.empty(self._columns)

    def run(self) -> None:
        """Read the whole log, including the windows without records."""
        numbers = range(self._times_us[0] // _WINDOW_US, self._times_us[-1] // _WINDOW_US + 1)
        ends = np.searchsorted(self._times_us, (np.array(numbers) + 1) * _WINDOW_US)
        for number, end in zip(numbers, ends.tolist(), strict=True):
            self._check_window(number, end)

    def _check_window(self, number: int, end: int) -> None:
        """Read and check the window that ends at the offset `end`, and act as the coordinator does."""
        guard = self._guard
        begin = self._offset
        if end - begin >= _LEAST_OPEN_RECORDS:
            for share in _OPEN_CHECKS:
                until = int(np.searchsorted(self._times_us, round((number + share) * _WINDOW_US)))
                if guard.check_window(number, self._read(number, until), share):
                    self._hold()

        guard.close_window(number, self._read(number, end))
        if guard.alarms or guard.has_learned(number):
            self._awaits_evaluation = False

        if not self._is_holding:
            if guard.alarms:
                self._hold()
            elif not guard.has_unchecked_records:
                self._good_offset = begin
        elif guard.is_rollback_due:
            self._roll_back()
        elif not (guard.alarms or guard.is_tainted or self._awaits_evaluation):
            self._is_holding = False
            guard.incident = None

    def _read(self, number: int, end: int) -> Observation:
        """Serve and train on the records before the offset `end`, and return the statistics of window `number`."""
        if self._is_holding and end > self._offset:
            records = self._log.records.slice(self._offset, end - self._offset)
            self.served[self._offset : end] = self._good_model.predict(records)
            self.is_held[self._offset : end] = True

        while self._offset < end:
            ahead = self._ahead
            if ahead is None or self._offset == ahead.begin + ahead.batch.size:
                ahead = _train_batch(self._model, self._log, self._offset, len(self._times_us))
                self._ahead = ahead
            rows = np.arange(self._offset - ahead.begin, min(end - ahead.begin, ahead.batch.size))
            if not self._is_holding:
                self.served[ahead.begin + rows] = ahead.predictions[rows]
            self._offset += len(rows)
            self._now_s = self._times_us[self._offset - 1] / 1e6
            self._observer.observe(select_rows(ahead.batch, rows), ahead.unshrunk[rows], None)
        return self._observer.snapshot().windows.get(number, self._empty)

    def _hold(self) -> None:
        if self._is_holding:
            return
        self._is_holding = True
        self.holds += 1

        # Train on each run of records that no rollback has removed.
        is_kept = ~self.is_skipped[self._good_trained : self._good_offset]
        edges = self._good_trained + np.flatnonzero(np.diff(is_kept, prepend=False, append=False))
        for begin, end in edges.reshape(-1, 2).tolist():
            _train(self._good_model, self._log, begin, end)
        self._good_trained = self._good_offset

    def _roll_back(self) -> None:
        self.is_skipped[self._good_offset : self._offset] = True
        self._model = _new_model(self._log)
        self._model.restore(self._good_model)
        self._ahead = None
        self._guard.forget_anomalies()
        self._awaits_evaluation = True


def _busiest_days(log: TimedLog, days: int) -> TimedLog:
    """Return the stretch of a log that has the most records in the given number of days."""
    times_us = log.records[TIME].to_numpy()
    ends = np.searchsorted(times_us, times_us + days * DAY_S * 1_000_000)
    begin = int(np.argmax(ends - np.arange(len(ends))))
    return log._replace(records=log.records.slice(begin, ends[begin] - begin))


def _mean_loss(predictions: F32, log: TimedLog) -> float:
    """Return the log loss, or the mean squared error if the label is numeric."""
    if log.loss == "logistic":
        return log_loss(predictions, log.records)
    errors = predictions.astype(np.float64) - log.records[LABEL].to_numpy()
    return float(np.mean(errors**2))


def measure(log: TimedLog) -> Outcome:
    """Replay a log with and without the guard."""
    unguarded = _train(_new_model(log), log, 0, len(log.records))
    replay = GuardedReplay(log)
    replay.run()
    return Outcome(
        records=len(log.records),
        holds=replay.holds,
        held=float(replay.is_held.mean()),
        skipped=float(replay.is_skipped.mean()),
        unguarded_loss=_mean_loss(unguarded, log),
        guarded_loss=_mean_loss(replay.served, log),
    )


def _measure_named(name: str, days: int) -> Outcome:
    return measure(_busiest_days((LOGS | NUMERIC_LOGS)[name](), days))


def _pooled(outcomes: list[Outcome]) -> Outcome:
    """Return the outcome of all records together."""
    records, holds, *shares = np.array(outcomes).T
    means = np.average(shares, axis=1, weights=records)
    return Outcome(int(records.sum()), int(holds.sum()), *means.tolist())


def _table(outcomes: dict[str, Outcome], loss: str) -> Table:
    headings = ["Log", "Records", "Holds", "Held", "Skipped", f"{loss} without a guard", "Change"]
    rows = [
        [
            name,
            f"{outcome.records:,}",
            str(outcome.holds),
            f"{outcome.held:.2%}",
            f"{outcome.skipped:.2%}",
            f"{outcome.unguarded_loss:.4f}",
            f"{outcome.cost:+z.3%}".replace("-", "−"),
        ]
        for name, outcome in outcomes.items()
    ]
    return Table(headings, rows)


def find(effort: Effort) -> Finding:
    """Replay every log. Years of mostly empty windows are slow, so a long log is cut to its busiest days."""
    replay = partial(_measure_named, days=effort.of(2, 180, 36_500))
    with ProcessPoolExecutor(available_cpus()) as pool:
        binary = dict(zip(LOGS, pool.map(replay, LOGS), strict=True))
        numeric = dict(zip(NUMERIC_LOGS, pool.map(replay, NUMERIC_LOGS), strict=True))
    binary["All logs"] = _pooled(list(binary.values()))

    figure, [axes] = panels(["Cost of false alarms"], "change of the log loss, %", height=5.5)
    axes.barh(list(binary), [100 * outcome.cost for outcome in binary.values()])
    axes.invert_yaxis()
    return Finding([_table(binary, "Log loss"), _table(numeric, "Squared error")], figure, over="")
