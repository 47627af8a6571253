"""Kill the joiner with -9 while events flow: each impression gives one example, with the right labels."""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.faults.crash_points import crash_points_of
from tests.faults.joined import Flow, expected_of, join_to_end, start_joiner
from tests.faults.joining import SPECS
from tests.faults.killing import DEADLINE_S, kill

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

ALL = "TRILITH_FAULTS" in os.environ
KILLS = 100 if ALL else 6
IMPRESSIONS = 12_000 if ALL else 3_000
LONGEST_LIFE_S = 0.3


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("policy", SPECS)
def test_a_killed_joiner_writes_each_example_once_with_its_labels(
    tmp_path: Path, policy: str, record_property: Callable[[str, object], None]
) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else 1
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    flow = Flow(tmp_path, seed, 2 * KILLS, IMPRESSIONS)
    for _ in range(KILLS):
        flow.grow()
        process = start_joiner(tmp_path, policy, follow=True)
        process.join(rng.uniform(0.0, LONGEST_LIFE_S))
        flow.grow()
        process.join(rng.uniform(0.0, LONGEST_LIFE_S))
        assert kill(process) == -signal.SIGKILL
    record_property("joiners_killed", KILLS)
    flow.end()
    assert join_to_end(tmp_path, policy) == expected_of(policy, flow)


@pytest.mark.system
@pytest.mark.timeout(300)
@pytest.mark.parametrize("point", crash_points_of("joiner"))
@pytest.mark.parametrize("occurrence", [1, 2, 5] if ALL else [2])
def test_joiner_resumes_after_a_crash_before_any_step(
    tmp_path: Path, point: str, occurrence: int, record_property: Callable[[str, object], None]
) -> None:
    flow = Flow(tmp_path, 1, 1, IMPRESSIONS)
    flow.end()
    process = start_joiner(tmp_path, "wait", follow=False, crash_at=(point, occurrence))
    process.join(DEADLINE_S)
    assert process.exitcode == -signal.SIGKILL, "the run did not come to this step"
    record_property("joiners_killed", 1)
    assert join_to_end(tmp_path, "wait") == expected_of("wait", flow)


def test_joiner_protocol_has_crash_points() -> None:
    assert crash_points_of("joiner") == ["joiner.join", "joiner.commit", "joiner.append"]
