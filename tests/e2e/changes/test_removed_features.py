"""A client that still sends a removed feature is served by every later run of the job, and counted."""

from __future__ import annotations

import signal

import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.e2e.served_models import DEADLINE_S, background_requests
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.cli.admin.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient
from trilith.serving.errors import RequestRefusedError

pytestmark = pytest.mark.system

__all__ = ["start"]

KEPT = [
    {"name": "user", "kind": "categorical", "column": "user_id"},
    {"name": "item", "kind": "categorical", "column": "item_id"},
]
TAGS = {"name": "tags", "kind": "multi_valued", "column": "item_tags"}
LAGGING = {"user_id": 1, "item_tags": ["a", "b"]}
ITEMS = [{"item_id": 2}]


def write(folder, features, records, **serve):
    return write_job(
        folder,
        source={"format": "synthetic", "records": records},
        features=features,
        model={"kind": "fm", "dim": 4},
        store={"url": "store"},
        admin={"listen": "127.0.0.1:0"},
        serve={"listen": "127.0.0.1:0", "sync_interval": "50ms", **serve},
    )


def train(job) -> None:
    plan = resolve_plan(load_job(job))
    consent = ResumeSpec(accepts_change=True)
    with LocalRun(plan, clock=SystemClock(), serve=False, resume_from=consent) as run:
        run.run()


def connect(process) -> PredictClient:
    client = PredictClient(process.wait_for(r"serving small on ([\d.:]+)")[1], timeout_s=DEADLINE_S)
    until(lambda: client.get_model().ready)
    return client


def test_later_runs_accept_and_count_a_removed_feature(start, tmp_path) -> None:
    recommend = {"item": "item"}
    train(write(tmp_path, [*KEPT, TAGS], 1_000, recommend=recommend))
    train(write(tmp_path, KEPT, 2_000, recommend=recommend))
    job = write(
        tmp_path, [*KEPT, {"name": "hour", "kind": "hour_of_day"}], 3_000, recommend=recommend
    )

    def status() -> str:
        result = CliRunner().invoke(app, ["status", "-t", str(tmp_path / "store")])
        return " ".join(result.output.split())

    process = start("serve", job, "--plain")
    with connect(process) as client:
        client.predict(LAGGING, ITEMS)
        until(lambda: client.recommend({"user_id": 1}, k=1).items)
        client.recommend(LAGGING, k=1)
        until(lambda: "removed features, which are ignored: item_tags 2" in status())
        assert "from child process" in status()
        assert "rejected" not in status()

        def is_typo_reported() -> bool:
            for _ in range(20):
                with pytest.raises(RequestRefusedError, match="is not an input"):
                    client.predict({"item_tag": "a"}, ITEMS)
            return "most often for the unknown feature 'item_tag'" in status()

        until(is_typo_reported)
    assert process.end(signal.SIGINT)[0] == 0

    with connect(start("serve", job, "--frozen", "--plain")) as client:
        client.predict(LAGGING, ITEMS)


@pytest.mark.more
def test_a_waiting_process_with_several_serving_processes_takes_over(start, tmp_path) -> None:
    address = f"127.0.0.1:{free_port()}"
    train(write(tmp_path, [*KEPT, TAGS], 1_000))
    serve = {"listen": address, "processes": 2}
    old = start("serve", write(tmp_path, [*KEPT, TAGS], 2_000, **serve), "--wait", "--plain")
    old.wait_for(r"serving small on \S+; Ctrl-C")

    with background_requests((address,)):
        job = write(tmp_path, KEPT, 2_000, **serve)
        new = start("serve", job, "--wait", "--accept-change", "--plain")
        new.wait_for(f"serving small on {address}, from its checkpoints")
        assert old.end(signal.SIGTERM)[0] == 0
        new.wait_for(r"serving small on \S+; Ctrl-C")
    with PredictClient(address, timeout_s=DEADLINE_S) as client:
        client.predict(LAGGING, ITEMS)
    assert new.end(signal.SIGINT)[0] == 0
