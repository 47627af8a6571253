"""Records of a program: values mean what they mean in requests."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
import pytest

from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.python_records import to_plain_record
from trilith.model.columns.canonical import as_string

NOON = datetime(2026, 3, 2, 12, tzinfo=timezone(timedelta(hours=1)))


@pytest.mark.parametrize("value", [NOON, date(2026, 3, 2), Decimal("2.50"), UUID(int=7)])
def test_value_maps_to_the_same_id_as_in_a_request(value: Any) -> None:
    assert to_plain_record({"a": value, "b": [value]}) == {
        "a": as_string(value),
        "b": [as_string(value)],
    }


def test_event_time_can_be_a_datetime() -> None:
    for time in (NOON, NOON.astimezone(UTC).replace(tzinfo=None)):
        assert to_plain_record({"event_ts_us": time}) == {"event_ts_us": 1_772_449_200_000_000}


@pytest.mark.parametrize("record", [(1, 2), "user", np.zeros(2)])
def test_invalid_record_is_named_in_the_error(record: object) -> None:
    with pytest.raises(RecordsError, match=f"found {type(record).__name__}"):
        to_plain_record(record)
