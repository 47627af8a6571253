"""Every server that reads a store serves the new model once that store has been replaced."""

from __future__ import annotations

import shutil
import signal
from contextlib import suppress

import pytest

from tests.cluster.recipes import run
from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.processes import start
from tests.e2e.served_models import DEADLINE_S, is_ready, plan_of
from tests.e2e.serving import serving
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.base.errors import TrilithError
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

__all__ = ["start"]

pytestmark = pytest.mark.system


def train(folder, name, clicks_in_ten, listen="127.0.0.1:0", processes=None):
    """Train a job from scratch on a log with this click rate, and return its job file."""
    folder.mkdir(exist_ok=True)
    shutil.rmtree(folder / name, ignore_errors=True)
    rows = (f"{n % 7},{int(n % 10 < clicks_in_ten)}\n" for n in range(2_000))
    (folder / f"{name}.csv").write_text("item,click\n" + "".join(rows))
    text = job_text(
        job=name,
        source={"format": "csv", "path": f"{name}.csv"},
        label={"column": "click"},
        features=[{"name": "item", "kind": "categorical"}],
        serve={"listen": listen, "processes": processes},
        store={"url": name},
    )
    (folder / f"{name}.yaml").write_text(text)
    assert run("train", folder / f"{name}.yaml", "--quiet", "--no-report").exit_code == 0
    return ModelSource("", text, f"{name}.yaml", str(folder))


def predict(target):
    with PredictClient(target, timeout_s=DEADLINE_S) as client:
        return float(client.predict({}, [{"item": 1}]).probabilities[0])


def wait_for_new_model(target):
    def is_new():
        with suppress(TrilithError):  # a frozen server restarts
            return predict(target) > 0.8
        return False

    until(is_new, "the new model is served")


@pytest.mark.slow
@pytest.mark.parametrize("processes", [None, 2])
def test_a_promoted_challenger_is_replaced_whole_and_is_never_shown_as_current(tmp_path, processes):
    nightly = train(tmp_path, "nightly", 1)
    with serving(plan_of(train(tmp_path, "live", 5, processes=processes), tmp_path)) as job:
        [replica] = job.fleet.replica_processes
        job.target.add_model(nightly, 0.0, new_columns=False)
        until(lambda: is_ready(job.target, "nightly"))
        job.target.promote("nightly", max_behind_s=1e9)
        old = predict(replica.address)
        assert old < 0.2

        shutil.rmtree(tmp_path / "nightly")
        until(lambda: job.target.models()[0].behind_s is None, "the deletion is noticed")
        assert job.target.models()[0].fault
        assert predict(replica.address) == old

        train(tmp_path, "nightly", 9)
        seen = []
        until(lambda: seen.append(predict(replica.address)) or seen[-1] > 0.8)
        assert set(seen[:-1]) <= {old}
        until(lambda: job.target.models()[0].fault is None, "the fault ends")
        assert job.target.models()[0].name == "nightly"


@pytest.mark.slow
@pytest.mark.parametrize("has_parts", [False, True])
def test_frozen_servers_switch_to_the_model_that_was_trained_again(start, tmp_path, has_parts):
    train(tmp_path, "nightly", 1)
    command = ("serve", tmp_path / "nightly.yaml", "--frozen", "--plain")
    if has_parts:
        part = start(*command, "--part", "1/1")
        command += ("--parts", part.wait_for(r"rows, on (\S+:\d+)")[1])
    server = start(*command)
    target = server.wait_for(r"serving nightly on (\S+:\d+)")[1]
    assert predict(target) < 0.2

    train(tmp_path, "nightly", 9)
    wait_for_new_model(target)
    code, _, errors = server.end(signal.SIGTERM)
    assert (code, "Traceback" in errors) == (0, False)


@pytest.mark.slow
@pytest.mark.parametrize("is_lease_held", [True, False])
def test_a_waiting_process_switches_when_its_link_leads_to_another_store(
    start, tmp_path, is_lease_held
):
    def lease(folder):
        holder = LeaseHolder.for_this_process("nightly")
        location = open_location(str(folder / "nightly"))
        return acquire_lease(location, holder, clock=SystemClock(), lease_s=600.0)

    target = f"127.0.0.1:{free_port()}"
    for folder, clicks in (("old", 1), ("new", 9)):
        train(tmp_path / folder, "nightly", clicks, target)
    here = tmp_path / "here"
    here.mkdir()
    shutil.copy(tmp_path / "new" / "nightly.yaml", here)
    shutil.copy(tmp_path / "new" / "nightly.csv", here)
    (here / "nightly").symlink_to(tmp_path / "old" / "nightly")

    with lease(tmp_path / "old"), lease(tmp_path / "new") as new_lease:
        server = start("serve", here / "nightly.yaml", "--wait", "--plain")
        server.wait_for("serving nightly on")
        assert predict(target) < 0.2

        if not is_lease_held:
            new_lease.release()
        (here / "next").symlink_to(tmp_path / "new" / "nightly")
        (here / "next").replace(here / "nightly")
        wait_for_new_model(target)
        assert server.end(signal.SIGTERM)[0] == 0
