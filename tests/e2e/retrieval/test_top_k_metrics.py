"""Top-k metrics of whole jobs, and what the commands show or reject for a recommender."""

import json
import re

import numpy as np
import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.recommend.training import retrieval_sampler

pytestmark = pytest.mark.system

USER, ITEM, SHELF = ({"name": name, "kind": "categorical"} for name in ("user", "item", "shelf"))
RECOMMENDER = {"model": {"kind": "recommender", "user": "user", "item": "item", "repeats": True}}
CROSSED = {
    "model": {"kind": "logistic"},
    "features": [USER, ITEM, {"name": "pair", "kind": "cross", "of": ["user", "item"]}],
    "negatives": {"draw": {"per_record": 2, "columns": ["item"]}},
    "serve": {"recommend": {"item": "item"}},
}
EVENTS = 4_000


def job_of(folder, keys, *, is_random=False, files=1, updates=0, events=EVENTS):
    """Each of 20 users has 3 of the 60 items, unless the items are random."""
    rng = np.random.default_rng(0)
    users = rng.integers(20, size=events)
    items = rng.integers(60, size=events) if is_random else 3 * users + rng.integers(3, size=events)
    lines = [f",{100 + at},0,1700000000" for at in range(updates)]
    lines += [
        f"{users[at]},{item},{item},{1_700_000_000 + 10 * at}" for at, item in enumerate(items)
    ]
    for number in range(files):
        text = "\n".join(["user,item,shelf,time", *lines[number::files], ""])
        (folder / f"part-{number}.csv").write_text(text)
    usual = {
        "source": {"format": "csv", "path": "part-*.csv"},
        "event_time": {"column": "time", "unit": "s"},
        "features": [USER, ITEM],
        "train": {"batch_size": 60},
    }
    return write_job(folder, **usual | keys)


def trained(job):
    with LocalRun(resolve_plan(load_job(job)), clock=SystemClock(), serve=False) as run:
        run.run()
        return run.metrics.retrieval and run.metrics.retrieval.total(), run.digest()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("keys", [RECOMMENDER, CROSSED], ids=["recommender", "logistic"])
def test_personalized_model_beats_popularity_and_events_count_once(tmp_path, keys, workers):
    train = {"train": {"batch_size": 60, "workers": workers}}
    found, _ = trained(job_of(tmp_path, keys | train, files=workers))
    assert found.hit_rate > 0.8
    assert found.popular_hit_rate < 0.35
    assert found.coverage > 0.9
    # A recommender excludes the user's last item, so a third of the events test nothing.
    least, most = (0.62, 0.72) if keys is RECOMMENDER else (0.7, 1.001)
    assert least < found.events / EVENTS < most


def test_features_of_the_clicked_item_do_not_leak_the_target(tmp_path, monkeypatch):
    monkeypatch.setattr(
        retrieval_sampler, "_ESTIMATED", retrieval_sampler._ESTIMATED._replace(share=2)
    )
    # A model that crosses the shelf with the item knows the answer, unless requests leave the shelf out.
    features = [USER, ITEM, SHELF, {"name": "pair", "kind": "cross", "of": ["shelf", "item"]}]
    negatives = {"draw": {"per_record": 1, "columns": ["item", "shelf"]}}
    keys = CROSSED | {"features": features, "negatives": negatives}
    found, _ = trained(job_of(tmp_path, keys, is_random=True))
    assert found.hit_rate == pytest.approx(1 / 6, abs=0.08)


def test_withdrawn_items_count_as_misses(tmp_path):
    # The top 100 has every available item. Even items get the shelf 0, which withdraws them.
    shelf = {"name": "shelf", "kind": "numeric", "attribute_of": "item"}
    keys = CROSSED | {
        "features": [*CROSSED["features"], shelf],
        "negatives": {"draw": {"per_record": 2, "columns": ["item", "shelf"]}},
        "serve": {"recommend": {"item": "item", "available": "shelf"}},
        "train": {"batch_size": 60, "metrics": {"ndcg_at": 100}},
    }
    job = job_of(tmp_path, keys, events=1_500)
    log = tmp_path / "part-0.csv"
    log.write_text(re.sub(r",(\d*[02468]),\d+,", r",\1,0,", log.read_text()))
    found, _ = trained(job)
    assert found.hit_rate == pytest.approx(0.5, abs=0.2)


def test_sampling_is_reproducible_and_does_not_change_the_model(tmp_path, monkeypatch):
    history = {"name": "before", "kind": "history", "of": "item", "by": "user", "last": 1}
    keys = CROSSED | {"model": {"kind": "fm"}, "features": [USER, ITEM, history]}
    job = job_of(tmp_path, keys, events=800)
    found, digest = trained(job)
    assert found.requests > 0
    assert trained(job) == (found, digest)
    monkeypatch.setattr(retrieval_sampler.RetrievalSampler, "sample", lambda *_: None)
    assert trained(job)[1] == digest


def test_recommender_shows_only_top_k_metrics_and_keeps_them_on_resume(tmp_path):
    job = job_of(tmp_path, RECOMMENDER | {"store": {"url": "store"}}, updates=25)
    out, page, runs = tmp_path / "out.json", tmp_path / "report.html", []
    for _ in range(2):
        result = CliRunner().invoke(
            app, ["train", *map(str, (job, "--json", out, "--report", page))]
        )
        assert result.exit_code == 0, result.output
        runs.append(json.loads(out.read_text()))
    assert (runs[1]["examples"], runs[1]["catalog_updates"]) == (EVENTS, 25)
    # Each user's three items are a perfect baseline.
    assert runs[1]["verdict_good"] is None
    assert "about as well as each user's own most frequent items" in runs[1]["verdict"]
    assert "better than recently popular items" in runs[1]["verdict"]
    for name in ("hr@10", "coverage@10", "retrieval_requests", "windows"):
        assert runs[0][name] == runs[1][name]
    body = page.read_text().partition("<body")[2].partition("<script")[0]
    assert "HR@10 over all items" in body
    for text in (result.output, out.read_text(), body):
        assert not [
            word for word in ("auc", "log loss", "log_loss", "calibr") if word in text.lower()
        ]


@pytest.mark.parametrize(
    "command",
    [
        "score JOB JOB --out -",
        "explain JOB -c user=1,item=2",
        "compare JOB --vary model.history=5,9 --no-report",
    ],
)
def test_commands_that_need_a_label_reject_a_recommender(tmp_path, command):
    job = str(job_of(tmp_path, RECOMMENDER))
    result = CliRunner().invoke(app, [job if word == "JOB" else word for word in command.split()])
    assert result.exit_code == 2
    assert "a recommender scores no given rows" in result.output
