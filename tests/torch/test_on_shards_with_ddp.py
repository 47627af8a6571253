"""Several ranks train embeddings on shards like local ones, or raise an error on every rank."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from tests.torch.shard_ranks import run_scenarios
from tests.torch.shard_scenarios import SCENARIOS

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def outcomes(job_and_first_mark):
    job, _ = job_and_first_mark
    return run_scenarios(job.store, SCENARIOS, world_size=2)


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(name, outcomes):
    assert set(outcomes[name]) == {"passed"}, "\n".join(outcomes[name])
