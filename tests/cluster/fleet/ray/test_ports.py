"""The deadlines and arguments of calls to a job's actors."""

from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import GetTimeoutError

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.fleet.ray import actor_factory, ray_fleet, reservations
from trilith.cluster.fleet.ray.ports import ActorPort
from trilith.cluster.fleet.ray.spreading import Placed, Spreader
from trilith.job.schema.operator_sections import ClusterSection


def test_a_restore_is_awaited_until_it_makes_no_progress(monkeypatch):
    port, get = ActorPort("shard-0", Mock, {}), Mock(side_effect=GetTimeoutError)
    monkeypatch.setattr(ray, "get", get)
    port.hello = Mock(side_effect=[Mock(idle_s={"load": s, "save": 0}) for s in (1, 500, 600)])
    with pytest.raises(ShardUnavailableError, match="no response to restore"):
        port.restore(1, None, 1, None)
    assert [call.kwargs["timeout"] for call in get.call_args_list] == [600, 599, 100]


def fleet_of(monkeypatch, workers=1):
    monkeypatch.setattr(ray_fleet, "load_process_counts", lambda: None)
    monkeypatch.setattr(reservations, "live_groups", list)
    for name in ("_reserve", "_wait_until_ready"):
        monkeypatch.setattr(ray_fleet.RayFleet, name, Mock())
    monkeypatch.setattr(ray, "get", Mock())
    factory = Mock(events=None, run=0, shard_memory_limit_bytes=lambda shards: 800 // shards)
    plan = ClusterSection(shards=4, standbys=0, workers=workers, replicas=0)
    return ray_fleet.RayFleet("job", plan, factory, Mock(), Mock(), print)


def test_shard_memory_share_follows_the_shard_count_being_loaded(monkeypatch):
    fleet = fleet_of(monkeypatch)
    fleet.resize(4, 1.0)
    fleet.resize(2, 1.0)
    [instance] = fleet.instances(0)
    actor = instance.member.handle = Mock()
    instance.port.follow(1, None, 2, None, "leader")
    instance.port.restore(1, None, 4, None)  # as after a failed resharding
    assert (actor.follow.remote.call_args.args[-1], actor.restore.remote.call_args.args[-1]) == (
        400,
        200,
    )


def test_surplus_shards_do_not_lower_the_memory_share_of_the_others(monkeypatch):
    placed = [Placed("a", "shard", str(number)) for number in range(4)] + [
        Placed("a", "worker", "3")
    ]
    monkeypatch.setattr(Spreader, "placed_processes", lambda _: placed)
    monkeypatch.setattr(ray, "nodes", lambda: [{"NodeID": "a", "Resources": {"memory": 9.0}}])
    plan = Mock(cluster=Mock(most_workers=1))
    assert actor_factory._machine_memory_and_roles(plan, 2) == [(9, ["shard", "shard", "worker"])]


@pytest.mark.parametrize(("workers", "calls"), [(2, 1), (33, 0)])
def test_only_live_workers_of_a_small_job_get_heartbeat_requests(monkeypatch, workers, calls):
    fleet, actor = fleet_of(monkeypatch, workers), Mock()
    fleet.watched_actors[0].process, fleet.watched_actors[0].handle = "up", actor
    fleet.watched_actors[1].handle = actor
    fleet.request_heartbeat()
    assert actor.nudge.remote.call_count == calls
