"""The writer of an embedded log dies at each crash point, and the log then has each acknowledged record once."""

from __future__ import annotations

import multiprocessing
import signal
from typing import TYPE_CHECKING

import pytest

from tests.faults.crash_points import crash_points_of, die_at
from tests.ingest.log.logs import numbered, read, writer
from trilith.ingest.log.segment import list_segments

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

STEPS = crash_points_of("log_open", "log_append", "segment")
# These steps repair the end that the previous writer left.
CUTTING = ("log_open.truncate", "log_open.sync")
APPENDS = 30
_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["tests.faults.nursery"])


def append_numbers(folder: Path, acknowledged: Path, point: str | None) -> None:
    """Append what the log lacks, and write down each record that was acknowledged."""
    if point is not None:
        die_at(point, 1)
    with writer(folder) as log, acknowledged.open("a") as done:
        for n in range(log.last_sequence("one"), APPENDS):
            log.append(numbered(n), "one", n + 1)
            print(n, file=done, flush=True)


def test_every_protocol_has_crash_points() -> None:
    assert len(STEPS) == 4 + 3 + 4


@pytest.mark.system
@pytest.mark.parametrize(
    ("point", "exists"),
    # A new log has no torn end to cut off.
    [
        (point, exists)
        for point in STEPS
        for exists in (False, True)
        if exists or point not in CUTTING
    ],
    ids=str,
)
def test_crash_before_any_step_loses_and_duplicates_nothing(
    tmp_path: Path, point: str, exists: bool, record_property: Callable[[str, object], None]
) -> None:
    folder, acknowledged = tmp_path / "log", tmp_path / "acknowledged"
    acknowledged.touch()
    if exists:
        with writer(folder) as log:
            log.append(numbered(0), "one", 1)
        with list_segments(folder)[0].path.open("ab") as torn:
            torn.write(b"TLog and no more")
    _run_appender(folder, acknowledged, point)
    record_property("crashes_between_steps", 1)
    done = [int(line) for line in acknowledged.read_text().split()]
    seen = read(folder) if list_segments(folder) else []
    assert seen == list(range(len(seen)))
    assert len(seen) >= len(done) + exists
    _run_appender(folder, acknowledged, None)
    assert read(folder) == list(range(APPENDS))


def _run_appender(folder: Path, acknowledged: Path, crash_at: str | None) -> None:
    process = _processes.Process(
        target=append_numbers, args=(folder, acknowledged, crash_at), daemon=True
    )
    process.start()
    process.join(60)
    assert process.exitcode == (0 if crash_at is None else -signal.SIGKILL)
