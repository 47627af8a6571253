"""The example that docs/architecture.md starts from does what a worker and a server do."""

import runpy
from functools import partial
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import pytest

from trilith.job.opening.stream import open_stream
from trilith.ps.client import RoutingClient
from trilith.ps.shard.shard import Shard
from trilith.serving.replica.served_blocks import build_replica
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment

pytestmark = pytest.mark.system

EXAMPLES = Path(__file__).parents[3] / "examples"
example = SimpleNamespace(**runpy.run_path(str(EXAMPLES / "internals" / "main_path.py")))


@pytest.fixture
def plan():
    return example.resolve_plan(example.parse_job(example.JOB, folder=EXAMPLES))


@pytest.fixture
def trained(plan):
    """Return shards that a worker's own loop has trained."""
    shards, clock = [*map(Shard, plan.shards)], example.CLOCK
    opening = partial(open_stream, plan)
    loop = BatchLoop(plan.make_model(), plan.parts(), opening, plan.train, StageTimer(clock))
    stream = AssignedStream(Assignment(0, plan.source.partitions(), {}), plan.train, Quarantine())
    assert loop.train(stream, stream.claim_partitions(shards, []), lambda: None)
    return shards


def test_the_example_trains_a_workers_model_despite_a_restart_and_retries(plan, trained):
    shards = [*map(Shard, plan.shards)]
    for batches in (2, 4):
        model, client = plan.make_model(), RoutingClient(shards)
        for batch in islice(example.read(plan, shards), batches):
            example.train(model, client, batch)
            example.train(model, client, batch)
    assert [shard.digest() for shard in shards] == [shard.digest() for shard in trained]


def test_the_example_serves_a_new_version_after_each_batch(plan, trained, capsys):
    example.main()
    served = [float(line.split()[-1]) for line in capsys.readouterr().out.splitlines()]
    assert len(set(served)) == 6

    replica = build_replica(plan.shards, example.CLOCK)
    for shard in trained:
        shard.seal(0)
        replica.apply(shard.export(0))
    expected = example.serve(plan.predictor(replica, example.CLOCK), "anna", "r01")
    assert served[-1] == round(expected, 4)
