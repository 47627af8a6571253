"""A promoted model is guarded, and its own job can take over from the job that serves it."""

import json
import signal
import threading
from contextlib import contextmanager

import numpy as np
import pytest

import trilith
from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.processes import start
from tests.e2e.served_models import DEADLINE_S, is_ready, plan_of
from tests.e2e.serving import serving
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.cli.admin.verdict import verdict_exit_code
from trilith.cluster.admin.offline.changes import export
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import ModelSource
from trilith.ps.store.records.verdict import read_verdict
from trilith.ps.store.records.withdrawals import read_withdrawals
from trilith.serving.client import PredictClient
from trilith.worker.guard import observer

__all__ = ["start"]

pytestmark = pytest.mark.system

WINDOW_S = 500
START_S = 1_700_000_000
ITEMS = {str(item) for item in range(20)}


def append(folder, windows, *, has_device=True):
    """Append a record for each second of some guard windows, and return the last event time."""
    seconds = range(windows.start * WINDOW_S, windows.stop * WINDOW_S)
    draws = np.random.default_rng(windows.start).integers(20, size=(len(seconds), 3)).tolist()
    with (folder / "log.jsonl").open("a") as log:
        for second, (item, device, noise) in zip(seconds, draws, strict=True):
            record = {"item": item, "click": int(noise < 4 + device // 2), "ts": START_S + second}
            log.write(json.dumps({**record, "device": device if has_device else None}) + "\n")
    return (START_S + seconds[-1]) * 1_000_000


def job(folder, name, features, port=0, processes=None):
    text = job_text(
        job=name,
        source={"format": "jsonl", "path": "log.jsonl", "follow": True},
        event_time={"column": "ts", "unit": "s"},
        label={"column": "click"},
        features=[{"name": feature, "kind": "categorical"} for feature in features],
        store={"url": name},
        guard={"window": f"{WINDOW_S}s", "warm_up": f"{14 * WINDOW_S}s"},
        serve={
            "listen": f"127.0.0.1:{port}",
            "sync_interval": "50ms",
            "recommend": {"item": "item"},
            "processes": processes,
        },
    )
    (folder / f"{name}.yaml").write_text(text)
    return ModelSource("", text, f"{name}.yaml", str(folder))


@contextmanager
def training(plan):
    stop = threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        thread = threading.Thread(target=run.run, args=(stop,))
        thread.start()
        try:
            yield run
        finally:
            stop.set()
            thread.join()


def wait_for_checkpoint(store, event_ts_us):
    catalog = CheckpointCatalog(open_location(str(store)))
    until(lambda: (newest := catalog.newest_intact()) and newest.event_ts_us == event_ts_us)
    return catalog


@contextmanager
def trained_challenger(source, folder):
    """Write one guard window of records, and yield the running job `new` once its checkpoint has them all."""
    trained_us = append(folder, range(1))
    with training(plan_of(source, folder)) as trainer:
        wait_for_checkpoint(folder / "new", trained_us)
        yield trainer


def wait_for_withdrawals(store, count):
    location = open_location(str(store))
    until(lambda: len(read_withdrawals(location).items) == count, "the withdrawals are merged")


def promote(run, challenger):
    run.target.add_model(challenger, 0.0, new_columns=True)
    until(lambda: is_ready(run.target, "new"))
    run.target.promote("new", max_behind_s=1e9)


def test_a_broken_column_that_only_the_promoted_model_reads_rolls_it_back(tmp_path, monkeypatch):
    for budget in ("_PER_S", "_MOST_SAVED", "_SAMPLED"):
        monkeypatch.setattr(observer, budget, 1_000_000)
    good_us = append(tmp_path, range(17))
    old = job(tmp_path, "old", ["item"])
    new = job(tmp_path, "new", ["item", "device"])

    with training(plan_of(new, tmp_path)) as trainer, serving(plan_of(old, tmp_path)) as run:
        catalog = wait_for_checkpoint(tmp_path / "new", good_us)
        trainer.target.create_snapshot("good")
        promote(run, new)
        last_good_us = append(tmp_path, range(17, 20))
        wait_for_checkpoint(tmp_path / "new", last_good_us)
        until(lambda: read_verdict(catalog.location), "the trainer's guard has a baseline")
        assert run.target.status().guard.state != "holding"

        append(tmp_path, range(20, 24), has_device=False)
        until(lambda: run.target.status().guard.state == "holding", "an alarm")
        assert run.target.status().guard.reasons[0].startswith("live model new: ")

        def is_reverted():
            checkpoint = run.coordinator.job.publishing.others.get("new")
            return checkpoint and catalog.read(checkpoint).event_ts_us < last_good_us

        until(is_reverted, "the promoted model is held at a checkpoint from before the fault")
        assert trainer.target.status().guard is None
        assert verdict_exit_code(trainer.target.status()) == 6

        for window in range(24, 100):
            if run.target.status().guard.state != "holding":
                break
            append(tmp_path, range(window, window + 1))
            polled_s = trainer.target._guard._polled_s
            until(lambda: trainer.target._guard._polled_s > polled_s, "the guard polls")  # noqa: B023
        assert run.target.status().guard.state != "holding"
        [[(begin, end)]] = catalog.newest_intact().skips.values()
        assert begin <= 20 * WINDOW_S < 24 * WINDOW_S <= end


@pytest.mark.parametrize("processes", [None, 2])
def test_a_challengers_own_alarm_reverts_only_that_challenger(tmp_path, monkeypatch, processes):
    for budget in ("_PER_S", "_MOST_SAVED", "_SAMPLED"):
        monkeypatch.setattr(observer, budget, 1_000_000)
    good_us = append(tmp_path, range(17))
    old = job(tmp_path, "old", ["item"], processes=processes)
    new = job(tmp_path, "new", ["item", "device"])

    with training(plan_of(new, tmp_path)) as trainer, serving(plan_of(old, tmp_path)) as run:
        catalog = wait_for_checkpoint(tmp_path / "new", good_us)
        run.target.add_model(new, 0.1, new_columns=True)
        until(lambda: is_ready(run.target, "new"))
        wait_for_checkpoint(tmp_path / "new", append(tmp_path, range(17, 20)))
        until(lambda: read_verdict(catalog.location), "the trainer's guard has a baseline")
        append(tmp_path, range(20, 24), has_device=False)

        def is_reverted():
            [replica] = run.coordinator.job.members.replica_heartbeats()
            served = {model.name: model.checkpoint for model in replica.models.models}
            return served["new"] and served["new"] == trainer.coordinator.job.publishing.checkpoint

        until(is_reverted, "the challenger is served at its last good checkpoint")
        assert run.coordinator.job.publishing.is_enabled
        with PredictClient(run.addresses, timeout_s=DEADLINE_S) as client:
            assert set(client.recommend({"device": 1}, 30, model="new").items) == ITEMS


def recommended(port):
    with trilith.Client(f"127.0.0.1:{port}") as client:
        return set(client.recommend({"device": 1}, 30).items)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [None, 2])
def test_the_promoted_job_takes_over_with_the_withdrawals_of_the_old_one(
    tmp_path, start, processes
):
    """These are the steps of docs/guides/ab-testing.md#retire-the-old-job."""
    port = free_port()
    trained_us = append(tmp_path, range(1))
    old = job(tmp_path, "old", ["item"], processes=processes)
    new = job(tmp_path, "new", ["item", "device"], port, processes)
    trainer = start("train", tmp_path / "new.yaml", "--plain", "--no-report")
    wait_for_checkpoint(tmp_path / "new", trained_us)

    with serving(plan_of(old, tmp_path)) as run:
        run.target.withdraw(["6", "7"])
        promote(run, new)
        wait_for_withdrawals(tmp_path / "new", 2)
        server = start("serve", tmp_path / "new.yaml", "--wait", "--plain")
        server.wait_for("serving new on")
        assert recommended(port) == ITEMS - {"6", "7"}

        # Item calls continue until the old job stops.
        run.target.withdraw(["6"], restore=True)
        run.target.withdraw(["8"])

    expected = ITEMS - {"7", "8"}
    until(lambda: recommended(port) == expected, "the last changes reach the new servers")
    trainer.end(signal.SIGTERM)
    wait_for_checkpoint(tmp_path / "new", append(tmp_path, range(1, 2)))
    assert recommended(port) == expected


def test_a_stopped_job_starts_with_the_withdrawals_of_the_job_that_served_it(tmp_path):
    """A closed loop stops both jobs first."""
    port = free_port()
    old = job(tmp_path, "old", ["item"])
    new = job(tmp_path, "new", ["item", "device"], port)
    with trained_challenger(new, tmp_path) as trainer:
        trainer.target.withdraw(["5"])

    with serving(plan_of(old, tmp_path)) as run:
        promote(run, new)
        run.target.withdraw(["7"])

    # An export includes the withdrawals that the stopped job has not merged yet.
    source = open_location(str(tmp_path / "new"))
    copy = open_location(str(tmp_path / "copy"))
    export(source, CheckpointCatalog(source).newest_intact(), copy, on_progress=lambda *_: None)
    assert len(read_withdrawals(copy).items) == 2

    with serving(plan_of(new, tmp_path)) as run:
        assert recommended(port) == ITEMS - {"5", "7"}
        run.target.withdraw(["7"], restore=True)
    with serving(plan_of(new, tmp_path)):
        assert recommended(port) == ITEMS - {"5"}


def test_a_later_withdrawal_outranks_a_restoration_on_the_challenger(tmp_path):
    port = free_port()
    old = job(tmp_path, "old", ["item"])
    new = job(tmp_path, "new", ["item", "device"], port)
    with trained_challenger(new, tmp_path) as trainer:
        trainer.target.withdraw(["5"])
        trainer.target.withdraw(["5"], restore=True)

    with serving(plan_of(old, tmp_path)) as run:
        promote(run, new)
        run.target.withdraw(["5"])

    with serving(plan_of(new, tmp_path)):
        assert recommended(port) == ITEMS - {"5"}
