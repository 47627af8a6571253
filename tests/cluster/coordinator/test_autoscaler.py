"""A simulated job scales its workers by itself, beside an operator, faults and a full cluster."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack
from dataclasses import replace

import pytest

from tests.simulation.autoscaling import checked_autoscaling
from tests.simulation.fleet import Fleet
from trilith.cluster.coordinator.autoscaling import load
from trilith.cluster.coordinator.autoscaling.autoscaler import Autoscaler
from trilith.worker.reporting.heartbeat import WorkerHeartbeat

ADDING = "autoscale to 2 worker(s)"


@pytest.fixture
def make_job(make_world):
    """Return a function that builds a job with one or two workers, and a backlog of half a minute."""
    with ExitStack() as stack:

        def make(**settings):
            defaults = {"shards": 1, "max_workers": 2, "checkpoint_every_s": 3.0}
            defaults["lengths"] = dict.fromkeys("pq", 1_500)
            world = make_world(**defaults | settings)
            stack.enter_context(checked_autoscaling(world.cluster, Counter()))
            return world

        yield make


def wait_for_workers(world, workers):
    world.until(lambda: world.cluster.size[0] == workers, f"there are {workers} workers")
    world.until(lambda: len(world.cluster.worker_instances) == workers, "the others have ended")


def wait_for_message(world, text):
    world.until(lambda: any(text in message for message in world.messages), f"it logs {text!r}")


def operations(world):
    return [operation.name for operation in world.coordinator.operations.list_running()]


def start_on_a_full_cluster(world):
    world.start()
    world.cluster.has_room = False
    world.until(lambda: operations(world) == [ADDING], "it waits for a worker")


def test_a_backlog_adds_a_worker_which_is_released_when_the_job_has_caught_up(make_job):
    world = make_job(lengths=dict.fromkeys("pq", 400))
    world.stream.limit = 350
    world.start()
    wait_for_message(world, "from 1 to 2 worker(s): training has a backlog at")
    wait_for_workers(world, 2)
    wait_for_workers(world, 1)
    world.finish_and_check()
    assert world.coordinator.job.members.merged_state().examples == 800


def test_a_single_partition_that_cannot_be_shared_gets_no_second_worker(make_job):
    world = make_job(active_limits=(1,))
    world.start()
    world.train_past(400)
    assert not any("automatic scaling" in message for message in world.messages)


def test_a_full_cluster_blocks_neither_training_nor_other_operations(make_job):
    world = make_job()
    start_on_a_full_cluster(world)
    world.train_past(world.position("p") + 50)
    world.target.create_snapshot("meanwhile")
    assert operations(world) == [ADDING]

    world.cluster.has_room = True
    wait_for_workers(world, 2)


@pytest.mark.parametrize(
    ("act", "why"),
    [
        (lambda world: world.train_to(world.position("p") + 50), "the backlog is gone"),
        (lambda world: world.target.pause("training"), "training is paused"),
        (lambda world: world.target.scale(workers=1), "scale goes first"),
        (
            lambda world: world.in_background(lambda: world.target.reshard(2, dry_run=False)),
            "reshard to 2 goes first",
        ),
    ],
)
def test_a_pending_request_is_withdrawn(make_job, act, why):
    world = make_job()
    start_on_a_full_cluster(world)
    act(world)
    wait_for_message(world, f"{ADDING} was cancelled ({why})")
    assert world.cluster.size[0] == 1


def test_a_stop_withdraws_a_pending_request(make_job):
    world = make_job()
    start_on_a_full_cluster(world)
    world.coordinator.stop()
    assert operations(world) == []


def test_an_operators_scaling_never_overlaps_an_automatic_one(make_job, monkeypatch):
    world = make_job()
    start_on_a_full_cluster(world)
    in_flight = []
    scaling = Fleet.scaling

    def record(*arguments):
        in_flight.append(operations(world))
        return scaling(*arguments)

    monkeypatch.setattr(Fleet, "scaling", record)
    world.target.scale(workers=1)
    assert in_flight == [["scale"]]


def test_a_canceled_request_is_not_repeated_soon(make_job):
    world = make_job()
    start_on_a_full_cluster(world)
    world.target.cancel()
    world.cluster.has_room = True
    wait_for_message(world, "automatic scaling keeps 1 worker(s) for")
    assert not world.scheduler.until(lambda: operations(world), 8.0)
    wait_for_workers(world, 2)


def test_an_operator_can_hold_the_current_number(make_job):
    world = make_job()
    start_on_a_full_cluster(world)
    world.target.scale(workers=1)
    world.cluster.has_room = True
    assert not world.scheduler.until(lambda: world.cluster.size[0] != 1, 8.0)
    wait_for_message(world, "automatic scaling keeps 1 worker(s) for")
    wait_for_workers(world, 2)


def test_a_number_outside_the_range_suspends_automatic_scaling(make_job):
    world = make_job()
    world.stream.limit = 10
    world.start()
    world.target.scale(workers=3)
    wait_for_message(world, "keeps 3 worker(s) until ps-admin scale sets a number from 1 to 2")
    world.replace_coordinator()
    assert not world.scheduler.until(lambda: world.cluster.size[0] != 3, 16.0)

    world.target.scale(workers=2)
    wait_for_workers(world, 1)


def test_a_successor_keeps_the_added_workers_and_releases_them_in_a_pause(make_job):
    world = make_job()
    world.start()
    wait_for_workers(world, 2)
    assert world.replace_coordinator().job.fleet.workers == 2

    world.target.pause("training")
    wait_for_message(world, "from 2 to 1 worker(s): there is nothing to train on")
    wait_for_workers(world, 1)


def test_a_single_process_reports_that_it_does_not_scale(make_world):
    world = make_world()
    coordinator = world.start()
    coordinator.job.fleet.shared_cpu_count = 2
    Autoscaler(coordinator).run()
    assert world.messages[-1].startswith("cluster.max_workers applies only with --cluster")


@pytest.mark.parametrize(
    ("changes", "is_behind"),
    [
        ({}, True),
        ({"event_ts_us": 0}, True),  # the stream has no event times
        ({"event_ts_us": 5_000 * 10**6}, True),  # the sender's clock is wrong
        ({"event_ts_us": 998 * 10**6}, False),
        ({"behind_s": 20.0}, False),
        ({"phase": "finished"}, False),
    ],
)
def test_a_worker_is_behind_unless_it_has_reached_the_end_or_recent_events(changes, is_behind):
    heartbeat = WorkerHeartbeat(0, "", "", "", "learning", event_ts_us=900 * 10**6, behind_s=40.0)
    assert load._is_behind(replace(heartbeat, **changes), now_us=1_000 * 10**6) == is_behind
