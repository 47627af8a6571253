"""Kill the events service with -9 at random instants: what it acknowledged is there, once and in order, for all who read."""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.faults.appending import Appending

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

ALL = "TRILITH_FAULTS" in os.environ
KILLS = 300 if ALL else 12
# After the first records of a life were acknowledged.
LONGEST_LIFE_S = 0.2
DEADLINE_S = 60.0


@pytest.mark.system
@pytest.mark.timeout(900)
def test_every_acknowledged_record_is_stored_once_and_in_order(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else 1
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    # What a reader found after some kills, before anybody else opened the log.
    left_behind: list[list[Any]] = []
    with Appending(tmp_path, DEADLINE_S) as appending:
        for kill in range(KILLS):
            appending.wait_acknowledged()
            threading.Event().wait(rng.uniform(0.0, LONGEST_LIFE_S))
            if kill % 10 == 0:
                appending.kill()
                left_behind.append(appending.stored())
            appending.restart()
        found = appending.finish()
    record_property("kills", KILLS)
    record_property("records_appended", len(found))
    for earlier in left_behind:
        assert earlier == found[: len(earlier)]
