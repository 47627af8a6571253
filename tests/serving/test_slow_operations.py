"""Heartbeats, withdrawals and model versions pass while a replica's other work is blocked."""

import threading
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from tests.conditions import until
from tests.serving.learning import make_specs
from tests.serving.replica_processes import FakeCoordinator, is_responding, make_process, wait_for
from tests.serving.world import CONTEXT, DEADLINE_S, MODEL, SPEC, TWO, make_model
from trilith.base.errors import JobBusyError
from trilith.ps.deletions import Deletions
from trilith.ps.net.routing_table import RoutingTable
from trilith.ps.store.records.deletions import write_deletions
from trilith.ps.store.records.withdrawals import write_withdrawals
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals
from trilith.serving import replica_process
from trilith.serving.background_task import BackgroundTask
from trilith.serving.client import PredictClient
from trilith.serving.config import ServingConfig
from trilith.serving.server.served_models import FollowedModel, ServedModels

pytestmark = pytest.mark.system

DELETIONS = Deletions(version=1).with_ids({"user_id": np.array([3], np.uint64)})
WITHDRAWALS = Withdrawals().apply([WithdrawalChange.withdraw(np.array([1]))])


class Job(ExitStack):
    """A replica process with a scripted coordinator. Blocked calls continue once `released` is set."""

    def __init__(self, leaders, config=None):
        super().__init__()
        self.leaders = leaders
        self.coordinator = FakeCoordinator(leaders)
        self.process = make_process(leaders, self.coordinator, config, checkpoints=leaders.location)
        self.blocked, self.released = threading.Event(), threading.Event()
        self.callback(self.process.stop)
        self.callback(self.released.set)

    @property
    def heartbeat(self):
        return self.coordinator.heartbeats[-1]

    def start(self):
        self.process.start()
        wait_for(self.process, self.leaders)

    def instruct(self, **changes):
        self.coordinator.desired = replace(self.coordinator.desired, **changes)

    def block(self, owner, name):
        original = getattr(owner, name)

        def call(*arguments, **named):
            self.blocked.set()
            self.released.wait()
            return original(*arguments, **named)

        self.enter_context(pytest.MonkeyPatch.context()).setattr(owner, name, call)

    def add_challenger(self, make=make_model):
        model = FollowedModel("new", self.leaders.location.url, SPEC, make, tuple(make_specs(2)))
        self.instruct(models=ServedModels(1, MODEL, followed=(model,)))

    def wait_for_challenger(self):
        until(lambda: [model.ready for model in self.heartbeat.models.models] == [True, True])
        self.instruct(models=None)

    def pass_withdrawal(self):
        self.instruct(withdrawals=WITHDRAWALS)
        until(lambda: self.heartbeat.withdrawals_version == 1, "a heartbeat confirms it")

    def pass_sync(self):
        self.leaders.learn(1)
        self.leaders.seal()
        wanted = [at.epoch for at in self.leaders.cursors()]
        with PredictClient(self.process.address, timeout_s=DEADLINE_S) as client:
            until(lambda: is_responding(client))
            until(lambda: [s.epoch for s in client.predict(CONTEXT, TWO).version.shards] == wanted)


@pytest.mark.parametrize("is_challenger", [False, True])
def test_a_slow_deletion_delays_only_its_confirmation(leaders, is_challenger):
    with Job(leaders) as job:
        job.start()
        replica = job.process.replica
        if is_challenger:
            job.add_challenger()
            job.wait_for_challenger()
            replica = job.process._models._followed["new"].predictor.replica
        job.block(replica, "forget")
        job.instruct(deletions=DELETIONS)
        until(job.blocked.is_set)
        job.pass_withdrawal()
        job.pass_sync()
        assert job.heartbeat.deletions_version == 0
        job.released.set()
        until(lambda: job.heartbeat.deletions_version == 1)


def test_a_withdrawal_passes_a_deletion_that_waits_for_a_slow_update(leaders):
    with Job(leaders) as job:
        job.start()
        job.block(job.process.replica, "_prepare")  # loads a new base model, for example
        leaders.learn(1)
        leaders.seal()
        until(job.blocked.is_set)
        job.instruct(deletions=DELETIONS)
        job.pass_withdrawal()


def test_a_new_replica_loads_no_weights_before_its_deletions_apply(leaders):
    with Job(leaders) as job:
        job.block(job.process.replica, "forget")
        job.instruct(deletions=DELETIONS)
        job.process.start()
        until(job.blocked.is_set)
        job.pass_withdrawal()
        assert job.process.replication.follower is None
        job.released.set()
        wait_for(job.process, leaders)


def test_a_switch_of_shards_delays_neither_withdrawals_nor_deletions(leaders):
    with Job(leaders) as job:
        job.start()
        # The replica can have its weights just before the follower is recorded.
        until(lambda: job.process.replication.follower is not None)
        job.block(job.process.replication.follower, "stop")
        job.instruct(publishing=False, checkpoint=leaders.save().at)
        until(job.blocked.is_set)
        job.pass_withdrawal()
        job.instruct(deletions=DELETIONS)
        until(lambda: job.heartbeat.deletions_version == 1)


def make_model_when_released(folder):
    """Signal through files, because this may run in the serving child."""
    (folder / "blocked").touch()
    until((folder / "released").exists)
    return make_model()


@pytest.mark.parametrize("in_child", [False, True])
def test_a_slow_challenger_delays_neither_withdrawals_nor_syncs(leaders, tmp_path, in_child):
    with Job(leaders, ServingConfig(in_child=in_child)) as job:
        job.start()
        assert job.process.uses_child_processes == in_child
        job.pass_sync()
        job.add_challenger(partial(make_model_when_released, tmp_path))
        until((tmp_path / "blocked").exists)
        job.pass_withdrawal()
        job.pass_sync()
        assert job.heartbeat.models.version == 0
        (tmp_path / "released").touch()
        job.wait_for_challenger()


@pytest.mark.slow
@pytest.mark.parametrize("waits_for_lease", [False, True])
def test_stored_withdrawals_pass_a_slow_read_of_the_deletions(leaders, waits_for_lease):
    with Job(leaders) as job:
        job.block(replica_process, "read_deletions")
        job.start()
        if waits_for_lease:
            job.instruct(routing_table=RoutingTable((0, 0), ()))
        else:
            job.coordinator.error = JobBusyError("it is restarting")
        until(job.blocked.is_set)
        withdrawals = write_withdrawals(leaders.location, WITHDRAWALS, term=1)
        deletions = write_deletions(leaders.location, DELETIONS, term=1)
        until(lambda: job.heartbeat.withdrawals_version == withdrawals.version)
        job.pass_sync()
        job.released.set()
        until(lambda: job.heartbeat.deletions_version == deletions.version)


def test_a_background_task_runs_the_newest_call_even_after_an_error(caplog):
    task, released, calls = BackgroundTask("models"), threading.Event(), []
    task.submit(lambda: released.wait() / 0)
    for number in range(3):
        task.submit(partial(calls.append, number))
    released.set()
    until(lambda: calls)
    assert calls == [2]
    assert "ZeroDivisionError" in caplog.text
