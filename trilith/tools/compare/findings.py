"""The conclusions of a comparison: the best trial, the trials that tie with it, and their costs."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.tools.compare.blocks import align_blocks
from trilith.tools.compare.paired import (
    Differences,
    loss_difference,
    mean_loss,
    metric_differences,
    overall_auc,
    overall_calibration,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.compare.blocks import LossBlocks
    from trilith.tools.compare.comparison import TrialResult
    from trilith.tools.compare.paired import Difference

# The confidence level holds jointly for all comparisons with the best trial (Bonferroni).
LEVEL = 0.95
_PERIODS = 4
# Mention a trial that costs less than this fraction of the best one, given enough examples.
_CHEAPER = 0.8
_LEAST_EXAMPLES = 10_000


@dataclass(frozen=True, slots=True)
class Period:
    """A trial's loss over one period of the stream, and its difference from the best trial's loss."""

    end_us: int
    loss: float
    above: Difference | None


@dataclass(frozen=True, slots=True)
class TrialFinding:
    """One trial's metrics.

    against_best: Differences from the best trial, over the records that both trained on.
    loss: The mean of the loss that Findings.loss_name names.
    processor_s: CPU seconds per example to predict, train and validate.
    stopped: Whether the trial was stopped early, after `examples` examples.
    latest: The loss minus the best trial's, over the second half of the compared records.
    """

    name: str
    number: int
    examples: int
    loss: float
    auc: float | None
    calibration: float | None
    against_best: Differences
    latest: Difference | None
    periods: tuple[Period, ...]
    processor_s: float
    allocated_bytes: int
    rows: int
    stopped: bool
    error: str | None


@dataclass(frozen=True, slots=True)
class Findings:
    """The metrics of all trials, with the best first and early-stopped trials last.

    `verdict` is a short recommendation, and `of_numbers` is True if the trials have no AUC. `reading_s` is the CPU
    time per example to read the data. `level` is the joint confidence level of one metric's intervals.
    """

    contenders: tuple[TrialFinding, ...]
    verdict: str
    of_numbers: bool
    reading_s: float
    loss_name: str
    level: float = LEVEL

    @property
    def best(self) -> TrialFinding:
        """The best trial, with which all others are compared."""
        return self.contenders[0]


def rank_trials(results: Sequence[TrialResult]) -> Findings | None:
    """Rank the trials and compare each with the best. Return None if no trial trained on anything."""
    trained = {number: trial for number, trial in enumerate(results) if len(trial.blocks)}
    finished = [
        number
        for number, trial in trained.items()
        if trial.stopped_with is None and trial.error is None
    ]
    eligible = finished or list(trained)
    if not eligible:
        return None

    # The best trial has the lowest loss over the records that all eligible trials trained on.
    common = dict(zip(eligible, align_blocks([results[n].blocks for n in eligible]), strict=True))
    best = min(eligible, key=lambda number: (mean_loss(common[number]), number))
    level = 1.0 - (1.0 - LEVEL) / max(1, len(results) - 1)

    # Compare each trial with the best one over the records that both trained on.
    findings = []
    for number, trial in trained.items():
        if number in common:
            pair = common[number], common[best]
        elif trial.stopped_with is not None:
            # These are the sums of all trials that were running when this one was stopped.
            pair = trial.stopped_with[number], trial.stopped_with[best]
        else:
            blocks, best_blocks = align_blocks([trial.blocks, common[best]])
            pair = blocks, best_blocks
        findings.append(_build_finding(number, trial, pair, level))
    # The best trial comes first, then the others by loss, and then those that were stopped.
    findings.sort(key=lambda trial: (trial.stopped, trial.number != best, trial.loss))

    of_numbers = results[best].blocks.histograms is None
    reading_s = results[best].reading_s / max(1, results[best].progress.examples)
    loss_name = results[best].metrics.spec.loss_name
    return Findings(
        tuple(findings), _decide_verdict(findings, loss_name), of_numbers, reading_s, loss_name
    )


def _build_finding(
    number: int, trial: TrialResult, pair: tuple[LossBlocks, LossBlocks], level: float
) -> TrialFinding:
    blocks, best = pair
    stopped = trial.stopped_with is not None
    half = len(blocks) // 2
    totals = trial.metrics.totals()
    new_examples = max(1, trial.progress.examples - trial.progress.examples_before)
    loss = mean_loss(blocks)
    return TrialFinding(
        name=trial.name,
        number=number,
        examples=int(blocks.weights.sum()) if stopped else totals.examples,
        loss=loss,
        # The totals of a complete run are more precise than its blocks.
        auc=overall_auc(blocks) if stopped else totals.auc,
        calibration=overall_calibration(blocks) if stopped else totals.calibration,
        against_best=metric_differences(blocks, best, level=level),
        latest=loss_difference(
            blocks.slice(half, len(blocks)), best.slice(half, len(best)), level=level
        ),
        periods=() if stopped else _period_losses(blocks, best, level),
        processor_s=trial.learning_s / new_examples,
        allocated_bytes=trial.progress.allocated_bytes,
        rows=trial.progress.rows,
        stopped=stopped,
        error=None if trial.error is None else str(trial.error),
    )


def _period_losses(blocks: LossBlocks, best: LossBlocks, level: float) -> tuple[Period, ...]:
    """Return the loss in each of up to four roughly equal parts of the stream."""
    n = min(_PERIODS, len(blocks))
    cuts = [len(blocks) * number // n for number in range(n + 1)] if n else []
    return tuple(
        Period(
            int(blocks.until_us[end - 1]),
            mean_loss(blocks.slice(begin, end)),
            loss_difference(blocks.slice(begin, end), best.slice(begin, end), level=level),
        )
        for begin, end in pairwise(cuts)
    )


def _decide_verdict(trials: Sequence[TrialFinding], loss: str) -> str:
    """Recommend a trial. `trials` has the best trial first."""
    best, *others = trials
    if not others:
        return f"Only {best.name} has trained on any examples."
    has_no_intervals = all(
        trial.against_best.loss is None or trial.against_best.loss.margin is None
        for trial in others
    )
    if has_no_intervals:
        return f"{best.name} has the lowest {loss}, but the stream is too short to test for significance."

    tied = [
        trial
        for trial in others
        if not trial.stopped
        and trial.against_best.loss is not None
        and not trial.against_best.loss.is_significant
    ]
    if not tied:
        text = f"{best.name} is the best: all others have a significantly higher {loss}."
    else:
        text = f"{best.name} has the lowest {loss}. Not significantly worse: {_join_names(tied)}"
        # A trial's cost is the product of its CPU time and its memory.
        cheapest = min(
            [best, *tied], key=lambda trial: trial.processor_s * max(trial.allocated_bytes, 1)
        )
        text += "." if len(tied) == len(others) else "; all others are worse."
        text += _describe_savings(cheapest, best)

    recent_gaps = [
        (trial.latest.value, trial)
        for trial in others
        if trial.latest is not None and trial.latest.is_significant and trial.latest.value < 0
    ]
    if recent_gaps:
        _, leader = min(recent_gaps, key=lambda pair: pair[0])
        text += (
            f" Over the latest half of the stream {leader.name} is better than {best.name}: choose it if "
            "the model will keep training."
        )
    return text


def _join_names(trials: Sequence[TrialFinding]) -> str:
    if len(trials) > 3:
        return f"{len(trials)} others"
    *first, last = [trial.name for trial in trials]
    return f"{', '.join(first)} and {last}" if first else last


def _describe_savings(cheapest: TrialFinding, best: TrialFinding) -> str:
    """Describe what the cheapest of the tied trials saves, or return "" if it saves little."""
    saved: list[str] = []
    if best.examples < _LEAST_EXAMPLES:
        return ""
    if cheapest.processor_s < _CHEAPER * best.processor_s:
        saved.append(
            f"{1e6 * cheapest.processor_s:.1f} instead of {1e6 * best.processor_s:.1f} µs per training "
            "example"
        )
    if cheapest.allocated_bytes < _CHEAPER * best.allocated_bytes:
        sizes = (
            formatting.format_bytes(cheapest.allocated_bytes),
            formatting.format_bytes(best.allocated_bytes),
        )
        saved.append(f"{sizes[0]} instead of {sizes[1]}")
    return f" Of these {cheapest.name} is the cheapest: {' and '.join(saved)}." if saved else ""
