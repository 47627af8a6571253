"""`trilith init` writes jobs that validate, train and serve without an edit."""

from __future__ import annotations

import json
import os
import runpy
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.serving import serving
from tests.web import Web
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
DATA = Path(os.environ.get("TRILITH_DATA", ROOT.parent / "shared" / "data")).resolve()
RECIPES = "examples/data/recipes.csv"


@pytest.fixture(autouse=True)
def _in_a_copy_of_the_examples(tmp_path, monkeypatch):
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    monkeypatch.chdir(tmp_path)


def run(*words, code=0):
    result = CliRunner().invoke(app, list(words))
    assert result.exit_code == code, result.output
    return result


def test_weight_option_names_a_column():
    Path("log.csv").write_text(
        "ad,w,label\n" + "".join(f"a{n % 9},{n / 7},{n % 2}\n" for n in range(99))
    )
    assert "weight    w: as given" in run("init", "log.csv", "--weight", "w").stdout
    assert load_job(Path("job.yaml")).settings.weight.column == "w"


def test_the_job_validates_and_trains_from_another_folder():
    report = json.loads(
        run("init", RECIPES, "--label", "cooked", "-o", "jobs/a.yaml", "--json").stdout
    )
    assert report["job"]["label"] == {"column": "cooked"}
    assert report["next"] == "trilith train jobs/a.yaml"
    run("job", "validate", "jobs/a.yaml")
    run("train", "jobs/a.yaml", "--json", "metrics.json")
    assert json.loads(Path("metrics.json").read_text())["examples"] == 240
    run("init", RECIPES, "-o", "jobs/b.yaml")
    assert load_job("jobs/b.yaml").settings.store.url == "runs/recipes-2/store"
    assert "will resume" in run("init", RECIPES, "-o", "jobs/c.yaml", "--name", "recipes").output


@pytest.mark.slow
@pytest.mark.parametrize("rows", [2_000, 6_000])
def test_numeric_table_gives_a_job_that_learns(rows):
    x = np.random.default_rng(0).normal(size=(rows, 3))
    table = np.column_stack([x, 100 + x @ [15, -15, 15]])
    np.savetxt("a.csv", table, "%.3f", ",", header="a,b,${HOME},amount", comments="")
    assert "amount (--loss squared)" in run("init", "a.csv", "--label", "amount").output
    assert "learns slowly" not in run("train", "job.yaml", "--json", "metrics.json").output
    assert json.loads(Path("metrics.json").read_text())["rmse"] < table[:, 3].std() / 2


def test_job_file_can_be_in_the_data_folder(monkeypatch):
    for other_log in ("headlines.jsonl", "views.jsonl", "purchases.csv"):
        Path("examples/data", other_log).unlink(missing_ok=True)
    monkeypatch.chdir("examples/data")
    run("init", ".")
    assert json.loads(run("job", "validate", "job.yaml", "--json").stdout)["data"]["usable"] == 240


def test_a_file_is_overwritten_only_with_force():
    Path("job.yaml").write_text("mine")
    assert "--force" in run("init", RECIPES, code=2).output
    assert Path("job.yaml").read_text() == "mine"
    run("init", RECIPES, "--force")
    assert load_job("job.yaml").name == "recipes"
    assert "is the data file" in run("init", RECIPES, "-o", RECIPES, "--force", code=2).output


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (["absent.csv"], 3, "no such file"),
        ([RECIPES, "--label", "device"], 2, "--positive-if"),
        ([RECIPES, "--model", "forest"], 2, "logistic"),
        ([RECIPES, "--time", "device"], 2, "--time-format"),
        ([RECIPES, "--columns", "a,b"], 2, "7 fields"),
        ([RECIPES, "--online", "--window", "soon"], 2, "duration"),
    ],
)
def test_an_error_writes_no_file(words, code, message):
    assert message in json.loads(run("init", *words, "--json", code=code).stdout)["message"]
    assert not Path("job.yaml").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "label", "examples"),
    [
        ("criteo-10k/train.txt.gz", "label", 10_000),
        ("movietweetings/ratings.dat.gz", "rating", 10_000),
    ],
)
def test_job_for_a_public_dataset_beats_the_base_rate(file, label, examples):
    if not (DATA / file).exists():
        pytest.skip(f"needs {file} where TRILITH_DATA points")
    run("init", str(DATA / file), "--label", label)
    run("train", "job.yaml", "--max-examples", str(examples), "--json", "metrics.json")
    found = json.loads(Path("metrics.json").read_text())
    assert found["quarantined"] == 0
    assert found["normalized_entropy"] < 0.99


@pytest.mark.slow
@pytest.mark.parametrize(
    "job", ["history", "no history", "words", "ratings", "examples/closed-loop.yaml"]
)
def test_a_closed_loop_trains_on_feedback(job):
    has_history = job != "no history"
    values = {"new-a": 5, "new-b": 1} if job == "ratings" else {"new-a": 1}
    good, bad = {"words": ("yes", "no"), "ratings": (5, 2)}.get(job, (1, 0))
    rows = Path(RECIPES).read_text()
    Path(RECIPES).write_text(rows.replace(",1\n", f",{good}\n").replace(",0\n", f",{bad}\n"))
    if not job.endswith(".yaml"):
        run(
            "init",
            RECIPES,
            "--label",
            "cooked",
            "--online",
            "--places=2",
            *([] if has_history else ["--time", "none"]),
        )
        job = "job.yaml"
    run("job", "validate", job)
    ports = [("serve", "listen"), ("serve", "http"), ("events", "listen")]
    changes = dict.fromkeys(ports, "127.0.0.1:0") | {("join", "idle"): "1h"}
    plan = resolve_plan(load_job(job, changes=changes), follow=True)
    progress = []
    with serving(plan, on_progress=progress.append) as running:
        web = Web(running.fleet.replica_processes[0].http_url)
        # The event times are a day in the past, so later events can close the label windows.
        now_us = SystemClock().now_us() - 86_400_000_000

        def scores(request_id, at_us):
            candidates = [{"recipe": recipe} for recipe in ("new-a", "new-b")]
            body = {"request_id": request_id, "event_ts_us": at_us, "candidates": candidates}
            response = web.ask("/v1/predict", body | {"context": {"reader": "kai"}})
            return response.body["probabilities"]

        def send_feedback(request_id, at_us):
            action = {"request_id": request_id, "action": "cooked", "event_ts_us": at_us}
            body = [action | {"item": item, "value": value} for item, value in values.items()]
            assert web.ask("/v1/feedback", body).body["records"] == len(values)

        if has_history:
            until(lambda: progress and progress[-1].examples == 240, "the history is trained on")
        for at in range(60):
            at_us = now_us + at * 60_000_000
            scores(f"r{at}", at_us)
            send_feedback(f"r{at}", at_us + 1_000_000)
        until(lambda: np.subtract(*scores("check", at_us)) > 0.2, "the model prefers new-a")


def test_closed_loop_logs_impressions_corrects_position_bias_and_explores():
    def job(*options):
        usual = ["--label", "cooked", "--online", "--force", "--json"]
        return json.loads(run("init", RECIPES, *usual, *options).stdout)["job"]

    found = job("--places=3")
    assert found["bandit"] == {
        "item": "recipe",
        "attributes": ["diets", "minutes"],
    }
    assert found["serve"]["impressions"] == {"item": "recipe", "top": 3}
    assert found["features"][-1] == {"name": "position", "kind": "categorical", "in_requests": 0}
    assert '"places": 3' in Path("job.yaml").read_text()
    assert job("--model=fm")["serve"]["uncertainty"]


def test_log_with_a_reserved_column_gets_a_trainable_recommender():
    runpy.run_path("examples/purchases.py", run_name="__main__")
    head, *lines = Path("examples/data/purchases.csv").read_text().splitlines()[:2_001]
    Path("purchases.csv").write_text(
        "\n".join([f"{head},position", *(f"{line},0" for line in lines)])
    )
    report = json.loads(run("init", "purchases.csv", "--online", "--json").stdout)
    assert "label" not in report["job"]
    assert any("a feed reserves the name position" in note for note in report["notes"])
    ports = [("serve", "listen"), ("serve", "http"), ("events", "listen")]
    plan = resolve_plan(
        load_job("job.yaml", changes=dict.fromkeys(ports, "127.0.0.1:0")), follow=True
    )
    with serving(plan) as running:
        web = Web(running.fleet.replica_processes[0].http_url)
        # The shell fills in the time of the job file's example.
        body = Path("job.yaml").read_text().splitlines()[1].partition(" -d ")[2]
        event = json.loads(subprocess.check_output(["sh", "-c", f"echo {body}"]))
        assert web.ask("/v1/events/interactions", event | {"product": "tent"}).body["records"] == 1

        def reasons():
            return web.ask("/v1/recommend", {"context": {"customer": "USER"}}).body.get("reasons")

        until(lambda: "after tent" in (reasons() or ()), "the event is in the user's history")


@pytest.mark.parametrize(
    ("text", "options", "features"),
    [
        ("sku\nlamp\ndesk chair\nrug\n", [], ["user", "sku"]),
        ("lamp\nchair\nrug\n", ["--user=reader"], ["reader", "item"]),
        ("7\n8\n9\n", [], ["user", "item"]),
        ("product_name\nlamp\nchair\nrug\n", [], ["user", "product_name"]),
        ("item-1\nitem-2\nitem-3\n", [], ["user", "item"]),
        ("id,title,genres\n1,Up,a|b\n2,Heat,a|c\n3,Big,b|c\n", [], ["user", "id", "genres"]),
        (
            "ref,in_stock\na,1\nb,0\nc,1\n",
            ["--item=ref", "--model=recommender"],
            ["user", "ref", "in_stock"],
        ),
    ],
)
def test_init_turns_an_item_list_into_a_recommender_catalog(text, options, features):
    Path("items.csv").write_text(text)
    job = json.loads(run("init", "items.csv", "--online", "--json", *options).stdout)["job"]
    assert [feature["name"] for feature in job["features"]] == features
    assert (job["label"], job["features"][0]["ttl"]) == ({"column": "click"}, "365d")
    source = resolve_plan(load_job("job.yaml"), follow=True).source
    [history] = (
        name for name in source.partitions() if source.source_for([name]).stage == "history"
    )
    assert sum(len(chunk.offsets) for chunk in source.read(history, 0)) == 3


def test_catalog_job_requires_stages_until_and_serve_recommend():
    Path("items.csv").write_text("item\nlamp\nrug\n")
    run("init", "items.csv", "--online")
    for change, message in (
        ({("stages", "until"): None}, "set stages.until"),
        ({("model",): {"kind": "fm"}, ("join", "late_window"): None}, "set serve.recommend"),
    ):
        with pytest.raises(JobFileError, match=message):
            resolve_plan(load_job("job.yaml", changes=change))


def test_wide_log_is_summarized_on_screen_but_not_in_the_job():
    ids = np.random.default_rng(0).integers(5, size=(45, 60))
    header = ",".join(f"f{at}_id" for at in range(60)) + ",price,label"
    table = np.column_stack([ids, ids[:, 0] / 2, np.arange(45) % 2])
    np.savetxt("a.csv", table, "%g", ",", header=header, comments="")
    output = run("init", "a.csv").stdout
    assert "and 57 more categorical entries in job.yaml" in output
    assert "price" in output
    assert len(output.splitlines()) < 20
    assert len(load_job("job.yaml").settings.features) == 61
