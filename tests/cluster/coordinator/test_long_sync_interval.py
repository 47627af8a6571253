"""A job that syncs every five minutes stays healthy, and publishes its milestones at once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.simulation.served import served_counts
from tests.simulation.stream import expected_counts
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.cluster.status_page.process_health import replica_problems

LENGTHS = {"p": 40}


@pytest.fixture
def world(make_world):
    """Return a job that has trained on 20 records, and has published none."""
    world = make_world(lengths=LENGTHS, replicas=1, sync_interval_s=300.0, checkpoint_every_s=300.0)
    world.stream.limit = 0
    world.start()
    world.scheduler.sleep(3.0)
    world.train_to(20)
    return world


def served(world):
    return served_counts(world.cluster.replica_instances[0].program.replica, LENGTHS)


def test_weights_are_stale_only_when_a_sync_is_overdue(world):
    world.scheduler.sleep(20.0)
    assert served(world) == {}
    job = RunningJob(world.coordinator, IncidentLog(world.scheduler)).snapshot()
    [replica] = job.replicas
    for age_s, kinds in ((replica.status.age_s, []), (309.0, []), (311.0, ["weights"])):
        aged = replace(replica, status=replace(replica.status, age_s=age_s))
        assert [found.kind for found in replica_problems(replace(job, replicas=[aged]))] == kinds


def test_the_end_of_the_stream_is_served_at_once(world):
    world.train_to(None)
    world.scheduler.sleep(2.0)
    assert served(world) == expected_counts(LENGTHS, {})


def test_a_new_coordinator_does_not_postpone_the_sync(world):
    world.replace_coordinator()
    world.scheduler.sleep(2.0)
    assert served(world) == expected_counts({"p": 20}, {})
