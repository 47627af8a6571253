"""The warnings of `train` and `validate` about implausible or unordered event times."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from tests.job.test_data_notes import HOUR_S, outputs

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

pytestmark = pytest.mark.system

BEGIN_S = 1_710_406_800
MOMENTS = [datetime.fromtimestamp(BEGIN_S + i * HOUR_S, UTC) for i in range(60)]


def time_warning(folder: Path, times: Sequence[object], **event_time: Any) -> str:
    """Return the warning about times that both `train` and `validate` print, or "" if there is none."""
    lines = [f'"{time}",u{i % 7},{int(i % 3 == 0)}' for i, time in enumerate(times)]
    notes = [
        " ".join(line.removeprefix("==>").split())
        for output in outputs(folder, lines, event_time={"column": "ts", **event_time})
        for line in output.splitlines()
        if "ts holds" in line
    ]
    assert len(set(notes)) == min(1, len(notes))
    assert len(notes) in (0, 2)
    return notes[0] if notes else ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("times", "setting"),
    [
        ([45_000 + i for i in range(60)], "unit: excel it is 2023-03-15 00:00"),
        ([45_000 + i / 24 for i in range(60)], "unit: excel it is 2023-03-15 00:00"),
        ([f"{when:%Y%m%d%H}" for when in MOMENTS], 'format: "%Y%m%d%H" it is 2024-03-14 09:00'),
        ([f"{when:%Y%m%d%H%M}" for when in MOMENTS], 'format: "%Y%m%d%H%M" it is 2024-03-14'),
        ([round(when.timestamp()) // 60 for when in MOMENTS], "unit: min it is 2024-03-14 09:00"),
    ],
)
def test_an_implausible_time_is_reported_with_a_likely_unit(
    tmp_path: Path, times: Sequence[object], setting: str
) -> None:
    assert f"with event_time.{setting}" in time_warning(tmp_path, times)


def test_an_explicit_unit_is_trusted_unless_another_fits(tmp_path: Path) -> None:
    since_begin = range(0, 600, 10)
    assert "counts seconds from another starting point" in time_warning(tmp_path, since_begin)
    assert not time_warning(tmp_path, since_begin, unit="s")
    seconds = [round(when.timestamp()) for when in MOMENTS]
    assert "with event_time.unit: s it is 2024-03-14" in time_warning(tmp_path, seconds, unit="ms")


def test_single_very_old_timestamp_does_not_suggest_a_wrong_unit(tmp_path: Path) -> None:
    assert not time_warning(tmp_path, [1, *(round(when.timestamp()) for when in MOMENTS)])


def test_unparsable_times_are_reported_with_their_format(tmp_path: Path) -> None:
    times = [f"{when:%m/%d/%Y %I:%M:%S %p}" for when in MOMENTS]
    assert 'set event_time.format: "%m/%d/%Y %I:%M:%S %p"' in time_warning(tmp_path, times)


def test_valid_times_cause_no_warning(tmp_path: Path) -> None:
    for times in ([when.isoformat() for when in MOMENTS], range(874_724_710, 874_724_770)):
        assert not time_warning(tmp_path, times)


def test_a_file_sorted_by_another_column_is_reported(tmp_path: Path) -> None:
    lines = [f"{when.isoformat()},u{i % 5},1" for i, when in enumerate(MOMENTS)]
    note = "is not in time order: set source.order_by: ts"
    by_user = sorted(lines, key=lambda line: line.split(",")[1])
    assert all(note in output for output in outputs(tmp_path, by_user))
    assert not any("source.order_by" in output for output in outputs(tmp_path, lines))
