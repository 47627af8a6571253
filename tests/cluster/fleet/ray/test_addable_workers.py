"""A machine's memory is shared with the workers that automatic scaling may still put there."""

from __future__ import annotations

import pytest

from trilith.cluster.fleet.ray import addable_workers as module
from trilith.cluster.fleet.ray.spreading import Placed
from trilith.job.schema.operator_sections import (
    ClusterSection,
    RolesSection,
    WorkerResourcesSection,
)

FREE = {"large": {"CPU": 16.0}, "small": {"CPU": 3.0}, "full": {}}
PLACED = [Placed("full", "worker", "0"), Placed("full", "shard", "0")]


@pytest.mark.parametrize(
    ("max_workers", "num_cpus", "expected"),
    [
        (None, 2, {}),
        (1, 2, {}),
        (4, 2, {"large": 3, "small": 1, "full": 0}),
        (4, 0, {"large": 3, "small": 3, "full": 3}),
    ],
)
def test_a_machine_may_get_the_missing_workers_that_fit(
    monkeypatch, max_workers, num_cpus, expected
) -> None:
    monkeypatch.setattr(module, "free_resources_by_node", lambda: FREE)
    resources = RolesSection(worker=WorkerResourcesSection(num_cpus=num_cpus))
    plan = ClusterSection(workers=1, max_workers=max_workers, resources=resources)
    assert module.addable_workers(plan, PLACED) == expected
