"""Logs are rotated, cut short, replaced and deleted while a process that learns from them is killed.

What stays readable is learned once; a file that was taken away while it was read is a named error, which the
next start does not meet again. A file that was cut short within its read part is an error until it is removed.
"""

from __future__ import annotations

import json
import os
import random
import signal
import time
from typing import TYPE_CHECKING, Any

import pytest

from tests.faults.killing import DEADLINE_S, kill, start_trainee
from tests.ingest.sources.changing_logs import ChangingLogs
from tests.seeds import seed_of
from trilith.cli.exit_codes import Exit
from trilith.model.fids import make_fid

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

ALL = "TRILITH_FAULTS" in os.environ
KILLS = 60 if ALL else 5
LONGEST_LIFE_S = 0.8
# Between two changes: a life meets some dozens.
LONGEST_PAUSE_S = 0.02
SLOT = 1


def write_job(folder: Path, logs: Path, shards: int, *, follow: bool) -> Path:
    """Weights are the numbers of times that each record was learned; all is saved as often as can be.

    follow: whether a life goes on as files change, until it is killed.
    """
    job = {
        "job": "logs",
        "source": {"format": "csv", "path": str(logs), "follow": follow},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": [{"name": "id", "kind": "categorical", "slot": SLOT}],
        "model": {"kind": "counting"},
        "train": {"batch_size": 16, "shards": shards},
        "store": {
            "url": str(folder / "store"),
            "checkpoint_every": "10ms",
            "keep": {"checkpoints": 20, "history": None},
            "compact_after": {"blocks": 8},
        },
        "serve": {"listen": "127.0.0.1:0", "sync_interval": "10ms"},
        "admin": None,
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps(job))
    return file


def run_and_kill(job: Path, logs: ChangingLogs, rng: random.Random) -> int:
    """One life amid changes, killed at a random instant if it has not ended; its exit code."""
    process = start_trainee(job)
    end_s = time.monotonic() + rng.uniform(0.0, LONGEST_LIFE_S)
    while process.exitcode is None and time.monotonic() < end_s:
        logs.step()
        process.join(rng.uniform(0.0, LONGEST_PAUSE_S))
    return kill(process)


def run_to_end(job: Path) -> dict[str, Any]:
    """A life that nobody cuts short, or changes anything in; what came of it."""
    outcome_file = job.with_suffix(".outcome")
    outcome_file.unlink(missing_ok=True)
    process = start_trainee(job)
    process.join(DEADLINE_S)
    assert process.exitcode in {Exit.OK, Exit.SOURCE}
    outcome: dict[str, Any] = json.loads(outcome_file.read_text())
    return outcome


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("shards", "follow"), [(1, False), (3, False), (3, True)])
def test_readable_records_are_trained_on_once(
    tmp_path: Path, shards: int, follow: bool, record_property: Callable[[str, object], None]
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    folder = tmp_path / "logs"
    folder.mkdir()
    job = write_job(tmp_path, folder, shards, follow=follow)
    ends: list[int] = []
    with ChangingLogs(folder, rng) as logs:
        while ends.count(-signal.SIGKILL) < KILLS:
            ends.append(run_and_kill(job, logs, rng))
        changes = len(logs.changes)
        assert set(ends) <= {Exit.OK, Exit.SOURCE, -signal.SIGKILL}
        logs.settle()
    write_job(tmp_path, folder, shards, follow=False)
    readable = logs.readable()
    outcome = run_to_end(job)
    if "error" in outcome:  # something was taken away from the last life
        print(outcome["error"])
        for name, numbers in logs.truncated.items():
            (folder / name).unlink()
            readable.difference_update(numbers)
        outcome = run_to_end(job)
    print(f"{changes} changes, {logs.written} records, lives that ended with {ends}")
    record_property("kills", ends.count(-signal.SIGKILL))
    record_property("changes of files", changes)

    counts = outcome["counts"]
    assert set(counts.values()) == {1.0}
    assert {str(make_fid(SLOT, number)) for number in readable} <= counts.keys()
    assert counts.keys() <= {str(make_fid(SLOT, number)) for number in range(logs.written)}
    assert outcome["examples"] == len(counts)
