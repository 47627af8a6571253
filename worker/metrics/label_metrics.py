"""The metrics of each label and slice that a running job reports, each with its period."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from trilith.base.formatting import format_timestamp

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodMetrics:
    """Progressive validation of the examples with begin_us <= event time < end_us. Undefined metrics are None.

    begin_us, end_us: Both are None if the period is the whole run.
    examples, positives: Counts, without weights. A numeric label has no positives.
    calibration: mean_prediction / mean_label.
    relative_loss: The log loss or squared error, divided by that of always predicting mean_label. Below 1 is better.
    auc_error: A bound on the error of `auc`, if one is known.
    rmse: Only a numeric label has it. Only a binary label has the AUCs and the log loss.
    user_auc, user_auc_error: The AUC within each user, and a 95% bound on its error. A slice has neither.
    """

    begin_us: int | None = None
    end_us: int | None = None
    examples: int
    positives: int = 0
    mean_label: float | None = None
    mean_prediction: float | None = None
    calibration: float | None = None
    relative_loss: float | None = None
    log_loss: float | None = None
    auc: float | None = None
    auc_error: float | None = None
    rmse: float | None = None
    user_auc: float | None = None
    user_auc_error: float | None = None


@dataclass(frozen=True, slots=True)
class SliceMetrics:
    """One label's metrics for the examples that have `value` in a `group_by` column.

    `value` comes from the records, so it may hold any character. The rare values share the slice "(other)".
    `earlier` is None if the value had no slice in that period.
    """

    column: str
    value: str
    recent: PeriodMetrics
    earlier: PeriodMetrics | None = None


@dataclass(frozen=True, slots=True)
class LabelMetrics:
    """The metrics of one label. A period in which the label has no example is None.

    recent: The newest metrics window, which is still open, and the window directly before it.
    earlier: The two or three windows with examples before the recent period, if there were so many.
    window: The latest closed window, however long ago it ended.
    total: The whole run.
    slices: The slices of the recent period by column, each with its largest slice first and "(other)" last.
    """

    label: str
    recent: PeriodMetrics | None = None
    earlier: PeriodMetrics | None = None
    window: PeriodMetrics | None = None
    total: PeriodMetrics | None = None
    slices: Sequence[SliceMetrics] = ()


class HasPeriod(Protocol):
    """A record of metrics with a range of event time."""

    @property
    def begin_us(self) -> int | None: ...

    @property
    def end_us(self) -> int | None: ...


def format_period(metrics: HasPeriod) -> str:
    """Return the period in words, such as "2026-03-01 09:00:00 to 10:24:07 UTC"."""
    if metrics.begin_us is None or metrics.end_us is None:
        return "the whole run"
    # format_timestamp() takes the time 0 for an unknown one.
    begin = format_timestamp(max(metrics.begin_us, 1))
    end = format_timestamp(metrics.end_us)
    day, _ = begin.split()
    return f"{begin} to {end.removeprefix(f'{day} ')} UTC"


def printable_value(value: str) -> str:
    """Escape the backslashes and unprintable characters of a slice's value. Different values stay different."""
    return "".join(
        character if character.isprintable() and character != "\\" else ascii(character)[1:-1]
        for character in value
    )
