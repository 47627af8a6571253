"""A Model and a job with the same settings have the same model, in both directions."""

import shutil
import sys

import numpy as np
import pyarrow.parquet as pq
import pytest
import yaml

import trilith
from tests.api.clicks import IDS, SETTINGS, clicks, model_of
from trilith.api import job as job_module
from trilith.api import loop as loop_module
from trilith.base.clock import SystemClock
from trilith.base.jit.compilation import notify_compile_started
from trilith.base.units import RoutineMessage
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

KEYS = {
    "job": "clicks",
    "event_time": {"column": "ts"},
    "label": {"column": "click"},
    "features": [{"name": name, "kind": "categorical"} for name in IDS],
    "model": {"kind": "fm"},
}


def digest_of_job(file):
    with LocalRun(resolve_plan(load_job(file)), clock=SystemClock(), serve=False) as run:
        run.run()
        return run.digest()


def write_job(folder, keys):
    source = {"format": "parquet", "path": "a.parquet"}
    keys = {**keys, "source": source, "store": {"url": "runs/store"}}
    (folder / "a.yaml").write_text(yaml.safe_dump(keys))
    return folder / "a.yaml"


@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.filterwarnings("ignore:A gap of")
def test_fit_and_a_job_give_the_same_digest_and_a_saved_model_resumes(name, tmp_path):
    first, second = clicks(3_000), clicks(1_000, seed=4)
    model = model_of(**SETTINGS[name]).fit(first)
    pq.write_table(first, tmp_path / "a.parquet")
    job = write_job(tmp_path, model.settings)
    assert digest_of_job(job) == model.digest()
    for path in (job, tmp_path / "runs/store"):
        assert trilith.load(path).digest() == model.digest()

    model.save(tmp_path / "first")
    saved = (tmp_path / "first").rename(tmp_path / "moved")
    pq.write_table(second, saved / "data/b.parquet")
    assert digest_of_job(saved / "job.yaml") == model.partial_fit(second).digest()
    assert trilith.load(saved).metrics["examples"] == model.metrics["examples"]


@pytest.mark.parametrize("name", ["fm", "deepfm with statistics and a history"])
def test_a_server_of_a_saved_model_predicts_the_same(name, tmp_path):
    model = model_of(**SETTINGS[name], serve={"listen": "127.0.0.1:0"}).fit(clicks(3_000))
    model.save(tmp_path)
    slates = clicks(12, seed=1).set_column(0, "user", [[1, 2, 3, 999] * 3])
    with trilith.Job(tmp_path / "job.yaml").serve() as loop:
        columns = [*IDS, *(["price", "tags"] if name == "fm" else [])]
        served = [
            loop.predict({}, slates.slice(at, 4).select(columns).to_pylist()).probabilities
            for at in (0, 4, 8)
        ]
        assert trilith.load(tmp_path).digest() == model.digest()
        with pytest.raises(trilith.StoreInUseError):
            model.save(tmp_path)
    np.testing.assert_allclose(model.predict(slates), np.concatenate(served), atol=1e-6, rtol=0)


def test_save_replaces_an_earlier_save_but_not_other_files(tmp_path):
    model_of("deepfm").fit(clicks(500)).save(tmp_path / "a")
    model = model_of("logistic", features=["item"]).fit(clicks(500))
    model.save(tmp_path / "a")
    assert trilith.load(tmp_path / "a").digest() == model.digest()
    assert len([*(tmp_path / "a/store/blocks").rglob("*.block")]) == 1
    (tmp_path / "job.yaml").write_text("job: mine")
    with pytest.raises(trilith.SpecError, match="did not write"):
        model.save(tmp_path)
    assert (tmp_path / "job.yaml").read_text() == "job: mine"


def test_store_without_a_model_definition_is_loaded_with_its_job_file(tmp_path):
    pq.write_table(clicks(500), tmp_path / "a.parquet")
    job = write_job(tmp_path, KEYS)
    digest = digest_of_job(job)
    (tmp_path / "runs/store/model.definition").unlink()
    assert trilith.load(tmp_path / "runs/store").digest() == digest
    moved = shutil.move(tmp_path / "runs/store", tmp_path / "other")
    with pytest.raises(trilith.SpecError, match="job=FILE"):
        trilith.load(moved)
    model = trilith.load(moved, job=job)
    assert model.digest() == digest
    with pytest.warns(trilith.DataWarning, match="keep_names"):
        assert model.embeddings("item")["id"].null_count == 40


def test_a_job_trains_on_tables_and_paths_and_keeps_its_model(tmp_path):
    table = clicks(2_000)
    pq.write_table(table, tmp_path / "a.parquet")
    features = [KEYS["features"][0], {**KEYS["features"][1], "keep_names": np.True_}]
    job = trilith.Job({**KEYS, "features": features, "model": {"kind": "fm", "dim": np.int64(4)}})
    expected = model_of(features=features, dim=4).fit(table)
    with pytest.raises(trilith.NotFittedError):
        job.model  # noqa: B018
    for data in (table, tmp_path / "a.parquet", table.to_pylist()):
        assert job.train(data).auc == expected.metrics["auc"]
        assert job.model.digest() == expected.digest()
    assert job.model.embeddings("item").equals(expected.embeddings("item"))


@pytest.mark.parametrize("as_given", [lambda table: table, lambda table: table.to_pylist()])
def test_a_job_does_not_score_the_same_events_twice(as_given, tmp_path):
    job = trilith.Job({**KEYS, "store": {"url": tmp_path / "store"}})
    first = job.train(as_given(clicks(1_000)))
    again = job.train(as_given(clicks(1_000)))
    assert (again.examples, again.auc) == (2_000, first.auc)
    assert job.train(as_given(clicks(500, seed=3))).examples == 2_500
    assert job.model.metrics["examples"] == 2_500


def test_a_job_warns_if_it_gets_no_events():
    for empty in (clicks(100).slice(0, 0), []):
        with pytest.warns(trilith.DataWarning, match="nothing was trained"):
            assert trilith.Job(KEYS).train(empty).examples == 0


def test_saved_model_runs_as_a_job_without_warnings(tmp_path):
    model_of().fit(clicks(500)).save(tmp_path)
    notes, plan = [], resolve_plan(load_job(tmp_path / "job.yaml"))
    with LocalRun(plan, clock=SystemClock(), serve=False, notify=notes.append) as run:
        run.run()
    assert [note for note in notes if not isinstance(note, RoutineMessage)] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["${HOME}", "a ${B:-c}", "C{1..3}", "1e3", "089", "null"])
def test_a_column_name_is_taken_literally(name, tmp_path):
    table = clicks(500).select(["item", "price", "click"])
    table = table.rename_columns([name, f"{name} price", f"{name} click"])
    model = trilith.Model(label=f"{name} click").fit(table)
    assert len(model.settings["features"]) == 2
    model.save(tmp_path)
    np.testing.assert_array_equal(trilith.load(tmp_path).predict(table), model.predict(table))
    pq.write_table(table, tmp_path / "data/more.parquet")
    assert trilith.Job(tmp_path / "job.yaml").train().examples == 1_000


@pytest.mark.parametrize(("module", "call"), [(job_module, "train"), (loop_module, "serve")])
def test_job_reports_compilation_once(module, call, monkeypatch, capsys):
    job = trilith.Job({**KEYS, "serve": {"listen": "127.0.0.1:0"}})
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(
        module,
        "warm_up",
        lambda *_, **__: [notify_compile_started("a"), notify_compile_started("b")],
    )
    if call == "train":
        job.train(clicks(100))
    else:
        with job.serve([]):
            pass
    assert capsys.readouterr().err.count("compiling kernels") == 1
