"""Servers with parts serve challengers, whenever each part loads, replaces or drops them."""

import shutil
import threading
from contextlib import ExitStack, contextmanager

import pytest

from tests.conditions import until
from tests.e2e.jobs import TORCH
from tests.e2e.parted_models import (
    DELETED_USER,
    SERVE,
    USERS,
    Job,
    assert_user_is_deleted,
    categorical,
    checked_traffic,
)
from tests.e2e.served_models import DEADLINE_S, is_ready, plan_of
from tests.e2e.serving import serving
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError, StoreUnavailableError
from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
from trilith.cluster.fleet.job_processes import make_replica
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.verdict import GuardVerdict, write_verdict
from trilith.serving import model_set
from trilith.serving.client import PredictClient
from trilith.serving.client.service_client import RetrySettings
from trilith.serving.model_set import ModelSet
from trilith.serving.sharded import other_parts, part_exchange

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def _patient_parts(monkeypatch):
    """Keep a busy machine from ending a read of rows, or from dropping rows that a stalled part still needs."""
    monkeypatch.setattr(part_exchange, "_UNREAD_S", DEADLINE_S)
    monkeypatch.setattr(part_exchange, "TIMEOUT_S", DEADLINE_S)


@pytest.fixture
def champion(tmp_path):
    return Job.write(tmp_path, "champion")


@pytest.fixture
def challenger(tmp_path):
    """A model with the champion's fingerprint, so that only the request for rows tells the two apart."""
    return Job.write(tmp_path, "challenger")


@contextmanager
def serving_parts(job):
    with serving(plan_of(job.source, job.file.parent)) as run:
        until(lambda: run.coordinator.is_finished)
        for replica in run.fleet.replica_processes:
            until(lambda: replica.is_serving, "the part has loaded")  # noqa: B023
            assert replica._exchange.weights.call_when_reachable(lambda: None)
        yield run


def add(run, job, share=0.0):
    run.target.add_model(job.source, share, new_columns=False)
    until(lambda: is_ready(run.target, job.file.stem))


def promote(run, name):
    run.target.promote(name, max_behind_s=1e12)


def delay(monkeypatch, owner, method, applies=lambda _: True):
    """Make a method wait for the returned event, on the objects to which this applies."""
    resume = threading.Event()
    original = getattr(owner, method)

    def delayed(self, *arguments):
        if applies(self):
            resume.wait(3 * DEADLINE_S)
        return original(self, *arguments)

    monkeypatch.setattr(owner, method, delayed)
    return resume


def is_second_part(models):
    return models._exchange.part.number == 2


def restart_second_part(run, stack):
    """Replace the replica of part 2/2 with a new one, as a cluster does."""
    old = run.fleet.replica_processes[1]
    assert old.stop()
    new = make_replica(
        run.coordinator.plan,
        1,
        connect=run.fleet.connect,
        coordination=old._coordination,
        store=None,
        clock=SystemClock(),
        node="here",
        notice_s=0.0,
        access=old._exchange._access,
    )
    stack.callback(new.stop)
    new.start()
    first = run.fleet.replica_processes[0]
    until(lambda: new.is_serving)
    assert first._exchange.weights.call_when_reachable(lambda: None)
    return new


def rows_of(replica, name):
    return next(model.rows for model in replica.hello().models.models if model.name == name)


@pytest.mark.slow
def test_another_kind_of_model_is_shared_promoted_restored_and_removed(
    champion, tmp_path, monkeypatch
):
    monkeypatch.setattr(part_exchange, "_UNREAD_S", 0.5)
    challenger = Job.write(
        tmp_path,
        "challenger",
        features=[
            *categorical("item", "user"),
            {"name": "both", "kind": "cross", "of": ["user", "item"]},
        ],
        model={"kind": "fm", "dim": 4},
        train={"shards": 3},
    )
    scores = {"champion": champion.train(1), "challenger": challenger.train(2)}

    with (
        serving_parts(champion) as run,
        checked_traffic(run.addresses[1:], scores) as traffic,
        PredictClient(run.addresses, timeout_s=DEADLINE_S) as client,
    ):
        add(run, challenger, 0.5)
        assert set(traffic.next(40)) == {"champion", "challenger"}
        rows = [rows_of(replica, "challenger") for replica in run.fleet.replica_processes]
        assert min(rows) > 0
        assert sum(rows) <= 9 + 12 + 9 * 12

        run.target.forget("user", [str(DELETED_USER)])
        for name, trained in scores.items():
            assert_user_is_deleted(client, name, trained)
        promote(run, "challenger")
        assert set(traffic.next(20)) == {"challenger"}

    with (
        serving_parts(champion) as run,
        checked_traffic(run.addresses[:1], scores) as traffic,
        PredictClient(run.addresses, timeout_s=DEADLINE_S) as client,
    ):
        traffic.next(20)
        assert set(traffic.labels) == {"challenger"}
        assert_user_is_deleted(client, "challenger", scores["challenger"])

        promote(run, "champion")
        run.target.share_model("challenger", 1.0)
        traffic.wait_for("challenger")
        run.target.remove_model("challenger")
        traffic.wait_for("champion")
        exchanges = [replica._exchange for replica in run.fleet.replica_processes]
        until(lambda: not any(exchange._followed for exchange in exchanges), "the rows are dropped")
        assert set(traffic.next(20)) == {"champion"}


def test_a_challenger_gets_traffic_only_while_every_part_has_it(champion, challenger, monkeypatch):
    scores = {"champion": champion.train(1), "challenger": challenger.train(2)}
    loading = delay(monkeypatch, ModelSet, "_follow_model", is_second_part)

    with serving_parts(champion) as run, ExitStack() as stack:
        first = run.fleet.replica_processes[0]
        with checked_traffic(first.address, scores) as traffic:
            run.target.add_model(challenger.source, 1.0, new_columns=False)
            until(lambda: len(first.hello().models.models) == 2 and rows_of(first, "challenger"))
            assert set(traffic.next(20)) == {"champion"}
            with pytest.raises(SpecError, match="ready on 0 of 2 replicas"):
                promote(run, "challenger")
            loading.set()
            traffic.wait_for("challenger")

        # The first part still routes to the challenger when it gets its next request.
        loading.clear()
        restart_second_part(run, stack)
        with checked_traffic(first.address, scores) as traffic:
            traffic.next(20)
            assert set(traffic.labels) == {"champion"}
            until(lambda: "part 2/2" in (run.target.models()[1].fault or ""))
            loading.set()
            traffic.wait_for("challenger")
            until(lambda: is_ready(run.target, "challenger") and not run.target.models()[1].fault)


def test_a_lookup_is_routed_again_if_a_part_has_lost_the_live_model(
    champion, challenger, monkeypatch
):
    champion.train(1)
    challenger.train(2)
    with serving_parts(champion) as run, ExitStack() as stack:
        add(run, challenger)
        promote(run, "challenger")

        def open_no_store(url):
            raise StoreUnavailableError(f"{url} is down")

        monkeypatch.setattr(model_set, "open_location", open_no_store)
        restart_second_part(run, stack)
        with PredictClient(
            run.addresses[0], timeout_s=DEADLINE_S, retry=RetrySettings(1)
        ) as client:
            lookup = client.lookup("user", list(USERS), model="live")
        assert lookup.model == "champion"
        assert lookup.found.all()


@pytest.mark.slow
def test_another_copy_of_a_part_replaces_one_that_lacks_the_challenger(
    challenger, tmp_path, monkeypatch
):
    champion = Job.write(tmp_path, "champion", serve=SERVE | {"replicas": 2})
    scores = {"champion": champion.train(1), "challenger": challenger.train(2)}
    with serving_parts(champion) as run:
        first, *_, last = run.fleet.replica_processes
        loading = delay(
            monkeypatch, ModelSet, "_follow_model", lambda models: models is last._models
        )
        with checked_traffic(first.address, scores) as traffic:
            run.target.add_model(challenger.source, 1.0, new_columns=False)
            traffic.wait_for("challenger")
            assert set(traffic.next(40)) == {"challenger"}
            loading.set()


@pytest.mark.slow
def test_a_replaced_store_is_served_whole_although_the_parts_switch_at_different_times(
    champion, challenger, monkeypatch
):
    champion.train(1)
    scores = {"challenger old": challenger.train(2)}
    with serving_parts(champion) as run:
        add(run, challenger)
        promote(run, "challenger")
        first, second = run.addresses

        renewing = delay(monkeypatch, ServedModelSet, "_renew")
        warming_up = delay(monkeypatch, ModelSet, "_warm_up_and_serve", is_second_part)
        shutil.rmtree(challenger.store)
        scores["challenger new"] = challenger.train(3)
        with checked_traffic(first, scores) as early, checked_traffic(second, scores) as late:
            renewing.set()
            early.wait_for("challenger new")
            assert set(late.next(20)) == {"challenger old"}
            warming_up.set()
            late.wait_for("challenger new")


@pytest.mark.slow
def test_a_promoted_model_keeps_its_traffic_while_its_new_store_waits_for_a_slow_part(
    champion, challenger, monkeypatch
):
    champion.train(1)
    challenger.train(2)
    monkeypatch.setattr(other_parts, "_SILENT_TRIES", 0)
    with serving_parts(champion) as run:
        add(run, challenger)
        promote(run, "challenger")
        first = run.fleet.replica_processes[0]
        old = first._models._followed["challenger"]
        live_models = set()
        serve = first.server.serve

        def record_and_serve(others, split):
            live_models.add(split.live)
            serve(others, split)

        def successor():
            state = first._models._followed["challenger"]
            return None if state is old else state

        monkeypatch.setattr(first.server, "serve", record_and_serve)
        renewing = delay(monkeypatch, ServedModelSet, "_renew")
        loading = delay(monkeypatch, ModelSet, "_follow_model", is_second_part)
        shutil.rmtree(challenger.store)
        challenger.train(3)
        renewing.set()
        until(lambda: successor() and successor().parts_fault, "the first part waits")
        loading.set()
        until(lambda: successor().answers and first._models.report().live == "challenger")
        assert live_models == {"challenger"}


def test_a_restarted_part_does_not_mix_a_replaced_store_with_the_old_one(
    champion, challenger, monkeypatch
):
    scores = {"champion": champion.train(1), "challenger old": challenger.train(2)}
    with serving_parts(champion) as run, ExitStack() as stack:
        add(run, challenger, 1.0)
        renewing = delay(monkeypatch, ServedModelSet, "_renew")
        shutil.rmtree(challenger.store)
        scores["challenger new"] = challenger.train(3)

        second = restart_second_part(run, stack)
        until(lambda: second._models._followed["challenger"].predictor.replica.ready)
        with checked_traffic(run.addresses[:1], scores) as traffic:
            assert set(traffic.next(20)) == {"champion"}
            renewing.set()
            traffic.wait_for("challenger new")


@pytest.mark.slow
def test_all_parts_obey_a_pause_and_the_alarm_of_a_challenger(champion, challenger):
    champion.train(1)
    scores = {"challenger good": challenger.train(2)}
    location = open_location(str(challenger.store))
    good = CheckpointCatalog(location).newest_intact(warn=print).at

    def wait_until_served(label):
        """Wait for a version on both parts. Until then, responses may combine it with the one before."""
        epochs = {"challenger good": good.epoch, "challenger bad": bad.epoch}
        for replica in run.fleet.replica_processes:
            until(lambda: replica.hello().models.models[1].epochs == (epochs[label],))  # noqa: B023
        until(
            lambda: all(
                each.hello().models.live == "challenger" for each in run.fleet.replica_processes
            )
        )
        with checked_traffic(run.addresses, scores) as traffic:
            assert set(traffic.next(20)) == {label}

    with serving_parts(champion) as run:
        add(run, challenger)
        promote(run, "challenger")
        create_snapshot(CheckpointCatalog(location), "kept", good, now_us=1)
        run.target.pause("publishing")
        for replica in run.fleet.replica_processes:
            until(lambda: replica.hello().models.models[1].checkpoint == good)  # noqa: B023
        scores["challenger bad"] = challenger.train(3)
        bad = CheckpointCatalog(location).newest_intact(warn=print).at
        assert bad.generation > good.generation
        wait_until_served("challenger good")

        run.target.resume("publishing")
        wait_until_served("challenger bad")

        create_snapshot(CheckpointCatalog(location), LAST_GOOD, good, now_us=1)
        write_verdict(location, GuardVerdict(("too many clicks",), since_us=1))
        wait_until_served("challenger good")


@pytest.mark.slow
def test_a_pytorch_challenger_takes_over_with_servers_of_its_own(tmp_path):
    champion = Job.write(tmp_path, "champion", serve=SERVE | {"modules": [TORCH["module"]]})
    challenger = Job.write(tmp_path, "challenger", model=TORCH)
    scores = {"champion": champion.train(1), "challenger": challenger.train(2)}

    with ExitStack() as new_job:
        with serving_parts(champion) as old, checked_traffic(old.addresses, scores) as traffic:
            add(old, challenger)
            promote(old, "challenger")
            old.target.forget("user", [str(DELETED_USER)])
            new = new_job.enter_context(serving_parts(challenger))
            assert set(traffic.next(20)) == {"challenger"}

        with (
            checked_traffic(new.addresses, scores) as traffic,
            PredictClient(new.addresses, timeout_s=DEADLINE_S) as client,
        ):
            assert set(traffic.next(20)) == {"challenger"}
            assert_user_is_deleted(client, "challenger", scores["challenger"])


@pytest.mark.slow
def test_a_challenger_with_another_value_reads_the_parts_of_the_jobs_own_model(tmp_path):
    keys = {
        "label": None,
        "labels": [{"column": "click"}, {"column": "buy"}],
        "model": {"kind": "deepfm"},
        "store": {"url": "champion"},
    }
    champion = Job.write(tmp_path, "champion", serve=SERVE | {"value": {"click": 1}}, **keys)
    challenger = Job.write(tmp_path, "challenger", serve=SERVE | {"value": {"buy": 1}}, **keys)
    scores = dict.fromkeys(("champion", "challenger"), champion.train(1))

    with serving_parts(champion) as run, checked_traffic(run.addresses, scores) as traffic:
        add(run, challenger)
        promote(run, "challenger")
        assert set(traffic.next(20)) == {"challenger"}
    with serving_parts(champion) as run, checked_traffic(run.addresses, scores) as traffic:
        assert set(traffic.next(20)) == {"challenger"}
