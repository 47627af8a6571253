"""The `guard` section of a job file."""

from typing import Annotated, Literal

from trilith.base.section import NO_KEYS, Duration, Text, at_most, key, section
from trilith.model.assembly.checks import ColumnCheckSection


@section
class GuardSection:
    """Anomaly detection for the training data. While a window is abnormal, replicas keep the last good model."""

    window_s: Annotated[Duration, at_most("1d")] = key(
        "Length of the event-time windows that the guard compares with its baseline.",
        "1m",
        name="window",
        default=300.0,
    )
    warm_up_s: Annotated[Duration, at_most("90d")] = key(
        "Event time during which the guard only learns its baseline and raises no alarms. With less "
        "than a day, it cannot learn the daily cycle.",
        "7d",
        name="warm_up",
        default=86_400.0,
    )
    on_alarm: Literal["hold", "roll_back"] = key(
        "How a model that has trained on anomalous data can be published again. roll_back: once the data "
        "is normal, the job returns to the last good checkpoint and skips the records since. hold: "
        "publishing stays held until an operator rolls back or resumes it, as it does without a store.",
        "hold",
        default="roll_back",
    )
    webhook: Text | None = key(
        "URL that receives a JSON POST with a `text` field when an alarm starts or ends. null: no "
        "webhook.",
        "${ALERTS_URL}",
        default=None,
        repr=False,
    )
    columns: dict[str, ColumnCheckSection] = key(
        "Allowed values of source columns, by column name. These checks also apply to jobs without "
        "replicas.",
        {"price": {"min": 0, "max": 10_000}},
        scope="model",
        default=NO_KEYS,
    )
