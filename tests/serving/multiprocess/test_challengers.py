"""All serving processes of a replica agree on its models, also while one of them is stopped or replaced."""

import os
import signal
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

import grpc
import numpy as np
import psutil
import pytest

from tests.conditions import until
from tests.serving.learning import make_specs
from tests.serving.multiprocess.connections import connect_to_each
from tests.serving.replica_processes import FakeCoordinator, make_process, wait_for
from tests.serving.world import CONTEXT, MODEL, SPEC, TWO, make_model
from trilith.base.clock import SystemClock
from trilith.ps.deletions import Deletions
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals
from trilith.serving.config import ServingConfig
from trilith.serving.multiprocess.child_handle import ServingProcess
from trilith.serving.multiprocess.confirmations import Confirmations
from trilith.serving.multiprocess.process_messages import ProcessReport
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.server.served_models import FollowedModel, ServedModels

DELETIONS = Deletions(version=1).with_ids({"user_id": np.array([3], np.uint64)})
WITHDRAWALS = Withdrawals().apply([WithdrawalChange.withdraw(np.array([1]))])


class Pool:
    """A replica with two serving processes and a scripted coordinator. Its challenger is called "new"."""

    def __init__(self, leaders):
        self._leaders = leaders
        self._coordinator = FakeCoordinator(leaders)
        config = ServingConfig(processes=2, hang_timeout_s=600.0)
        self.process = make_process(leaders, self._coordinator, config)

    @property
    def server(self):
        return self.process.server

    @property
    def heartbeat(self):
        return self._coordinator.heartbeats[-1]

    @property
    def challenger(self):
        return next((model for model in self.heartbeat.models.models if model.name == "new"), None)

    def instruct(self, **changes):
        self._coordinator.desired = replace(self._coordinator.desired, **changes)

    def route(self, version, live, shares, make=make_model):
        model = FollowedModel("new", self._leaders.location.url, SPEC, make, tuple(make_specs(2)))
        self.instruct(models=ServedModels(version, live, shares, (model,)))

    def wait_for_heartbeats(self, count):
        heartbeats = self._coordinator.heartbeats
        wanted = len(heartbeats) + count
        until(lambda: len(heartbeats) >= wanted)

    def wait_for_challenger(self):
        until(lambda: self.challenger and self.challenger.ready, "the challenger is ready")


@pytest.fixture
def pool(leaders):
    pool = Pool(leaders)
    try:
        pool.process.start()
        wait_for(pool.process, leaders)
        yield pool
    finally:
        pool.process.stop()


@contextmanager
def suspended(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def served_epochs(connections):
    responses = (each.predict(CONTEXT, TWO, model="new") for each in connections.values())
    return {tuple(shard.epoch for shard in response.version.shards) for response in responses}


@pytest.mark.slow
def test_a_change_is_confirmed_only_once_every_process_has_applied_it(pool):
    def confirmed():
        heartbeat = pool.heartbeat
        return heartbeat.models.live, heartbeat.deletions_version, heartbeat.withdrawals_version

    pool.route(1, MODEL, {"new": 0.5})
    pool.wait_for_challenger()
    with connect_to_each(pool.server) as connections:
        stopped, running = connections
        with suspended(stopped):
            pool.route(2, "new", {})
            pool.instruct(deletions=DELETIONS, withdrawals=WITHDRAWALS)
            until(lambda: connections[running].shares()["new"] == 1.0)
            until(lambda: pool.heartbeat.silent_pids.count(stopped))
            assert confirmed() == (MODEL, 0, 0)

        until(lambda: confirmed() == ("new", 1, 1))
        assert connections[stopped].predict(CONTEXT, TWO).model == "new"


@pytest.mark.slow
def test_a_hold_reverts_the_challenger_in_every_process(pool, leaders):
    good = leaders.save().at
    pool.route(1, MODEL, {"new": 0.5})
    pool.wait_for_challenger()
    with connect_to_each(pool.server) as connections:
        assert served_epochs(connections) == {(good.epoch,) * 2}
        leaders.learn(2)
        newest = leaders.save().at
        until(lambda: served_epochs(connections) == {(newest.epoch,) * 2})

        pool.instruct(publishing=False, other_checkpoints={"new": good})
        until(lambda: pool.challenger.checkpoint == good, "the revert is confirmed")
        assert served_epochs(connections) == {(good.epoch,) * 2}

        pool.instruct(publishing=True, other_checkpoints={})
        until(lambda: served_epochs(connections) == {(newest.epoch,) * 2})


def make_model_unless_broken(marker, parent_pid):
    """Fail in a serving process once a file exists."""
    if marker.exists() and os.getpid() != parent_pid:
        raise ImportError("its library is gone")
    return make_model()


@pytest.mark.slow
@pytest.mark.parametrize("is_served_first", [False, True])
def test_a_model_that_fails_in_one_process_gets_no_requests_in_any(pool, tmp_path, is_served_first):
    marker = tmp_path / "broken"
    if not is_served_first:
        marker.touch()
    pool.route(1, MODEL, {"new": 0.5}, partial(make_model_unless_broken, marker, os.getpid()))
    if is_served_first:
        pool.wait_for_challenger()
        marker.touch()
        os.kill(pool.server.pids[0], signal.SIGKILL)  # only its replacement fails

    until(lambda: pool.challenger and pool.challenger.fault, "the fault is reported")
    assert pool.challenger.fault == "the model cannot predict: its library is gone"
    assert not pool.challenger.ready
    with connect_to_each(pool.server) as connections:
        assert [each.shares() for each in connections.values()] == [{MODEL: 1.0}] * 2


def make_model_or_crash(parent_pid):
    """End a serving process, as a crash in a library or a lack of memory would."""
    if os.getpid() != parent_pid:
        os._exit(1)
    return make_model()


@pytest.mark.slow
def test_a_model_that_crashes_the_processes_is_given_up(pool):
    pool.route(1, MODEL, {"new": 0.5}, partial(make_model_or_crash, os.getpid()))

    until(lambda: pool.challenger and pool.challenger.fault, "the fault is reported")
    assert "serving processes exited" in pool.challenger.fault

    def shares_in_each_process():
        # A process that had begun the warm-up before the fault may still exit, which breaks its connection.
        exits = psutil.NoSuchProcess, grpc.RpcError, ValueError
        with suppress(*exits), connect_to_each(pool.server) as connections:
            return [each.shares() for each in connections.values()]
        return None

    until(lambda: shares_in_each_process() == [{MODEL: 1.0}] * 2, "the processes have recovered")


@pytest.mark.slow
def test_models_that_await_their_confirmation_are_not_applied_again(pool, monkeypatch):
    """Each application requests a heartbeat, whose reply repeats the models, so the heartbeats would never pause."""
    pool.route(1, MODEL, {"new": 0.5})
    pool.wait_for_challenger()
    stopped = pool.server.pids[0]
    with suspended(stopped):
        pool.route(2, "new", {})
        until(lambda: pool.process._models.report().live == "new")
        repeated = []
        monkeypatch.setattr(pool.process._models, "set_desired_models", repeated.append)
        pool.wait_for_heartbeats(3)
        assert pool.heartbeat.models.version == 1
        assert not repeated


def test_a_process_is_not_responsive_before_it_listens(leaders):
    pool = Pool(leaders)
    server = MultiprocessServer(pool.process._predictor, SystemClock(), ServingConfig(processes=2))
    process = server._instances[0].process = ServingProcess(0, channel=None)
    server._orders = replace(server._orders, should_listen=True)
    responsive = []
    server.on_change = lambda: responsive.append(server.is_responsive)

    server._on_report(process, ProcessReport(is_ready=True))
    server._on_report(process, ProcessReport(is_ready=True, is_listening=True))
    assert responsive == [False, True]


def test_a_state_is_confirmed_by_a_late_reply_to_its_poll():
    confirmations = Confirmations("initial")
    assert confirmations.update("first", poll=1, confirmed_poll=0) == "initial"
    assert confirmations.update("second", poll=2, confirmed_poll=1) == "first"
    assert confirmations.update("third", poll=4, confirmed_poll=4) == "third"
