"""The progress line of a run, and the warnings that go with it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.base import formatting
from trilith.base.errors import error_signature
from trilith.base.metrics import declared_metrics
from trilith.base.units import WarningLevel, WarningMessage
from trilith.worker.accounting.usability import specific_advice
from trilith.worker.counters import TrainingCounters
from trilith.worker.metrics.progress import CATCHING_UP

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.worker.metrics.progress import RunProgress

TRAINING = "training"
# Above this count, the digits would crowd out the other fields.
_MOST_EXACT_EXAMPLES = 10**10
# A count that grows without gaining a digit is reported again after this time.
_REPEAT_S = 600.0


class Condition(NamedTuple):
    """A current problem of a run, as a flag on the progress line and as a full sentence.

    `is_logged` is true if the job itself reports the start of the problem.
    """

    flag: str
    text: str
    is_logged: bool = False


def progress_line(progress: RunProgress, width: int = formatting.LINE_COLUMNS) -> str:
    """Format the most useful fields of a run's progress that fit into `width` characters."""
    fields = [f"{progress.elapsed_s:7.1f} s", format_amount_trained(progress)]
    if (state := format_run_state(progress)) != TRAINING:
        fields.append(state.replace(CATCHING_UP, "catching up"))
    fields += [condition.flag for condition in current_conditions(progress)]
    if progress.state == TRAINING and progress.examples_per_s is not None:
        unit = "" if progress.steps is None else " examples"
        fields.append(f"{formatting.format_compact(progress.examples_per_s)}{unit}/s")

    # Fields at the end are dropped first, so only the two main metrics come early.
    quality = list(_quality_fields(progress))
    fields += [*quality[:2], f"{formatting.format_compact(progress.rows)} rows"]
    if progress.staleness_s is not None:
        fields.append(f"staleness {formatting.format_seconds(progress.staleness_s)}")
    if quarantined := sum(progress.quarantined.values()):
        fields.append(f"quarantined {formatting.format_compact(quarantined)}")
    fields += [*quality[2:], *format_nonzero_counts(progress)]
    return formatting.pack_lines(fields, width)[0]


def format_amount_trained(progress: RunProgress) -> str:
    """Format the number of examples, or the steps of the user's own loop in a job of tables alone."""
    if progress.steps is not None:
        return formatting.format_count(progress.steps, "step")
    if progress.examples < _MOST_EXACT_EXAMPLES:
        return f"{progress.examples:,} examples"
    return f"{formatting.format_compact(progress.examples)} examples"


def _quality_fields(progress: RunProgress) -> Iterator[str]:
    """Yield the model's metrics, starting with those that are closest to the job's purpose."""
    if (value := progress.loop.get("loop_recent_value_per_request")) is not None:
        yield f"value/request {value:,.4g}"
    if (clicks := progress.loop.get("loop_recent_clicks_per_request")) is not None:
        yield f"clicks/request {clicks:#.3g}"
    if (lift := progress.loop.get("loop_lift")) is not None:
        yield f"lift {lift:+.0%}"

    if (top := progress.retrieval) is not None:
        hit_rate = formatting.format_metric(top.hit_rate, 3)
        popular = formatting.format_metric(top.popular_hit_rate, 3)
        yield f"hr@{top.k} {hit_rate} (popular {popular})"

    ranking = [
        f"{name} {formatting.format_metric(value)}"
        for name, value in progress.ranking.items()
        if value is not None
    ]
    yield from ranking[:1]
    if progress.rmse is not None:
        yield f"rmse {formatting.format_amount(progress.rmse)}"
    elif progress.has_labels:
        yield f"auc {formatting.format_metric(progress.auc)}"
        yield f"log loss {formatting.format_metric(progress.log_loss)}"
    yield from ranking[1:]


def format_run_state(progress: RunProgress) -> str:
    """Describe a run's state, or its progress through the historical data while it catches up."""
    state = "end of stream" if progress.state == "finished" else progress.state
    if progress.history is not None:
        state = str(progress.history)

    # A hold by the guard also stops publishing, but current_conditions() reports that.
    is_publishing_paused = not progress.is_publishing and not progress.held
    return f"{state}, publishing paused" if is_publishing_paused else state


def format_nonzero_counts(progress: RunProgress) -> list[str]:
    """Format the nonzero counts that are monitored during a run, which are those that Prometheus gets."""
    fields = []
    for name, spec in declared_metrics(TrainingCounters).items():
        count = getattr(progress, name) if spec.series else 0
        if count:
            fields.append(f"{name.replace('_', ' ')} {count:,}")
    return fields


def current_conditions(progress: RunProgress) -> Iterator[Condition]:
    """Yield the run's current problems, worst first."""
    if progress.stall:
        yield Condition("stalled", progress.stall)
    if progress.held:
        text = f"Publishing is held: {formatting.summarize_reasons(progress.held)}"
        yield Condition("publishing held", text, is_logged=True)
    if progress.store == "failing":
        yield Condition("store failing", "Checkpoints are not being saved", is_logged=True)
    if progress.loop_problem is not None:
        yield Condition("loop problem", str(progress.loop_problem), is_logged=True)
    if progress.underperformance is not None:
        text = "{}; likely cause: {}".format(*progress.underperformance)
        yield Condition("worse than baseline", text)


class ProgressEvents:
    """Turns the warnings in a run's progress into events, because a progress line has no space for them."""

    def __init__(self) -> None:
        # The signature of each condition that was reported, by flag.
        self._reported: dict[str, str] = {}
        self._quarantined = _ReportedCount()
        self._late = _ReportedCount()
        self._dropped = _ReportedCount()

    def update(self, progress: RunProgress, line: str) -> Iterator[str]:
        """Yield an event for each condition that has begun, changed or ended, and each count that has grown.

        A condition that the job logs itself is reported only if its flag did not fit into `line`.
        """
        conditions = {condition.flag: condition for condition in current_conditions(progress)}
        # A job that is paused or has ended detects no stall, which does not mean that the stall is over.
        if progress.state == TRAINING:
            for flag in [flag for flag in self._reported if flag not in conditions]:
                del self._reported[flag]
                yield f"resolved: {flag}"

        for flag, text, is_logged in conditions.values():
            signature = error_signature(text)
            is_new = self._reported.get(flag) != signature
            is_already_visible = is_logged and flag in line
            if is_new and not is_already_visible:
                self._reported[flag] = signature
                yield WarningMessage(text, WarningLevel.JOB)

        yield from self._count_events(progress)

    def _count_events(self, progress: RunProgress) -> Iterator[str]:
        now_s = progress.elapsed_s
        quarantined = sum(progress.quarantined.values())
        if self._quarantined.take_if_due(quarantined, now_s):
            reasons = formatting.summarize_reason_counts(progress.quarantined, "\n")
            text = f"records quarantined: {quarantined:,}\n{reasons}"
            commonest = max(progress.quarantined, key=progress.quarantined.__getitem__)
            if advice := specific_advice(commonest):
                text += f"\nIf this is unexpected, {advice}."
            yield WarningMessage(text, WarningLevel.JOB)

        if self._late.take_if_due(progress.late, now_s):
            yield WarningMessage(
                f"examples later than source.lateness allows: {progress.late:,}", WarningLevel.JOB
            )

        dropped = progress.batches_dropped
        if self._dropped.take_if_due(dropped, now_s):
            yield WarningMessage(
                f"batches dropped because their gradient was not finite: {dropped:,}",
                WarningLevel.JOB,
            )


class _ReportedCount:
    """The value and time of a count's last report, which limit how often it is reported."""

    def __init__(self) -> None:
        self._count = 0
        self._elapsed_s = 0.0

    def take_if_due(self, count: int, elapsed_s: float) -> bool:
        """Return whether a count should be reported now, and if so, record it as reported.

        A count that has grown is due the first time, whenever it gains a digit, and otherwise after _REPEAT_S.
        """
        # A rollback lowers the counts, and a new coordinator restarts the timer.
        self._count = min(self._count, count)
        self._elapsed_s = min(self._elapsed_s, elapsed_s)
        if count == self._count:
            return False

        is_first = self._count == 0
        has_more_digits = len(str(count)) > len(str(self._count))
        is_due = is_first or has_more_digits or elapsed_s >= self._elapsed_s + _REPEAT_S
        if is_due:
            self._count = count
            self._elapsed_s = elapsed_s
        return is_due
