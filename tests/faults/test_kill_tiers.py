"""Kill a job with -9 while its base is replaced: each example was learned over one base, and the state says which."""

from __future__ import annotations

import os
from dataclasses import replace
from shutil import copytree
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.e2e.tiers import WEEKLY, plan_on_base_model, train_base_model, write_weekly
from tests.faults import tiers
from tests.faults.killing import read_outcome, run_trainee
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.model.stages.tiers import BASE

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.opening.base_models import StoredBaseModel, StoredBases
    from trilith.job.plan import Plan

ALL = "TRILITH_FAULTS" in os.environ
KILLS = 50 if ALL else 3
MOST_KILLS = 3
BATCHES, BATCH_SIZE = 16, 64
SETTINGS = {
    "source": {"format": "synthetic", "records": BATCHES * BATCH_SIZE},
    "train": {"batch_size": BATCH_SIZE},
    "serve": {"sync_interval": "2ms"},
}


class SecondAfter:
    """The first base, and the second once so many batches were learned."""

    def __init__(self, bases: StoredBases, numbers: tuple[int, int], batches: int) -> None:
        self._bases, self._numbers, self._left = bases, numbers, batches

    def get_base_model(self, number: int) -> StoredBaseModel:
        return self._bases.get_base_model(number or self._numbers[self._left <= 0])

    def newest_model_number(self) -> int:
        self._left -= 1
        return self._numbers[self._left < 0]


def digest_of(plan: Plan, numbers: tuple[int, int], batches: int) -> str:
    """Return the digest of an uninterrupted run that switches its base model after this many batches."""
    spec = plan.make_model.pipeline  # type: ignore[attr-defined]
    chosen = SecondAfter(spec.options[BASE], numbers, batches)
    make_model = replace(
        plan.make_model, pipeline=replace(spec, options={**spec.options, BASE: chosen})
    )
    plan = replace(plan, make_model=make_model, builder=None, store=None)
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run()
        return run.digest()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_kills_during_a_base_model_switch_give_a_consistent_model(tmp_path: Path) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else 1
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    write_weekly(tmp_path)
    first = train_base_model(tmp_path, 512)
    # Here there is no second one.
    copytree(tmp_path / "weekly", tmp_path / "before")
    numbers = first, train_base_model(tmp_path, 1_024)
    plan = plan_on_base_model(tmp_path, **SETTINGS)
    possible = [digest_of(plan, numbers, at) for at in range(BATCHES + 1)]
    assert len({*possible}) == BATCHES + 1
    job, outcome = tmp_path / "live.yaml", tmp_path / "outcome"
    kills = jobs = 0
    while kills < KILLS:
        jobs += 1
        store = {"url": f"live-{jobs}"}
        for life in range(MOST_KILLS):
            base = {"job": WEEKLY, "store": "weekly" if life else "before"}
            plan_on_base_model(tmp_path, **SETTINGS, store=store, base=base)
            after = int(rng.integers(1, BATCHES - 1)) if life else BATCHES // 3
            if run_trainee(tiers.train_and_die, job, outcome, after, rng.uniform(0, 0.01)) == 0:
                break
            kills += 1
        else:
            assert run_trainee(tiers.train_and_die, job, outcome, 0, 0.0) == 0
        assert read_outcome(outcome)["digest"] in possible, f"job {jobs}, after {kills} kills"
