"""What a platform sees of trilith serve: health from its start, notice at its end, and a process that waits for its turn."""

from __future__ import annotations

import os
import signal

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.e2e.served_models import is_ready, plan_of, source_of, train_model
from tests.e2e.serving import serving
from tests.ports import free_port
from tests.web import DEADLINE_S, Web
from trilith.base.clock import SystemClock
from trilith.base.watched_files import WatchedFiles
from trilith.cli import signals
from trilith.cli.app import app
from trilith.cluster.coordinator.operations.snapshot import pin_checkpoint
from trilith.ingest.events_service.client import EventsClient
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.snapshots import delete_snapshot
from trilith.ps.store.names import LAST_GOOD, block_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import current_holder
from trilith.ps.store.records.lease_record import read_leases
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system

__all__ = ["start"]

ASKED = {"context": {"user_id": 1}, "candidates": [{"item_id": 2}]}
CLICKS = [{"user_id": 1, "item_id": 2, "click": 1}] * 50
LIVE = {
    "source": {"format": "log", "path": "events/clicks"},
    "label": {"column": "click"},
    "events": {"listen": "127.0.0.1:0"},
    "store": {"url": "store"},
}
# Kernels are tried out on the first records: this stands for a compiler that takes for ever.
ENDLESS_COMPILER = """
import sys, threading

def unchanged(item_id):
    if threading.current_thread().name == "compile":
        print("the compiler is at work", file=sys.stderr, flush=True)
        threading.Event().wait()
    return item_id
"""


def health_of(target: str) -> str:
    with grpc.insecure_channel(target, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        status = check(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S).status
    return health_pb2.HealthCheckResponse.ServingStatus.Name(status)


def start_standby(start, job):
    """A process that serves the checkpoints of another, and its HTTP."""
    process = start("serve", job, "--wait", "--http", "127.0.0.1:0", "--plain")
    web = Web(process.wait_for(r"serving HTTP at (\S+)")[1])
    process.wait_for("from its checkpoints")
    return process, web


def epoch_of(web: Web) -> int:
    return web.ask("/v1/predict", ASKED).body["version"]["shards"][0]["epoch"]


def wait_for_checkpoint(folder, store: str = "store"):
    catalog = CheckpointCatalog(open_location(str(folder / store)))
    until(lambda: (found := catalog.newest_intact()) and found.has_trained_model, "a checkpoint")
    return catalog.newest_intact()


@pytest.mark.parametrize(("command", "code"), [("serve", 0), ("train", 143)])
def test_compiling_process_is_live_but_not_ready_and_stops_on_sigterm(
    start, tmp_path, command: str, code: int
) -> None:
    (tmp_path / "compiler.py").write_text(ENDLESS_COMPILER)
    listen, http = (f"127.0.0.1:{free_port()}" for _ in range(2))
    job = write_job(
        tmp_path,
        computed={"item_id": {"function": "compiler:unchanged", "of": {"item_id": "number"}}},
        serve={"listen": listen, "http": http},
        store={"url": "store", "checkpoint_every": "1s"},
    )
    process = start(command, job, "--plain")
    process.wait_for("the compiler is at work")
    if command == "serve":
        web = Web(f"http://{http}")
        assert [web.status("/healthz"), web.status("/readyz")] == [200, 503]
        assert "starting" in web.send_unchecked("/v1/predict", ASKED).error[2]
        assert health_of(listen) == "NOT_SERVING"
    ended, _, stderr = process.end(signal.SIGTERM)
    assert (ended, "by SIGTERM while starting" in stderr) == (code, True)
    assert read_leases(open_location(str(tmp_path / "store")))[-1].released


def test_server_reports_not_ready_but_keeps_serving_after_sigterm(start, tmp_path) -> None:
    serve = {"listen": "127.0.0.1:0", "http": "127.0.0.1:0", "notice": "10m"}
    process = start("serve", write_job(tmp_path, serve=serve), "--plain")
    web = Web(process.wait_for(r"serving HTTP at (\S+)")[1])
    target = process.wait_for(r"serving small on (\S+:\d+)")[1]
    until(lambda: web.status("/readyz") == 200)
    os.kill(process.pid, signal.SIGHUP)
    process.wait_for("SIGHUP: reloaded tokens and certificates")
    assert (web.status("/readyz"), health_of(target)) == (200, "SERVING")
    os.kill(process.pid, signal.SIGTERM)
    until(lambda: web.status("/readyz") == 503)
    assert health_of(target) == "NOT_SERVING"
    assert web.ask("/v1/predict", ASKED).status == 200
    with PredictClient(target, timeout_s=DEADLINE_S) as client:
        client.predict(ASKED["context"], ASKED["candidates"])
    assert process.end(signal.SIGTERM)[0] == 143  # who says so twice does not wait


def test_sighup_reloads_files_until_the_terminal_is_closed(tmp_path, monkeypatch) -> None:
    (tmp_path / "token").touch()
    files, terminal = WatchedFiles([tmp_path / "token"]), [True]
    files.read()
    monkeypatch.setattr(signals, "_has_terminal", lambda: bool(terminal))
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # tests may run under nohup
    try:
        with signals.StopOnSignal(reloads=True) as stop:
            signal.raise_signal(signal.SIGHUP)
            until(files.have_changed)
            assert not stop.stop.is_set()
            terminal.clear()
            signal.raise_signal(signal.SIGHUP)
            assert stop.stop.wait(DEADLINE_S)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_standby_server_follows_the_store_forwards_events_and_takes_over(start, tmp_path) -> None:
    job = write_job(tmp_path, **LIVE)
    first = start("serve", job, "--plain")
    first.wait_for("serving small on")
    second, web = start_standby(start, job)  # though nothing was learned yet
    third, other = start_standby(start, job)
    for learned_from, ended in ((50, None), (100, first)):
        if ended is not None:
            ended.end(signal.SIGKILL)
        before = web.ask("/v1/predict", ASKED).body["probabilities"]
        assert web.ask("/v1/events/clicks", CLICKS).status == 200
        until(lambda: sum(wait_for_checkpoint(tmp_path).positions.values()) == learned_from)  # noqa: B023
        epoch = wait_for_checkpoint(tmp_path).shards[0].cursor.epoch
        until(lambda: min(epoch_of(web), epoch_of(other)) >= epoch)  # noqa: B023
        now = [site.ask("/v1/predict", ASKED).body["probabilities"] for site in (web, other)]
        assert now[0] == now[1] > before
    holder = current_holder(open_location(str(tmp_path / "store")), SystemClock().now_us())
    assert holder.pid in (second.pid, third.pid)
    assert [process.end(signal.SIGINT)[0] for process in (second, third)] == [0, 0]


def test_standby_server_with_a_new_feature_serves_and_resumes_the_model(start, tmp_path) -> None:
    job = write_job(tmp_path, store={"url": "store"})
    with serving(resolve_plan(load_job(job))) as run, PredictClient(run.addresses) as client:
        until(lambda: sum(wait_for_checkpoint(tmp_path).positions.values()) == 2_000)
        features = [
            *load_job(job).document.root["features"],
            {"name": "hour", "kind": "hour_of_day"},
        ]
        process, web = start_standby(
            start, write_job(tmp_path, store={"url": "store"}, features=features)
        )
        until(lambda: client.get_model().version.shards[0].epoch >= epoch_of(web))
        wanted = client.predict(ASKED["context"], ASKED["candidates"], timeout_s=DEADLINE_S)
        before = epoch_of(web)
    process.wait_for(r"serving small on \S+; Ctrl-C")
    until(lambda: epoch_of(web) > before + 20)
    found = web.ask("/v1/predict", ASKED).body["probabilities"]
    assert found == pytest.approx(wanted.probabilities.tolist(), abs=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("processes", [None, 2])
def test_standby_server_uses_the_promoted_model_from_its_first_request(
    start, tmp_path, processes
) -> None:
    serve = {"listen": "127.0.0.1:0", "sync_interval": "50ms", "processes": processes}
    candidate = train_model(tmp_path, "candidate")
    champion = source_of(tmp_path, "champion", serve=serve)
    job = tmp_path / champion.file
    job.write_text(champion.text)
    with serving(plan_of(champion, tmp_path)) as run:
        wait_for_checkpoint(tmp_path, "store-champion")
        run.target.add_model(candidate, 0.0, new_columns=False)
        until(lambda: is_ready(run.target, "candidate"))
        until(lambda: all(model.behind_s == 0.0 for model in run.target.models()))
        run.target.promote("candidate", max_behind_s=60.0)
        process, web = start_standby(start, job)
        assert web.ask("/v1/predict", ASKED).body["model"] == "candidate"
        process.end(signal.SIGINT)


@pytest.mark.slow
def test_standby_server_serves_the_last_good_weights_during_a_guard_alarm(start, tmp_path) -> None:
    job = write_job(tmp_path, **LIVE)

    def learn(positions: int) -> int:
        events.append("clicks", CLICKS)
        until(lambda: sum(wait_for_checkpoint(tmp_path).positions.values()) == positions)
        return run.target.create_snapshot(f"at-{positions}").epoch

    def responded() -> list[float]:
        return web.ask("/v1/predict", ASKED).body["probabilities"]

    plan = resolve_plan(load_job(job), follow=True)
    with serving(plan) as run, EventsClient(run.events_address) as events:
        epoch = learn(50)
        process, web = start_standby(start, job)
        good = responded()
        learn(100)
        until(lambda: responded() > good)
        store = run.coordinator.job.store.require_store("holding")
        pin_checkpoint(store, LAST_GOOD, epoch, SystemClock())
        until(lambda: responded() == good)
        delete_snapshot(open_location(store.url), LAST_GOOD)
        until(lambda: responded() > good)
        run.target.pause("publishing")
        paused = run.coordinator.job.publishing.checkpoint.epoch
        learn(150)
        until(lambda: run.target.status().replicas[0].epochs[0] <= paused)
        process.end(signal.SIGINT)
        process, web = start_standby(start, job)
        assert epoch_of(web) <= paused
        before = responded()
        run.target.resume("publishing")
        until(lambda: responded() > before)
        process.end(signal.SIGINT)


@pytest.mark.slow
def test_standby_server_uses_an_older_checkpoint_if_the_newest_is_corrupt(start, tmp_path) -> None:
    job = write_job(tmp_path, store={"url": "store"})
    for more in (["--max-examples", "1000"], []):
        assert start("train", job, "--plain", *more).end()[0] == 0
    chain = wait_for_checkpoint(tmp_path).shards[0]
    file = tmp_path / "store" / block_name(0, chain.blocks[-1])
    file.write_bytes(bytes(byte ^ 1 for byte in file.read_bytes()))
    process = start("serve", job, "--wait", "--plain")
    process.wait_for("nothing is served until there is another checkpoint")
    process.wait_for(r"serving small on \S+; Ctrl-C")


def test_another_job_does_not_share_the_ports(start, tmp_path) -> None:
    serve = {"listen": f"127.0.0.1:{free_port()}", "sync_interval": "50ms"}
    job = write_job(tmp_path, serve=serve, store={"url": "store"})
    start("serve", job, "--wait", "--plain").wait_for("serving small on")
    code, _, stderr = start("serve", job, "--wait", "--store", tmp_path / "other", "--plain").end()
    assert (code, "another replica is serving there; change serve.listen" in stderr) == (1, True)


@pytest.mark.parametrize(
    ("options", "reported"),
    [
        ([], "needs a checkpoint store"),
        (["--frozen"], "--wait is only for training"),
        (["--from", "3"], "cannot be combined with --wait"),
    ],
)
def test_options_incompatible_with_wait_are_rejected(tmp_path, options, reported: str) -> None:
    command = ["serve", str(write_job(tmp_path)), "--wait", *options]
    result = CliRunner().invoke(app, command, env={"COLUMNS": "300"})
    assert (result.exit_code, reported in result.output) == (2, True), result.output
