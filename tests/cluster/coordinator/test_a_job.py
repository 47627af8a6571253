"""A job trains on each record exactly once, whichever process dies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.cluster.coordinator.world import NEVER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

    from tests.cluster.coordinator.world import World


def test_a_job_without_faults_trains_and_saves(make_world: Callable[..., World]) -> None:
    world = make_world(workers=2)
    world.start()
    assert world.finish_and_check().worker


def test_supervision_threads_end_without_waiting_for_their_next_poll(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trilith.cluster.coordinator.supervisor.POLL_S", NEVER_S)
    coordinator = make_world().start()
    threads = [thread for thread in coordinator._threads if thread.name in {"supervise", "deal"}]
    assert [thread.is_alive() for thread in threads] == [True, True]
    coordinator.simulate_crash()
    assert [thread.is_alive() for thread in threads] == [False, False]


def test_a_job_is_no_longer_finished_once_a_leader_is_replaced(
    make_world: Callable[..., World],
) -> None:
    """The new leader lacks the unsaved updates, and the worker does not know of it yet."""
    world = make_world(shards=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_to(None)
    worker, instance = world.cluster.worker_instances[0], world.leader(0)
    world.suspend(worker)
    instance.kill()
    world.until(lambda: world.leader(0) is None, "the death is noticed")
    instance.start()
    world.wait_for_leaders()
    assert world.position("p") < world.stream.lengths["p"]
    assert not coordinator.is_finished
    world.restart(worker)
    world.finish_and_check()


def test_a_restarted_shard_server_leads_again(make_world: Callable[..., World]) -> None:
    world = make_world()
    world.stream.limit = 20
    world.start()
    world.train_past(10)
    instance = world.leader(1)
    instance.kill()
    world.until(lambda: world.leader(1) is None, "the death is noticed")
    instance.start()
    world.wait_for_leaders()
    world.finish_and_check()


def test_a_standby_takes_over_with_unsaved_updates(make_world: Callable[..., World]) -> None:
    world = make_world(standbys=1, checkpoint_every_s=NEVER_S)
    coordinator = world.start()
    world.train_past(10)
    standby = next(
        instance for instance in world.cluster.shard_instances[0] if instance is not world.leader(0)
    )
    world.until(lambda: standby.port.hello().positions.get("p", 0) >= 10, "the standby follows")
    world.leader(0).kill()
    world.until(lambda: world.leader(0) is standby, "the standby leads")
    assert coordinator.leadership.sources[0] == "standby"
    assert coordinator.job.store.newest is None  # The updates cannot have come from the store.
    world.finish_and_check()


def test_new_coordinator_adopts_the_running_shard_leaders(make_world: Callable[..., World]) -> None:
    world = make_world(standbys=1, workers=2)
    first = world.start()
    world.train_past(10)
    processes = {shard: led.process for shard, led in first.job.leaders.by_shard().items()}
    second = world.replace_coordinator()
    assert {shard: led.process for shard, led in second.job.leaders.by_shard().items()} == processes
    assert second.job.term > first.job.term
    world.finish_and_check()
