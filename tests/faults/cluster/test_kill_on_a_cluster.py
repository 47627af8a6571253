"""Kill anything on a cluster with -9, or have it hang, while it learns and serves: nothing is lost, nobody gets an error."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.cluster.fleet.counting import Occurrences, counts, item_statistics, newest
from tests.faults.cluster.kills import BESIDE, HUNG, KINDS, Blow, Killer
from tests.faults.cluster.world import World
from tests.seeds import seed_of

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from ray.cluster_utils import Cluster

ALL = "TRILITH_FAULTS" in os.environ
# Of each kind.
KILLS, HANGS, WAKES, BESIDES = 10, 5, 3, 3
# Users never see weights older than that where each shard has a standby and one process hangs. Not asserted of a share,
# which runs on machines that are busy.
OLDEST_S = 5.0


def kills(standbys: int) -> list[Blow]:
    return [Blow(kind) for kind in KINDS[standbys]] * KILLS


def hangs(rng: np.random.Generator) -> list[Blow]:
    """Alone, woken again, and with another process killed at the same time."""
    beside = [
        Blow(kind, "hangs", BESIDE[kind][rng.integers(len(BESIDE[kind]))])
        for kind in HUNG * BESIDES
    ]
    alone = [Blow(kind, "hangs") for kind in HUNG * HANGS]
    return [*alone, *beside, *(Blow(kind, "wakes") for kind in HUNG * WAKES)]


def sample_faults(rng: np.random.Generator) -> list[Blow]:
    """A few, so that each kind of process ends or hangs once."""
    del rng
    return [Blow("seats", beside="coordinator"), Blow("node"), Blow("worker", "hangs", "replica")]


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize(
    ("blows", "standbys"),
    [(lambda _: kills(0), 0), (lambda _: kills(1), 1), (hangs, 1)] if ALL else [(sample_faults, 1)],
    ids=["kills-0", "kills-1", "hangs"] if ALL else ["share"],
)
def test_kills_lose_no_data_and_fail_no_requests(
    cluster: Cluster,
    tmp_path: Path,
    blows: Callable[[np.random.Generator], list[Blow]],
    standbys: int,
    record_property: Callable[[str, object], None],
) -> None:
    seed = seed_of(2)
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    order = blows(rng)
    rng.shuffle(order)
    with World(cluster, tmp_path, standbys=standbys) as world:
        killer = Killer(world, rng)
        try:
            for blow in order:
                killer.inject_fault(blow)
            world.wait("all is well at the end", world.is_healthy)
        finally:
            print("\n".join([*world.said, *world.load.errors[:20]]))
            for name, seconds in killer.recovered_s.items():
                record_property(f"seconds {name}, {standbys} standby(s)", seconds)
            print(f"weights were at most so old: {killer.oldest_s}")
        world.finish()
        assert world.load.errors == []
        assert world.load.responded > 0
    manifest = newest(tmp_path)
    [positions] = {tuple(sorted(chain.positions.items())) for chain in manifest.shards}
    plan = world.job.plan()
    stream = Occurrences(plan)
    assert counts(tmp_path, plan, manifest) == stream.up_to(dict(positions))
    assert item_statistics(tmp_path, plan, manifest) == stream.of_items(dict(positions))
    record_property("blows", len(order))
    record_property("predictions", world.load.responded)
    if ALL:
        alone = [str(Blow(kind, "hangs")) for kind in HUNG]
        assert max(killer.oldest_s.get(name, 0.0) for name in alone) <= OLDEST_S, killer.oldest_s
    print(f"{sum(dict(positions).values())} examples, slowest call {world.load.slowest_s:.2f} s")
