"""The job file sections event_time, label, labels and negatives."""

from typing import Literal

from trilith.base.section import Duration, RatePerS, Text, key
from trilith.ingest.sources.drawn_negatives import DrawSection
from trilith.job.schema.section import PydanticSection

# The time column and its unit, for the source formats that define one.
EVENT_TIMES = {
    "movielens": ("timestamp", "s"),
    "movietweetings": ("timestamp", "s"),
    "avazu": ("event_ts_us", "us"),
    "log": ("event_ts_us", "us"),
    "kafka": ("kafka.timestamp_ms", "ms"),
    "synthetic": ("event_ts_us", "us"),
    "synthetic-wide": ("event_ts_us", "us"),
}


class EventTimeSection(PydanticSection):
    """The source of each event's timestamp: a column, or the record order at a fixed rate.

    Event time drives expiry, metric windows and time-of-day features. Without this section, events have no
    time.
    """

    column: Text | None = key(
        "Column with the event's timestamp. If null, set `records_per_s` instead.",
        "shown_at",
        default=None,
    )
    unit: Literal["auto", "s", "ms", "us", "ns", "min", "d", "excel", "iso"] | None = key(
        "Unit of numeric timestamps, counted from 1970-01-01 UTC. auto (or null) infers the unit from "
        "the number of digits, excel means Excel serial dates, and iso allows no numbers. ISO 8601 "
        "strings are accepted with any unit.",
        "ms",
        default=None,
    )
    format: str | None = key(
        "strptime pattern for parsing the timestamps. Use it instead of `unit`.",
        "%y%m%d%H",
        pattern="%",
        default=None,
    )
    zone: str | None = key(
        "IANA time zone for timestamps that do not specify one. If null, UTC is used.",
        "Europe/Berlin",
        min_length=1,
        default=None,
    )
    records_per_s: RatePerS | None = key(
        "Records per second of simulated event time, for data without timestamps. Use it instead of "
        "`column`.",
        1_000,
        default=None,
    )


class LabelSection(PydanticSection):
    """The prediction target: a binary column (such as 0/1, -1/1 or no/yes), any column with a rule, or a number."""

    column: Text = key("Column that holds the label.", "clicked")
    positive_if: str | None = key(
        "Rule that selects the positive values: a comparison (>=, >, <=, <, ==, !=), `in […]` or `not "
        "in […]`. If null, the column must be binary.",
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
        "Loss function. logistic predicts a probability, squared a number, poisson a count, and "
        "weighted_logistic a duration such as watch time. fake_negative_weighted and "
        "fake_negative_calibration predict a probability when each positive first arrives as a negative "
        "(docs/guides/labels.md).",
        "squared",
        default="logistic",
    )
    delay: Duration | None = key(
        "How long after its event a label is known. A replay then predicts each example at its event "
        "time, trains on it after this delay, and scores that prediction. null: labels are known at once.",
        "1h",
        default=None,
    )
    known_at: Text | None = key(
        "Column with the time at which each label became known, in the format of `event_time`. With "
        "`delay`, the later of the two applies, and the column may be empty.",
        "labeled_at",
        default=None,
    )


class HeadSection(LabelSection):
    """One label of a multi-task model."""

    name: str | None = key(
        "Name of the label in responses and metrics. If null, the column name is used.",
        "click",
        pattern=r"^[A-Za-z0-9_-]+$",
        max_length=100,
        default=None,
    )
    weight: float = key(
        "Weight of this label's loss relative to the other labels.", 0.5, ge=0, le=1e6, default=1.0
    )
    given: Text | None = key(
        "Name of a binary label. This label then trains only on that label's positives, and its prediction "
        "is conditional on one. If null, it trains on all examples that have it.",
        "click",
        default=None,
    )


class NegativesSection(PydanticSection):
    """Downsampling or generation of negative examples."""

    keep: float = key(
        "Fraction of negative examples to train on, selected by their position in the stream. "
        "Predictions and metrics still refer to the full stream.",
        0.1,
        gt=0,
        le=1,
        default=1.0,
    )
    correction: Literal["weight", "log_odds"] = key(
        "How to correct for dropped negatives. log_odds shifts the predictions, and weight gives each "
        "kept negative a weight of 1 / keep.",
        "weight",
        default="log_odds",
    )
    draw: DrawSection | None = key(
        "Generates random negatives, and the column `label`, for a log that contains only clicks. If "
        "null, the log must contain its own negatives.",
        {"per_record": 4, "columns": ["article", "category"]},
        default=None,
    )
