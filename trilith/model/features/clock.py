"""Features derived from the event time: hour of day and day of week."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.section import key, section
from trilith.model.batch import FidColumn
from trilith.model.columns.zones import load_zone
from trilith.model.errors import FeatureError
from trilith.model.features.feature import DEFAULT_TABLE, FidFeature, format_exact_number
from trilith.model.fids import integer_fids, slot_prefix

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I64
    from trilith.model.features.rows import InputRows

_HOUR_US = 3_600_000_000
_DAY_US = 24 * _HOUR_US
_EPOCH_WEEKDAY = 3  # 1970-01-01 was a Thursday; Monday is 0


@section
class _ClockFeature(FidFeature):
    """The base class of features of the local event time, in a time zone or at a fixed UTC offset.

    Raises FeatureError for invalid settings.
    """

    reads = "time"

    name: str
    slot: int
    utc_offset_hours: float = key(
        "Fixed offset of local time from UTC, in hours. To account for daylight saving time, use "
        "`zone` instead.",
        5.5,
        gt=-24,
        lt=24,
        default=0.0,
    )
    table: str = DEFAULT_TABLE
    zone: str | None = key(
        "IANA name of the time zone that defines local time. If null, `utc_offset_hours` is used.",
        "Europe/Berlin",
        min_length=1,
        default=None,
    )

    def __post_init__(self) -> None:
        slot_prefix(self.name, self.slot)
        if self.zone is not None:
            if self.utc_offset_hours:
                raise FeatureError(self.name, "set either zone or utc_offset_hours, not both")
            try:
                load_zone(self.zone)
            except ValueError as error:
                raise FeatureError(self.name, str(error)) from error
        if not -24 < self.utc_offset_hours < 24:
            raise FeatureError(
                self.name, f"utc_offset_hours {self.utc_offset_hours} is not between -24 and 24"
            )

    def checkpointed_settings(self) -> dict[str, str]:
        if self.zone is not None:
            return {"zone": self.zone}
        return {"utc_offset_hours": format_exact_number(self.utc_offset_hours)}

    def _local_us(self, rows: InputRows) -> I64:
        if self.zone is not None:
            return load_zone(self.zone).to_local_us(rows.event_ts_us)
        return rows.event_ts_us + round(self.utc_offset_hours * _HOUR_US)


@section
class HourOfDay(_ClockFeature):
    """The hour of the event time, 0 to 23."""

    kind = "hour_of_day"

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        del done
        hours = self._local_us(rows) % _DAY_US // _HOUR_US
        return FidColumn(integer_fids(slot_prefix(self.name, self.slot), hours))


@section
class DayOfWeek(_ClockFeature):
    """The day of the week of the event time, Monday to Sunday."""

    kind = "day_of_week"

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return the feature IDs of the weekdays, numbered 0 to 6."""
        del done
        days = (self._local_us(rows) // _DAY_US + _EPOCH_WEEKDAY) % 7
        return FidColumn(integer_fids(slot_prefix(self.name, self.slot), days))
