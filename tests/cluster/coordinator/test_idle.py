"""An idle job sends fewer messages, but is as quick as before to train and to obey."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tests.simulation.served import served_counts
from tests.simulation.stream import expected_counts
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog

LENGTHS = {"p": 40}


@pytest.fixture
def idle(make_world):
    def make(**settings):
        usual = {"sync_interval_s": 0.25, "checkpoint_every_s": 1.0, "pace_s": 0.0}
        world = make_world(lengths=LENGTHS, replicas=1, **usual | settings)
        world.stream.limit = 10
        world.start()
        world.train_to(10)
        world.scheduler.sleep(4.0)
        return world

    return make


@pytest.mark.parametrize(("checkpoint_every_s", "seals"), [(1.0, 20), (60.0, 16)])
def test_an_idle_job_publishes_and_reports_about_once_a_second(idle, checkpoint_every_s, seals):
    world = idle(checkpoint_every_s=checkpoint_every_s)
    members, checkpoints = world.coordinator.job.members, world.coordinator.checkpoints
    members.record, before = Mock(wraps=members.record), checkpoints.seals
    world.scheduler.sleep(20.0)
    assert checkpoints.seals - before == pytest.approx(seals, abs=2)
    assert members.record.call_count == pytest.approx(20, abs=1)


@pytest.mark.parametrize("later_s", [0.0, 0.25, 0.5, 0.75])
def test_first_batch_after_idling_is_served_within_the_sync_interval(idle, later_s):
    world = idle(checkpoint_every_s=60.0)
    replica = world.cluster.replica_instances[0].program.replica
    world.scheduler.sleep(later_s)
    world.train_to(20)
    world.scheduler.sleep(0.35)
    assert served_counts(replica, LENGTHS) == expected_counts({"p": 20}, {})


def test_checkpoint_wakes_a_worker_that_waits_on_an_idle_stream(idle):
    world = idle(is_local=True, checkpoint_every_s=60.0)
    for _ in range(5):
        began_s = world.scheduler.monotonic_s()
        world.coordinator.checkpoints.commit()
        assert world.scheduler.monotonic_s() - began_s < 0.1


def test_model_version_does_not_go_back_after_a_clean_restart(idle):
    world = idle()
    world.scheduler.sleep(20.0)
    before = world.target.status().epoch
    assert before > world.newest().at.epoch + 10

    world.coordinator.stop()
    world.start()
    world.until(lambda: world.target.status().shards, "the shards report")
    assert world.target.status().epoch >= before


def test_table_statistics_are_fetched_after_training_or_every_five_seconds(idle):
    world = idle()
    job = RunningJob(world.coordinator, IncidentLog(world.scheduler))
    job.refresh_table_stats = Mock(wraps=job.refresh_table_stats)
    for _ in range(4):
        job.snapshot()
        world.scheduler.sleep(2.0)
    assert job.refresh_table_stats.call_count == 2
    world.train_to(20)
    world.scheduler.sleep(0.5)
    job.snapshot()
    assert job.refresh_table_stats.call_count == 3
