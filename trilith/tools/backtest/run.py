"""Run a backtest: replay the log online, then retrain and score the other methods period by period."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.clock import thread_cpu_s
from trilith.cluster.errors import RunError
from trilith.job import load_job
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_plan
from trilith.model.pipeline import Pipeline
from trilith.tools.backtest.methods import BaseRate, FromScratch, WarmStart, iter_chunks
from trilith.tools.backtest.replay import replay_log
from trilith.tools.backtest.schedule import LEAST_LABELS, ScheduleError, build_schedule
from trilith.tools.backtest.trees import BoostedTrees
from trilith.tools.compare.blocks import BlockSums
from trilith.tools.compare.comparison import training_only_plan
from trilith.tools.compare.configurations import make_comparable
from trilith.tools.compare.paired import mean_loss

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Sequence
    from typing import Any

    from trilith.base.arrays import F32
    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.tools.backtest.methods import RetrainingMethod
    from trilith.tools.backtest.replay import ReplayedLog
    from trilith.tools.backtest.schedule import RetrainingPeriod, Schedule
    from trilith.tools.compare.blocks import LossBlocks

ONLINE = "online"


@dataclass(frozen=True, slots=True)
class MethodScores:
    """One method's sums over the scored examples, its mean loss in each period, and its CPU time per period."""

    name: str
    blocks: LossBlocks
    losses: tuple[float | None, ...]
    cpu_s: float


@dataclass(frozen=True, slots=True)
class Backtest:
    """The scores of all methods on the same examples, with online training first.

    schedule: The periods that were scored. examples: The number of examples in them.
    has_delay: Whether the job declares when its labels arrive. rejected: The number of invalid records.
    """

    methods: tuple[MethodScores, ...]
    schedule: Schedule
    examples: int
    has_delay: bool
    rejected: int


class _StoppedError(Exception):
    """The backtest was asked to stop."""


def backtest_plan(
    job_file: Path, *, max_examples: int | None = None, keep_going: bool = False
) -> tuple[Plan, list[str]]:
    """Load a job without its store, and return it with notes on the settings that a backtest ignores.

    Raises JobFileError if the job cannot be backtested, and SourceError if its data is missing.
    """
    job, notes = make_comparable(load_job(job_file), "backtest")
    settings = job.settings
    source: Any = settings.source
    if getattr(source, "follow", None):
        source = source.model_copy(update={"follow": False})
        job = replace(job, settings=settings.model_copy(update={"source": source}))

    plan = with_cli_overrides(resolve_plan(job), max_examples=max_examples, keep_going=keep_going)
    if plan.train.delay is not None and plan.train.max_examples is not None:
        notes.append(
            "if max_examples ends the log early, examples whose labels still wait are not scored"
        )

    own_loss = Pipeline.from_model(plan.make_model()).own_loss
    if own_loss and own_loss.loss_arguments & {"slates", "items"}:
        problem = (
            "a backtest retrains on shuffled examples; use a loss() without `slates` or `items`"
        )
        job.reject(("model", "module"), problem)
    if plan.train.metrics.is_ranked:
        notes.append("the module's loss() does not calibrate its scores, so compare the AUCs only")
    return training_only_plan(plan), notes


def run_backtest(
    plan: Plan,
    clock: Clock,
    stop: threading.Event,
    show: Callable[[str], None],
    *,
    every_s: float | None,
    max_periods: int,
    lightgbm: Any = None,
) -> Backtest | None:
    """Score all methods. If `stop` is set, return the periods scored so far, or None if there are none.

    show: Receives the progress after every batch. every_s, max_periods: See build_schedule().
    lightgbm: The LightGBM module, or None to leave that method out.
    Raises ScheduleError, and the errors of training.
    """
    step = ""  # the progress text, which the loop below sets and the callback shows
    of_numbers = plan.train.metrics.of_numbers

    def check_stop_and_report() -> None:
        if stop.is_set():
            raise _StoppedError
        show(step)

    with TemporaryDirectory(prefix="trilith-backtest-") as folder:
        log = replay_log(plan, Path(folder), clock, stop, show)
        if stop.is_set():
            return None
        if log is None:
            raise ScheduleError("the log has no valid examples; `trilith job validate` shows why")
        planned = build_schedule(
            log.examples.event_ts_us, log.known_us, log.behind_us, every_s, max_periods
        )

        # Compile the kernels first, so that no method is charged for that.
        few_rows = planned.periods[0].known[:LEAST_LABELS]
        warm_up = WarmStart(plan, log, clock, lambda: None)
        warm_up.retrain(few_rows)
        warm_up.predict(few_rows)

        methods: list[RetrainingMethod] = [
            kind(plan, log, clock, check_stop_and_report) for kind in (WarmStart, FromScratch)
        ]
        if lightgbm is not None:
            methods.append(BoostedTrees(lightgbm, plan, log, check_stop_and_report))
        methods.append(BaseRate(log, of_numbers=of_numbers))

        results: list[list[_PeriodResult]] = []
        with suppress(_StoppedError):
            for number, period in enumerate(planned.periods, start=1):
                period_results = []
                for method in methods:
                    step = f"period {number} of {len(planned.periods)}: {method.name}"
                    period_results.append(_run_period(method, period, check_stop_and_report))
                results.append(period_results)

        if not results:
            return None
        done = replace(planned, periods=planned.periods[: len(results)])
        return _score_methods(plan, log, done, methods, results)


def _score_methods(
    plan: Plan,
    log: ReplayedLog,
    done: Schedule,
    methods: Sequence[RetrainingMethod],
    results: Sequence[Sequence[_PeriodResult]],
) -> Backtest:
    """Sum the losses and CPU times. `results[p][m]` is the result of method m in period p."""
    sum_losses = partial(
        _sum_method_losses, log=log, done=done, of_numbers=plan.train.metrics.of_numbers
    )
    online_predictions = [log.online[period.scored] for period in done.periods]
    online = sum_losses(ONLINE, online_predictions, log.cpu_s / done.total)
    if not len(online.blocks):
        raise ScheduleError("no example after the first period has a label and a weight above 0")

    scores = [online]
    scored_periods = len(done.periods)
    for method, by_period in zip(methods, zip(*results, strict=True), strict=True):
        # An incremental method also trains on the periods that are not scored, so its training time covers all
        # periods before the last scored one.
        trained_periods = done.periods[-1].number if method.is_incremental else scored_periods
        cpu_s = sum(
            result.training_s / trained_periods + result.predicting_s / scored_periods
            for result in by_period
        )
        scores.append(sum_losses(method.name, [result.predictions for result in by_period], cpu_s))

    examples = sum(int(np.isfinite(log.labels[period.scored]).sum()) for period in done.periods)
    has_delay = plan.train.delay is not None
    return Backtest(tuple(scores), done, examples, has_delay, log.rejected)


@dataclass(frozen=True, slots=True)
class _PeriodResult:
    predictions: F32
    training_s: float
    predicting_s: float


def _run_period(
    method: RetrainingMethod, period: RetrainingPeriod, between_batches: Callable[[], None]
) -> _PeriodResult:
    began_s = thread_cpu_s()
    method.retrain(period.known)
    trained_s = thread_cpu_s()

    parts = []
    for rows in iter_chunks(period.scored):
        parts.append(method.predict(rows))
        between_batches()
    predictions = np.concatenate(parts)
    if not np.isfinite(predictions).all():
        raise RunError(
            f"the method {method.name} diverged, and predicts values that are not finite; lower the "
            "job's learning rate, or scale its numeric features"
        )
    return _PeriodResult(predictions, trained_s - began_s, thread_cpu_s() - trained_s)


def _sum_method_losses(
    name: str,
    predictions: Sequence[F32],
    cpu_s: float,
    log: ReplayedLog,
    done: Schedule,
    *,
    of_numbers: bool,
) -> MethodScores:
    """Sum a method's losses, given its predictions for each period."""

    def new_sums() -> BlockSums:
        return BlockSums(of_numbers=of_numbers, on_full=lambda _: None)

    total = new_sums()
    losses = []
    place = 0
    for period, predicted in zip(done.periods, predictions, strict=True):
        rows = period.scored
        period_sums = new_sums()
        weights = None if log.weights is None else log.weights[rows]
        examples = predicted, log.labels[rows], log.examples.event_ts_us[rows], weights
        # The first argument has each example's position, which selects its block. The total needs many blocks for its
        # confidence intervals. A period needs only its mean, so all its examples go into block 0.
        total.add(place + np.arange(len(rows)), *examples)
        period_sums.add(np.zeros(len(rows), np.int64), *examples)
        blocks = period_sums.blocks()
        losses.append(mean_loss(blocks) if len(blocks) else None)
        place += len(rows)
    return MethodScores(name, total.blocks(), tuple(losses), cpu_s)
