"""The job files in examples/ train as they stand, where their data is at hand."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.closed_loop.test_http_loop import records_of, web_of
from tests.e2e.serving import serving
from trilith.cli.app import app
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job import load_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
DATA = Path(os.environ.get("TRILITH_DATA", ROOT.parent / "shared" / "data")).resolve()
NODE_MODULES = ROOT / ".venv" / "node" / "node_modules"

# Which folder of the data each needs; the other MovieLens jobs differ in their models only.
EXAMPLES = {
    "movielens-lr": "movielens-1m-half",
    "movielens-deepfm": "movielens-1m-half",
    "criteo-deepfm": "criteo-10k",
    "avazu-lr": "avazu-10k",
    "synthetic": None,
    "synthetic-cluster": None,
    "custom-csv": None,
}


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_trains(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    needed = EXAMPLES[name]
    if needed is not None and not (DATA / needed).is_dir():
        pytest.skip(f"needs {needed} where TRILITH_DATA points")
    monkeypatch.setenv("TRILITH_DATA", str(DATA))
    out = tmp_path / "figures.json"
    job = ROOT / "examples" / f"{name}.yaml"
    arguments = ["train", str(job), "--max-examples", "5000", "--json", str(out)]
    if name == "synthetic-cluster":
        arguments += ["--store", str(tmp_path / "kept")]
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 0, result.output
    found = json.loads(out.read_text(encoding="utf-8"))
    assert found["examples"] == (720 if name == "custom-csv" else 5_000)
    assert found["quarantined"] == 0
    assert found["auc"] > 0.55


def test_cluster_example_declares_its_process_counts(tmp_path: Path) -> None:
    file = ROOT / "examples" / "synthetic-cluster.yaml"
    job = JobText.read(file, spread=ProcessCounts(), store=str(tmp_path / "kept"))
    plan = job.plan()
    assert (plan.cluster.shards, plan.cluster.standbys, plan.cluster.workers) == (2, 1, 2)
    assert len(plan.serve.replica_configs) == 2
    assert len(plan.source.partitions()) >= plan.cluster.workers
    result = CliRunner().invoke(app, ["job", "validate", str(file)])
    assert result.exit_code == 0, result.output
    assert "2 shard(s), 1 standby(s) each, 2 worker(s), 2 replica(s)" in result.output


def serving_example(name: str, folder: Path, **serve: str):
    """Serve a copy of an example job on free ports."""
    shutil.copytree(ROOT / "examples" / "data", folder / "examples" / "data")
    job = folder / "examples" / f"{name}.yaml"
    job.write_text(re.sub(r":8\d{3}\b", ":0", (ROOT / "examples" / job.name).read_text()))
    changes = {("serve", key): value for key, value in serve.items()}
    return serving(resolve_plan(load_job(job, changes=changes), follow=True))


def test_the_feed_serves_its_catalog_and_drops_a_clicked_article(tmp_path: Path) -> None:
    text = (ROOT / "examples" / "feed.yaml").read_text()
    request, click = map(json.loads, re.findall(r"curl .* -d '(.*)'", text))
    with serving_example("feed", tmp_path) as run:
        web = web_of(run)

        def preview() -> set[str]:
            return set(web.ask("/v1/recommend", request | {"dry_run": True}).body.get("items", ()))

        until(lambda: len(preview()) == 12, "the catalog is served")
        shown = set(web.ask("/v1/recommend", request).body["items"])
        assert web.ask("/v1/feedback", click).status == 200
        until(lambda: shown - preview() == {click["item"]}, "the clicked article is left out")


def test_the_node_client_chooses_a_recipe_and_sends_feedback(tmp_path: Path) -> None:
    if shutil.which("node") is None or not NODE_MODULES.is_dir():
        pytest.skip("@grpc/grpc-js is not installed: install Node.js, and run make .venv/node")
    with serving_example("closed-loop", tmp_path) as run:
        done = subprocess.run(
            ["node", ROOT / "examples/node/client.js", run.addresses[0], run.events_address],
            env=os.environ | {"NODE_PATH": str(NODE_MODULES), "no_proxy": "127.0.0.1"},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        streams = tmp_path / "runs" / "closed-loop" / "events"
        until(lambda: records_of(streams / "impressions"), "the impression is logged")
        [impression] = records_of(streams / "impressions")
        [action] = records_of(streams / "actions")
    assert re.fullmatch(rf"{action['item']} \[\s+0\.\d+,\s+0\.\d+\s+\]\n", done.stdout)
    assert (action["request_id"], action["item"]) == (impression["request_id"], impression["item"])


def test_history_and_first_live_batch_do_not_wait_for_a_long_sync_interval(tmp_path: Path) -> None:
    with serving_example("feed", tmp_path, sync_interval="1h") as run:
        web, request = web_of(run), {"context": {"user": "ada"}, "dry_run": True}
        until(lambda: web.ask("/v1/recommend", request).body.get("among") == 12)
        assert web.ask("/v1/events/actions", {"article": "kyoto", "topic": "travel"}).status == 200
        until(lambda: web.ask("/v1/model").body["staleness_s"] < 600, "the weights are live")
