"""A serving job passes its withdrawals on to the job of a promoted model."""

import numpy as np
import pytest

from tests.simulation.challenger import NAME, SOURCE
from trilith.cluster.coordinator.publishing import handover
from trilith.ps.store.names import is_store_file
from trilith.ps.store.records.deletions import write_deletions
from trilith.ps.store.records.withdrawals import delete_handover, read_handover
from trilith.ps.withdrawals import WithdrawalChange


@pytest.fixture
def world(make_world, monkeypatch):
    """A job that serves a challenger, and has withdrawn item 7."""
    world = make_world(lengths={"p": 80}, replicas=1, has_challenger=True)
    world.stream.limit = 10
    world.start()
    world.train_to(10, saved=True)
    world.target.add_model(SOURCE, 0.0, new_columns=False)
    world.until(lambda: all(model.ready for model in world.target.models()), "both are ready")
    monkeypatch.setattr(handover, "open_location", lambda _: world.cluster.challenger.store)
    withdraw(world, 7)
    return world


def make_sender(world):
    coordinator = world.coordinator
    return handover.WithdrawalHandover(coordinator.job, coordinator.models, coordinator.withdrawals)


def withdraw(world, item):
    world.coordinator.change_withdrawals([WithdrawalChange.withdraw(np.array([item]))], wait=True)


def test_only_a_promoted_model_gets_the_withdrawals_and_a_failure_is_retried(world):
    store = world.cluster.challenger.store
    sender = make_sender(world)
    sender._send()
    assert read_handover(store) is None

    world.target.promote(NAME, max_behind_s=1e9)
    store.is_full = True
    sender._send()
    sender._send()
    assert sum("cannot pass the withdrawals on" in message for message in world.messages) == 1

    store.is_full = False
    sender._send()
    assert read_handover(store).items.tolist() == [7]
    assert [is_store_file(file.name) for file in store.list("handover")] == [True]


def test_deletions_that_the_promoted_job_lacks_are_reported_once_and_at_the_end(world):
    def warnings():
        return [message for message in world.messages if "has not deleted" in message]

    sender = make_sender(world)
    world.checker.removals.forget(world.target, 0)
    sender._compare_deletions()
    world.target.promote(NAME, max_behind_s=1e9)
    assert not warnings()

    sender._compare_deletions()
    sender._compare_deletions()
    [warning] = warnings()
    assert "job other has not deleted 1 ID of group" in warning
    assert "ps-admin forget group" in warning

    write_deletions(world.cluster.challenger.store, world.coordinator.job.deletions.current, term=1)
    make_sender(world)._compare_deletions()
    assert len(warnings()) == 1

    world.checker.removals.forget(world.target, 1)
    sender._compare_deletions()
    world.coordinator.stop()
    sender._run()
    assert warnings() == [warning] * 3


def test_a_list_that_arrives_during_a_merge_is_kept(world):
    store = world.cluster.challenger.store
    sender = make_sender(world)
    world.target.promote(NAME, max_behind_s=1e9)
    sender._send()
    merged = read_handover(store)

    world.scheduler.sleep(1.0)
    withdraw(world, 8)
    sender._send()
    delete_handover(store, merged)
    assert read_handover(store).items.tolist() == [7, 8]
