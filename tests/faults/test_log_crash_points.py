"""The writer of an embedded log dies between any two numbered steps: what was acknowledged is there once."""

from __future__ import annotations

import multiprocessing
import signal
from typing import TYPE_CHECKING

import pytest

from tests.faults.marks import Mark, die_before, marks_in
from tests.ingest.log.logs import numbered, read, writer
from trilith.ingest.log.segment import list_segments

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

STEPS = marks_in("ingest/log/writer.py", "ingest/log/active_segment.py")
# Steps 2 and 3 of opening a log are about what its last writer left.
CUTTING = STEPS[2:4]
APPENDS = 30
_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["tests.faults.nursery"])


def append_numbers(folder: Path, acknowledged: Path, mark: Mark | None) -> None:
    """Append what the log lacks, and write down each record that was acknowledged."""
    if mark is not None:
        die_before(mark, 1)
    with writer(folder) as log, acknowledged.open("a") as done:
        for n in range(log.last_sequence("one"), APPENDS):
            log.append(numbered(n), "one", n + 1)
            print(n, file=done, flush=True)


def test_every_protocol_has_crash_points() -> None:
    assert len(STEPS) == 4 + 3 + 4


@pytest.mark.system
@pytest.mark.parametrize(
    ("mark", "exists"),
    # A new log has no torn end to cut off.
    [(mark, exists) for mark in STEPS for exists in (False, True) if exists or mark not in CUTTING],
    ids=str,
)
def test_crash_before_any_step_loses_and_duplicates_nothing(
    tmp_path: Path, mark: Mark, exists: bool, record_property: Callable[[str, object], None]
) -> None:
    folder, acknowledged = tmp_path / "log", tmp_path / "acknowledged"
    acknowledged.touch()
    if exists:
        with writer(folder) as log:
            log.append(numbered(0), "one", 1)
        with list_segments(folder)[0].path.open("ab") as torn:
            torn.write(b"TLog and no more")
    _run_appender(folder, acknowledged, mark)
    record_property("crashes_between_steps", 1)
    done = [int(line) for line in acknowledged.read_text().split()]
    seen = read(folder) if list_segments(folder) else []
    assert seen == list(range(len(seen)))
    assert len(seen) >= len(done) + exists
    _run_appender(folder, acknowledged, None)
    assert read(folder) == list(range(APPENDS))


def _run_appender(folder: Path, acknowledged: Path, crash_at: Mark | None) -> None:
    process = _processes.Process(
        target=append_numbers, args=(folder, acknowledged, crash_at), daemon=True
    )
    process.start()
    process.join(60)
    assert process.exitcode == (0 if crash_at is None else -signal.SIGKILL)
