"""A job trains, saves, serves and operates a PyTorch module like any other model.

In `make faults`, the tests of kills, comparisons and the closed loop also cover modules.
"""

from __future__ import annotations

import importlib.util
import shutil
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from tests.cluster.fleet.local.operated import wait_for_replicas, wait_until_paused
from tests.conditions import until
from tests.e2e.exported import check_export
from tests.e2e.jobs import TORCH
from tests.e2e.served_models import background_requests, is_ready, plan_of, source_of, train_model
from tests.e2e.serving import serving
from tests.e2e.shop import ITEM, PRICE, USER, open_job_store, query, records, shop_job, train
from tests.model.gradients import check_gradients
from tests.model.references import example_batch, random_inputs
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.model.models.pytorch import runtimes
from trilith.model.models.pytorch.runtimes import Runtime
from trilith.ps.dense.store import DenseStore
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.skipif(
    not importlib.util.find_spec("torch"), reason="the extra torch is not installed"
)
RANKERS = Path(__file__).parents[3] / "examples" / "rankers.py"
DOES = {"kind": "torch", "module": "tests.model.modules:Does"}
SERVE = {"listen": "127.0.0.1:0", "sync_interval": "50ms"}
ASKED = {"user_id": 1}, [{"item_id": item} for item in range(9)]


def test_gradients_match_central_differences(tmp_path) -> None:
    plan = resolve_plan(load_job(shop_job(tmp_path, model=TORCH)))
    model, layout, rng = (
        plan.make_model().core,
        plan.examples.features.layout,
        np.random.default_rng(1),
    )
    batch = replace(example_batch(rng, layout, 9), labels=np.zeros(9, np.float32))
    inputs = random_inputs(rng, model, layout, batch)
    inputs = replace(inputs, dense=DenseStore(plan.shards[0].dense, 0).copy_weights())
    assert inputs.dense["module.layers.4.weight"].tolist() == [1] * 8, (
        "it begins as the module says"
    )
    check_gradients(
        model.forward,
        model.backward,
        inputs,
        rng,
        ("buffer.", "module.frozen", "module.unused", "quantiles", "base_rate", "floor"),
    )


@pytest.mark.system
def test_custom_module_trains_like_the_equivalent_built_in_model(tmp_path) -> None:
    shutil.copy(RANKERS, tmp_path)
    alike = {
        "features": [USER, {**ITEM, "ttl": "1000s"}, PRICE],
        "store": None,
        "train": {"batch_size": 50, "grain": "batch"},
        "tables": {"default": {"optimizer": {"kind": "adagrad", "learning_rate": 0.3}}},
        "dense": {"optimizer": {"kind": "adagrad"}},
    }
    module = {"kind": "torch", "module": "rankers:DeepFm", "arguments": {"hidden": [8]}}
    own, other = (
        train(shop_job(tmp_path, records(3_000, 20), model=model, **alike))[1].log_loss
        for model in ({"kind": "deepfm", "hidden": [8]}, module)
    )
    assert other == pytest.approx(own, abs=0.002)
    assert other < 0.6


@pytest.mark.system
def test_run_resumed_with_other_shards_matches_an_uninterrupted_run(tmp_path) -> None:
    def dense_after(store, *runs):
        for count, shards in runs:
            job = shop_job(
                tmp_path,
                records(count),
                model=TORCH,
                store={"url": store},
                train={"batch_size": 50, "shards": shards},
            )
            train(job)
        return {
            name: weights.tolist()
            for name, weights in open_job_store(job)
            .read_replica(SystemClock())
            .read({})
            .dense.items()
        }

    whole = dense_after("whole", (601, 1))
    assert whole == dense_after("parts", (300, 2), (601, 3))
    assert whole["buffer.layers.1.num_batches_tracked"] == [1, 13], "the batch of one too"


@pytest.mark.slow
def test_onnx_runtime_matches_pytorch_in_a_server_and_after_export(tmp_path, monkeypatch) -> None:
    labels = [{"column": "click"}, {"column": "spent", "loss": "poisson"}]
    # The floor would flatten this weak model's predictions, and hide differences.
    keys = {"label": None, "labels": labels, "train": {"batch_size": 50, "floor": False}}
    job = shop_job(tmp_path, model={**TORCH, "served_by": "onnx"}, **keys)
    check_export(job)
    predictor = open_job_store(job).predictor(SystemClock())
    requested = query(predictor, {}, records(30))
    by_torch = predictor.predict(requested).probabilities
    # Reuse the graph of check_export().
    graph = runtimes.onnx_graph(predictor.make_model().core._spec)
    monkeypatch.setattr(runtimes, "export_in_subprocess", lambda *_: graph)
    monkeypatch.setattr(runtimes, "_modules", {})
    predictor.warm_up_model()
    runtimes.load_runtimes()
    for _ in range(16):  # these requests compare the runtimes
        predictor.predict(requested)
    calls, call = [], Runtime.__call__
    monkeypatch.setattr(Runtime, "__call__", lambda *given: calls.append(1) or call(*given))
    np.testing.assert_allclose(predictor.predict(requested).probabilities, by_torch, atol=1e-5)
    assert calls == [1]


@pytest.mark.system
def test_server_answers_during_the_export_and_a_restart_reuses_it(tmp_path, monkeypatch) -> None:
    source = source_of(tmp_path, "own", model={**TORCH, "served_by": "onnx"})
    may_finish = threading.Event()
    export = Mock(side_effect=lambda *_: may_finish.wait(60) and b"graph")
    runtime = Mock(side_effect=lambda arrays: np.zeros((len(arrays[0]), 1), np.float32))
    monkeypatch.setattr(runtimes, "export_in_subprocess", export)
    monkeypatch.setattr(runtimes, "Runtime", lambda _, graph: {b"graph": runtime}[graph])
    for batches in (30, 10**9):
        monkeypatch.setattr(runtimes, "_EXPORT_AT_BATCHES", (batches,))
        monkeypatch.setattr(runtimes, "_modules", {})
        runtime.reset_mock()
        with (
            serving(plan_of(source, tmp_path)) as run,
            background_requests(run.addresses) as answers,
        ):
            until(lambda: export.called, "the export starts")
            wanted = answers["own"] + 5
            until(lambda wanted=wanted: answers["own"] > wanted, "requests are answered")
            may_finish.set()
            until(lambda: runtime.called, "the graph is tried")
    assert export.call_count == 1


@pytest.mark.more
def test_unexportable_module_is_served_by_pytorch_and_this_is_logged(
    tmp_path, caplog, monkeypatch
) -> None:
    monkeypatch.setattr(runtimes, "_modules", {})
    job = shop_job(tmp_path, model={**DOES, "arguments": {"what": "branch"}})
    train(job)
    predictor = open_job_store(job).predictor(SystemClock())
    predictor.warm_up_model()
    assert 0 < predictor.predict(query(predictor, {}, records(1))).probabilities[0] < 1
    runtimes.load_runtimes()
    assert "Does cannot be exported to ONNX: " in caplog.text
    assert " at tests/model/modules.py:" in caplog.text
    assert "Use masks" in caplog.text


@pytest.mark.system
def test_rollback_restores_the_earlier_predictions(tmp_path) -> None:
    source = source_of(
        tmp_path, "own", model=TORCH, source={"format": "synthetic", "records": 10**8}
    )
    with (
        serving(plan_of(source, tmp_path)) as run,
        PredictClient(run.addresses, timeout_s=60.0) as client,
    ):

        def respond():
            return client.predict(*ASKED).probabilities.tolist()

        until(lambda: run.progress().examples, "something is learned")
        run.target.pause("training")
        wait_until_paused(run)
        snapshot = run.target.create_snapshot("then")
        wait_for_replicas(run)
        then = respond()
        run.target.resume("training")
        until(lambda: respond() != then, "it has learned more")
        run.target.pause("training")
        run.target.rollback(snapshot.epoch, {}, dry_run=False)
        until(lambda: respond() == then, "it answers as it did")


@pytest.mark.system
def test_allowlisted_module_is_promoted_without_a_failed_request(tmp_path) -> None:
    candidate = train_model(tmp_path, "next", model=TORCH)
    own = plan_of(
        source_of(tmp_path, "own", serve={**SERVE, "modules": [TORCH["module"]]}), tmp_path
    )
    with serving(own) as run, background_requests(run.addresses) as answers:
        run.target.add_model(candidate, 0.0, new_columns=False)
        until(lambda: is_ready(run.target, "next"), "it is ready")
        run.target.promote("next", max_behind_s=1e12)
        until(lambda: answers["next"], "it answers")


def test_challenger_cannot_load_new_code_into_running_servers(tmp_path) -> None:
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    (theirs / "brought.py").write_text(f"open({str(theirs / 'ran')!r}, 'w').close()")
    shutil.copy(RANKERS, tmp_path / "brought.py")
    candidate = source_of(theirs, "next", model={"kind": "torch", "module": "brought:DeepFm"})
    for named, says in (
        ([], r"name it in serve\.modules"),
        (["brought:DeepFm"], "differs from .* as the servers have loaded it"),
    ):
        own = plan_of(source_of(tmp_path, "own", serve={**SERVE, "modules": named}), tmp_path)
        with pytest.raises(SpecError, match=says):
            own.follow_model(candidate)
    assert not (theirs / "ran").exists()


@pytest.mark.parametrize(
    ("model", "says"),
    [
        ({"module": "nowhere:Ranker"}, "nowhere:Ranker cannot be imported: No module named"),
        ({"module": "builtins:list"}, "returned a list; it must create a torch.nn.Module"),
        ({}, "cannot be created: TypeError: .* 'what'"),
        (
            {"arguments": {"what": "vectors"}},
            r"returned \[3, 16\] for 3 examples; return logits of shape \[3\]",
        ),
        ({"arguments": {"what": "nothing"}}, "returned NoneType"),
        (
            {"arguments": {"what": "else"}},
            r"failed at tests/model/modules.py:\d+: KeyError: 'else'",
        ),
    ],
)
def test_module_errors_are_reported_before_startup(tmp_path, model, says) -> None:
    with pytest.raises(JobFileError, match=says):
        resolve_plan(load_job(shop_job(tmp_path, records(1), model=DOES | model)))
