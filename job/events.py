"""The sections of a job file about when an event happened, and what is predicted: event_time, label, labels, negatives."""

from typing import Literal

from trilith.base.section import RatePerS, Text, key
from trilith.ingest.sources.drawn_negatives import DrawSection
from trilith.job.section import Section


class EventTimeSection(Section):
    """When an event happened: a column, or the order of the records at a fixed rate.

    Event time drives expiry, windows of metrics and the hour of the day. Without this section events have
    no time.
    """

    column: Text | None = key(
        "Column with the time of the event. null: `records_per_s` makes the time.",
        "shown_at",
        default=None,
    )
    unit: Literal["auto", "s", "ms", "us", "ns", "min", "d", "excel", "iso"] | None = key(
        "Unit of numbers, counted from 1970-01-01 UTC. auto: told by their digits; excel: "
        "days as its cells count them; iso: there are no numbers. ISO 8601 texts are read with any unit. null: auto.",
        "ms",
        default=None,
    )
    format: str | None = key(
        "strptime pattern of the column's texts, instead of a unit.",
        "%y%m%d%H",
        pattern="%",
        default=None,
    )
    zone: str | None = key(
        "Time zone of dates and clock times that have none of their own, by its name in the IANA's "
        "list. null: UTC.",
        "Europe/Berlin",
        min_length=1,
        default=None,
    )
    records_per_s: RatePerS | None = key(
        "Records in a second of event time, for data without a time of its own. Instead of "
        "`column`.",
        1_000,
        default=None,
    )


class LabelSection(Section):
    """What is predicted: a column of 0 and 1, -1 and 1, or true and false; any values with a rule; or numbers."""

    column: Text = key("Column with the label.", "clicked")
    positive_if: str | None = key(
        "Rule for which values are positive: a comparison (>=, >, <=, <, ==, !=), or `in "
        "[…]` and `not in […]`. null: 1 and true are.",
        ">= 4",
        "== purchase",
        "in [cart, purchase]",
        default=None,
    )
    loss: Literal[
        "logistic",
        "fake_negative_weighted",
        "fake_negative_calibration",
        "weighted_logistic",
        "poisson",
        "squared",
    ] = key(
        "What is predicted, and how that is judged. logistic: the probability of a positive. squared: "
        "a number; poisson: a count; weighted_logistic: a time, such as that watched. fake_negative_weighted and "
        "fake_negative_calibration: the probability, where each positive also came as a negative before "
        "(docs/guides/labels.md).",
        "squared",
        default="logistic",
    )


class HeadSection(LabelSection):
    """One of several labels of a model."""

    name: str | None = key(
        "Name of the label in answers and metrics. null: that of its column.",
        "click",
        pattern=r"^[A-Za-z0-9_-]+$",
        max_length=100,
        default=None,
    )
    weight: float = key(
        "What its loss counts for beside those of the other labels.", 0.5, ge=0, le=1e6, default=1.0
    )


class NegativesSection(Section):
    """Which negatives are learned from."""

    keep: float = key(
        "Share of the negatives that is learned from, chosen by their place in the stream. "
        "Predictions and metrics are those of the whole stream.",
        0.1,
        gt=0,
        le=1,
        default=1.0,
    )
    correction: Literal["weight", "log_odds"] = key(
        "What makes up for the others. log_odds: each negative counts once, and predictions are "
        "corrected. weight: each counts 1 / keep times.",
        "weight",
        default="log_odds",
    )
    draw: DrawSection | None = key(
        "Draws negatives for a log that holds only clicks; the column `label` is made. null: the "
        "log has its own.",
        {"per_record": 4, "columns": ["article", "category"]},
        default=None,
    )
