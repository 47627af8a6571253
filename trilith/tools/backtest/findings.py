"""The conclusions of a backtest: each method's difference from online training, and the answer."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from trilith.base import formatting
from trilith.base.units import format_duration
from trilith.tools.backtest.methods import BaseRate, FromScratch, WarmStart
from trilith.tools.backtest.trees import MOST_EXAMPLES, BoostedTrees
from trilith.tools.compare.findings import LEVEL
from trilith.tools.compare.paired import (
    loss_difference,
    mean_loss,
    metric_differences,
    overall_auc,
    overall_calibration,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.backtest.run import Backtest
    from trilith.tools.compare.paired import Differences

Answer = Literal["yes", "no", "unclear"]

_IN_A_SENTENCE = {WarmStart.name: "a warm start", FromScratch.name: "retraining from scratch"}
_OPTIMISTIC = (
    "the job has no label delay, so online training and the statistics get each label at once, and the "
    "results are optimistic; set label.delay or label.known_at"
)


@dataclass(frozen=True, slots=True)
class MethodFinding:
    """One method's metrics. `loss` is log loss, or mean squared error for numeric labels."""

    name: str
    loss: float
    auc: float | None
    calibration: float | None
    against_online: Differences | None
    cpu_s_per_period: float
    loss_by_period: tuple[float | None, ...]


@dataclass(frozen=True, slots=True)
class BacktestFindings:
    """The result of a backtest, as `--json` writes it. `methods` has online training first.

    answer: Whether to train online. verdict: The answer as a sentence. notes: Caveats on the result.
    examples: The number of scored examples. periods_us: The start of each scored period.
    level: The joint confidence level of one metric's intervals.
    """

    answer: Answer
    verdict: str
    notes: tuple[str, ...]
    has_label_delay: bool
    every_s: float
    examples: int
    periods_us: tuple[int, ...]
    loss_name: str
    level: float
    methods: tuple[MethodFinding, ...]


def summarize_backtest(result: Backtest, notes: Sequence[str] = ()) -> BacktestFindings:
    """Compare each method with online training, and decide. `notes` are added to the result's own."""
    online = result.methods[0]
    # LEVEL holds jointly for all comparisons, and `level` for each one.
    level = 1.0 - (1.0 - LEVEL) / (len(result.methods) - 1)  # the Bonferroni correction
    methods = tuple(
        MethodFinding(
            name=method.name,
            loss=mean_loss(method.blocks),
            auc=overall_auc(method.blocks),
            calibration=overall_calibration(method.blocks),
            against_online=None
            if method is online
            else metric_differences(method.blocks, online.blocks, level=level),
            cpu_s_per_period=method.cpu_s,
            loss_by_period=method.losses,
        )
        for method in result.methods
    )

    # Only binary labels have histograms of scores.
    loss_name = "squared error" if online.blocks.histograms is None else "log loss"
    answer, verdict = _decide_verdict(result, loss_name, level)
    if not result.has_delay:
        verdict += " (optimistic: the job has no label delay)"
    return BacktestFindings(
        answer=answer,
        verdict=f"{verdict}.",
        notes=(*_build_notes(result), *notes),
        has_label_delay=result.has_delay,
        every_s=result.schedule.every_s,
        examples=result.examples,
        periods_us=tuple(period.begin_us for period in result.schedule.periods),
        loss_name=loss_name,
        level=LEVEL,
        methods=methods,
    )


def _decide_verdict(result: Backtest, loss: str, level: float) -> tuple[Answer, str]:
    """Compare online training with the best other model, if any model beats the base rate.

    loss: The name of the loss. level: The confidence level of each comparison.
    """
    [base] = (method for method in result.methods if method.name == BaseRate.name)
    online, *others = (method for method in result.methods if method is not base)
    rival = min(others, key=lambda method: mean_loss(method.blocks))
    best = min(online, rival, key=lambda method: mean_loss(method.blocks))
    gain_over_base_rate = loss_difference(base.blocks, best.blocks, level=level)
    gap = loss_difference(rival.blocks, online.blocks, level=level)  # positive if online wins

    # AUC has no interval if all positives or all negatives are in one block of the log.
    auc = metric_differences(rival.blocks, online.blocks, level=level).auc
    lacks_a_class = online.blocks.histograms is not None and (auc is None or auc.margin is None)
    if gain_over_base_rate is None or gap is None or gap.margin is None or lacks_a_class:
        return (
            "unclear",
            "Unclear: too few examples of each label were scored to compare the methods",
        )
    if gain_over_base_rate.value <= 0 or not gain_over_base_rate.is_significant:
        return "unclear", f"Unclear: no model has a significantly lower {loss} than the base rate"

    name = f"{_IN_A_SENTENCE.get(rival.name, rival.name)} every {format_duration(result.schedule.every_s)}"
    if not gap.is_significant:
        return "unclear", (
            f"Unclear: the {loss} of online training does not differ significantly from that of the "
            f"best alternative, {name}"
        )

    higher_loss = max(mean_loss(online.blocks), mean_loss(rival.blocks))
    gap_percent = 100 * abs(gap.value) / higher_loss
    margin_percent = 100 * gap.margin / higher_loss
    lower = f"{gap_percent:.2f} % ± {margin_percent:.2f} % lower"
    if gap.value > 0:
        return (
            "yes",
            f"Yes, train online: its {loss} is {lower} than that of the best alternative, {name}",
        )
    return "no", f"No: the {loss} of {name} is {lower} than that of online training"


def _build_notes(result: Backtest) -> list[str]:
    schedule = result.schedule
    notes = [] if result.has_delay else [_OPTIMISTIC]
    if len(schedule.periods) < schedule.usable:
        notes.append(
            f"{len(schedule.periods)} of {schedule.usable:,} periods were scored; --max-periods sets the "
            "limit"
        )
    if schedule.unordered:
        notes.append(
            f"{formatting.format_count(schedule.unordered, 'example')} came out of time order, which makes the "
            "replay less realistic; source.order_by sorts the log"
        )
    if result.rejected:
        notes.append(
            f"left out {formatting.format_count(result.rejected, 'invalid record')}; `trilith train` lists the "
            "reasons"
        )
    has_trees = any(method.name == BoostedTrees.name for method in result.methods)
    if has_trees and len(schedule.periods[-1].known) > MOST_EXAMPLES:
        notes.append(f"LightGBM trained on the latest {MOST_EXAMPLES:,} labels only")
    return notes
