"""The closed loop, killed at random instants while a site learns from its visitors.

Every impression that is in its stream has exactly one example, with the labels that the stream of actions gives it, and
each example is learned once. With statistics, each view and each click is counted once, before that. A bounded share runs here; more
kills, and what the model is worth after them, with TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import json
import os
import random
import time
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.faults.closed_loop import ClosedLoop
from tests.seeds import seed_of
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.demo.site import ClickModel


ALL = "TRILITH_FAULTS" in os.environ
KILLS = 30 if ALL else 3
VISITORS_PER_S = 200.0 if ALL else 50.0
# After the kills. What is shown is learned 80 s later at this speed, and judged by its last quarter.
PEACE_S = 300.0 if ALL else 2.0


@pytest.mark.slow
@pytest.mark.timeout(3_600 if ALL else 300)
@pytest.mark.parametrize("counts", [True, False] if ALL else [True])
def test_every_impression_is_trained_on_once_with_its_label(
    tmp_path: Path, *, counts: bool
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    with ClosedLoop(tmp_path, per_s=VISITORS_PER_S, counts=counts) as loop:
        for _ in range(KILLS):
            time.sleep(rng.uniform(0.5, 4.0))
            loop.restart_until_serving()
        time.sleep(PEACE_S)
        examples = loop.finish()
    if counts:
        assert loop.counted() == (len(examples), sum(example["click"] for example in examples))
    elif ALL:
        assert gap_to_the_oracle(examples, loop.taste) < 0.01


@pytest.mark.system
@pytest.mark.more
@pytest.mark.timeout(900)
def test_the_number_of_workers_may_change_at_each_kill(tmp_path: Path) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    with ClosedLoop(tmp_path, per_s=100.0, counts=True) as loop:
        for workers in (2, 4, 4, 1, 3):
            time.sleep(rng.uniform(0.5, 4.0))
            job = json.loads(loop.job.read_text())
            job["train"] = {**job.get("train", {}), "workers": workers, "active_workers": "all"}
            loop.job.write_text(json.dumps(job))
            loop.restart_until_serving()
        time.sleep(2.0)
        examples = loop.finish()
    assert sorted(path.name for path in (tmp_path / "events" / "examples").glob("?")) == [*"123"]
    assert loop.counted() == (len(examples), sum(example["click"] for example in examples))


def gap_to_the_oracle(examples: list[dict[str, Any]], taste: ClickModel) -> float:
    """By how much the AUC of what was served in the last quarter is below what is possible."""
    last = sorted(examples, key=lambda example: int(example["event_ts_us"]))[-len(examples) // 4 :]
    columns = {
        name: np.array([example[name] for example in last])
        for name in ("user", "item", "event_ts_us", "click", "score")
    }
    truth = taste.probability(columns["user"], columns["item"], columns["event_ts_us"])
    found = []
    for scores in (truth, columns["score"]):
        metrics = ProgressiveMetrics(MetricsSpec(window_s=None, frozen_s=None))
        metrics.update(
            scores.astype(np.float32), columns["click"].astype(np.float32), columns["event_ts_us"]
        )
        auc = metrics.totals().auc
        assert auc is not None
        found.append(auc)
    return found[0] - found[1]
