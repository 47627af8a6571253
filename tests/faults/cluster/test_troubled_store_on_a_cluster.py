"""A store that is slow, broken or silent while processes of a cluster learn, serve, die and hang."""

from __future__ import annotations

import os
import threading
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.cluster.fleet.counting import Occurrences, counts, newest
from tests.faults.cluster.kills import Blow, Killer
from tests.faults.cluster.world import World
from tests.faults.troubled_store import TROUBLES, TroubledStore
from tests.ps.store.s3_server import BUCKET
from tests.seeds import seed_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from ray.cluster_utils import Cluster

pytest.importorskip("s3fs", reason="s3fs is not installed")
pytest.importorskip("moto", reason="moto is not installed")

TIMES, LONGEST_S = 5, 60.0
URL = f"s3://{BUCKET}/cluster"


def _has_responded(world: World, more_than: int) -> bool:
    return world.load.responded > more_than


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.more
def test_cluster_keeps_running_during_store_faults(
    cluster: Cluster, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    port = int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2])
    with TroubledStore(port) as store, World(cluster, tmp_path, standbys=1, store=URL) as world:
        killer = Killer(world, rng)
        try:
            for mood in TROUBLES * TIMES:
                print(mood)
                store.set_mode(mood)
                responded = world.load.responded
                world.wait_for_training()
                world.wait("serving goes on", partial(_has_responded, world, responded))
                # A leader that has a standby is replaced meanwhile; both of them, once the store is well.
                end = threading.Timer(LONGEST_S ** rng.uniform(), store.set_mode, ("well",))
                end.start()
                killer.inject_fault(Blow("shard" if rng.random() < 0.5 else "seats"))
                end.join()
        finally:
            print("\n".join([*world.said, *world.load.errors[:20]]))
            for name, seconds in killer.recovered_s.items():
                record_property(f"seconds {name}, store in trouble", seconds)
        world.finish()
        assert world.load.errors == []
        manifest = newest(tmp_path, URL)
        [positions] = {tuple(sorted(chain.positions.items())) for chain in manifest.shards}
        plan = world.job.plan()
        assert counts(tmp_path, plan, manifest, URL) == Occurrences(plan).up_to(dict(positions))
    record_property("troubles_of_a_store", TIMES * len(TROUBLES))
