"""The settings with which a job's actors start."""

from types import SimpleNamespace

import pytest

from trilith.cluster.fleet.ray.actor_factory import JobActorFactory
from trilith.cluster.fleet.ray.sharing import SharedPaths


@pytest.mark.parametrize(
    ("replicas", "standbys", "every_s"), [(0, 0, None), (1, 0, 0.25), (0, 1, 0.25)]
)
def test_shard_publishes_blocks_only_for_replicas_or_standbys(replicas, standbys, every_s):
    resources = SimpleNamespace(shard=SimpleNamespace(memory_bytes=None))
    plan = SimpleNamespace(
        cluster=SimpleNamespace(replicas=replicas, standbys=standbys, resources=resources),
        serve=SimpleNamespace(sync_interval_s=0.25),
        tracing=None,
        shards=[None],
    )
    factory = JobActorFactory(
        SimpleNamespace(config=lambda: plan), SharedPaths("job", "store", ()), None
    )
    _, (spec, *_) = factory.shard_actor_spec("shard-0.0")
    assert (spec.limits.has_readers, spec.seal_every_s) == (every_s is not None, every_s)
