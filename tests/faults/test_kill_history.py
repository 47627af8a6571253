"""Kill a job with -9 around its switch from history to the live stream: each event counts as often as it should."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.faults import history
from tests.faults.crash_points import crash_points_of
from tests.faults.history import write_staged_job
from tests.faults.killing import read_outcome, run_trainee, train_and_crash, train_uninterrupted
from tests.faults.trainee import equal_counts

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.system

ALL = "TRILITH_FAULTS" in os.environ
KILLS = 60 if ALL else 3
# Of one job; then it may come to its end.
MOST_KILLS = 5
LONGEST_S = 0.15
POINTS = crash_points_of("history")
# Before the checkpoint, and between it and the live stream.
SOME_POINTS = ["history.checkpoint", "history.go_live"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("point", POINTS if ALL else SOME_POINTS)
def test_crash_while_switching_from_backfill_to_live_data_loses_nothing(
    tmp_path: Path, point: str
) -> None:
    job = write_staged_job(tmp_path, seed=POINTS.index(point), records=1_200)
    assert train_and_crash(job.file, point, 1), "the run did not come to this step"
    assert equal_counts(train_uninterrupted(job.file)["counts"], job.counts)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_kills_while_switching_from_backfill_to_live_data_keep_counts_exact(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else 1
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    kills = jobs = 0
    while kills < KILLS:
        job = write_staged_job(
            tmp_path / str(jobs), seed + jobs, records=1_200, passes=1 + jobs % 2
        )
        jobs += 1
        outcome_file = job.file.with_suffix(".outcome")
        for _ in range(MOST_KILLS):
            after_s = rng.uniform(0, LONGEST_S)
            exit_code = run_trainee(
                history.train_and_die, job.file, outcome_file, job.until_s, after_s
            )
            if exit_code != -signal.SIGKILL:
                assert exit_code == 0, f"the run ended with {exit_code}"
                outcome = read_outcome(outcome_file)
                break
            kills += 1
        else:
            outcome = train_uninterrupted(job.file)
        assert equal_counts(outcome["counts"], job.counts), f"job {jobs}, after {kills} kills"
    record_property("kills_around_the_switch_to_live", kills)
