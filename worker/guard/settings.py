"""The section of a job file about what is looked at before users get what was learned: guard."""

from typing import Annotated, Literal

from trilith.base.section import NO_KEYS, Duration, Text, at_most, key, section
from trilith.model.checks import ColumnCheckSection


@section
class GuardSection:
    """Compares each window of the stream with what is usual; while it is not, replicas keep the last good model."""

    window_s: Annotated[Duration, at_most("1d")] = key(
        "Event time that is judged at once.", "1m", name="window", default=300.0
    )
    warm_up_s: Annotated[Duration, at_most("90d")] = key(
        "Event time during which the guard only learns what is usual. Less than a day: it does not know yet how day "
        "and night differ.",
        "7d",
        name="warm_up",
        default=86_400.0,
    )
    on_alarm: Literal["hold", "roll_back"] = key(
        "hold: replicas get all that was learned once the data are as usual again. roll_back: not what was learned "
        "since the last good checkpoint; the job goes back to it, and skips those records. Needs a store.",
        "roll_back",
        default="hold",
    )
    webhook: Text | None = key(
        "URL that gets every alarm and its end, as JSON with a `text`. null: none.",
        "${ALERTS_URL}",
        default=None,
        repr=False,
    )
    columns: dict[str, ColumnCheckSection] = key(
        "What columns of the source may hold, by name, also without replicas.",
        {"price": {"min": 0, "max": 10_000}},
        default=NO_KEYS,
    )
