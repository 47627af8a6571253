"""A store that is slow, broken or silent for seconds to a minute: learning and serving go on, and nothing is lost.

A bounded share runs here; more and longer troubles with TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.conditions import until
from tests.faults.closed_loop import ClosedLoop
from tests.faults.troubled_store import TROUBLES, TroubledStore
from tests.ps.store.s3_server import BUCKET
from tests.seeds import seed_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytest.importorskip("s3fs", reason="s3fs is not installed")
pytest.importorskip("moto", reason="moto is not installed")

ALL = "TRILITH_FAULTS" in os.environ
# Jobs that share the store, and how long the longest trouble lasts.
JOBS, LONGEST_S = (2, 60.0) if ALL else (1, 2.0)
# What is the matter, and whether the jobs die meanwhile: they can before the first examples come, which takes 80 s.
ORDER = (
    [(mood, dies) for dies in (True, False) for mood in TROUBLES] * 4
    if ALL
    else [("silent", False)]
)
# Where no job dies, nothing is late: the first examples come after 16 s.
SPEED = 0.05 if ALL else 0.25


@pytest.mark.slow
@pytest.mark.timeout(3_600 if ALL else 300)
def test_store_faults_stop_neither_training_nor_serving(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    with TroubledStore() as store, ExitStack() as stack:
        loops = []
        for number in range(JOBS):
            folder = tmp_path / str(number)
            folder.mkdir()
            url = f"s3://{BUCKET}/{number}"
            loops.append(
                stack.enter_context(ClosedLoop(folder, per_s=20.0, store=url, speed=SPEED))
            )
        if not ALL:  # a partition that is new is learned from once the store has noted whose it is
            for loop in loops:
                _wait_for_progress(loop)
        for mood, is_killed in ORDER:
            threading.Event().wait(rng.uniform(0.0, 2.0))
            print(f"{mood}{', and the jobs die' if is_killed else ''}")
            store.set_mode(mood)
            if is_killed:
                for loop in loops:
                    loop.kill_and_restart()
            else:
                for loop in loops:
                    _wait_for_progress(loop)
            failed = [loop.site.errors.total() for loop in loops]
            threading.Event().wait(LONGEST_S ** rng.uniform())
            if not is_killed:
                assert [loop.site.errors.total() for loop in loops] == failed
            store.set_mode("well")
            for loop in loops:
                _wait_for_checkpoint(loop)
        for loop in loops:
            loop.finish()
    record_property("troubles_of_a_store", len(ORDER))


def _wait_for_progress(loop: ClosedLoop) -> None:
    """Until it has learned and answered more than was on its way."""
    learned, responded = loop.examples(), len(loop.site.answers)
    until(lambda: loop.examples() > learned + 50, "learning goes on")
    until(lambda: len(loop.site.answers) > responded + 5, "serving goes on")


def _wait_for_checkpoint(loop: ClosedLoop) -> None:
    """Until there is a checkpoint that was begun after now."""

    def saved() -> int:
        status = loop.status()
        return 0 if status is None or status.store is None else status.store.committed_epoch or 0

    loop.wait_up()
    before = saved()
    until(lambda: saved() > before + 1, "the store to be written")
