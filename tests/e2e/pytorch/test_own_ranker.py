"""A module's own loss, raw logits and context encoder, and tables with their own embedding sizes."""

import importlib.util
import multiprocessing
import runpy
import shutil
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.e2e.exported import check_export
from tests.e2e.exported import export as export_command
from tests.e2e.shop import (
    BEFORE,
    BRAND,
    ITEM,
    LOOK,
    USER,
    open_job_store,
    query,
    records,
    shop_job,
    train,
)
from tests.model.gradients import check_gradients
from tests.model.references import example_batch, random_inputs
from trilith import Model
from trilith.base.clock import SystemClock
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.model.errors import ModelOptionsError
from trilith.model.features.lookup import LookupBuilder
from trilith.model.models.pytorch import export, runtimes
from trilith.model.models.pytorch.runtimes import Runtime
from trilith.tools.backtest.run import backtest_plan

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs the torch extra"),
]
TAGS = {"name": "tags", "kind": "multi_valued", "separator": "|", "table": "small"}
SIZES = {"small": {"dim": 3}, "large": {"dim": 20}}
SIZED = [USER, {**ITEM, "table": "large"}, TAGS, BRAND, LOOK]
ATTENTION = {**BEFORE, "pooling": "attention"}
DOMAIN = {"name": "domain", "column": "user", "kind": "numeric", "scale": 1}
DCN = {"kind": "dcn", "dim": 4, "hidden": [8]}


def module(name, variant=None, **keys):
    path = f"tests.model.ranker_modules:{name}"
    return {"kind": "torch", "module": path, "dim": 4, "arguments": {"variant": variant}, **keys}


def trained_predictor(folder, shown, **keys):
    folder.mkdir(exist_ok=True)
    job = shop_job(folder, shown, **{"features": [USER, ITEM], **keys})
    train(job)
    return open_job_store(job).predictor(SystemClock())


def predictions(folder, shown, **keys):
    predictor = trained_predictor(folder, shown, **keys)
    response = predictor.predict(query(predictor, {}, shown[:40]))
    return np.stack([*response.heads.values()] or [response.probabilities], axis=1)


@pytest.fixture(scope="module")
def export_process():
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        yield pool


@pytest.fixture
def shared_exporter(export_process, monkeypatch):
    """Run all ONNX exports in one process, because imports take most of an export's time.

    test_pytorch.py tests the process that Trilith itself starts for an export.
    """

    def export_in_pool(spec, key):
        return export_process.submit(export._export_module, spec, key).result(300)

    monkeypatch.setattr(runtimes, "export_in_subprocess", export_in_pool)
    monkeypatch.setattr(runtimes, "_modules", {})


def two_label_predictions(folder, model):
    # The last batch has one example, and the second label is missing without a click.
    shown = [{**r, "buy": int(r["age"] > 3), "w": 0.5 + r["user"] / 7} for r in records(201, 20)]
    labels = [{"column": "click"}, {"column": "buy", "given": "click", "weight": 3}]
    keys = {"label": None, "labels": labels, "weight": {"column": "w", "counts": False}}
    return predictions(folder, shown, model=model, **keys)


@pytest.fixture(scope="module")
def built_in_loss_predictions(tmp_path_factory):
    return two_label_predictions(tmp_path_factory.mktemp("plain"), module("Plain", raw_logits=True))


@pytest.mark.slow
@pytest.mark.parametrize("reduction", ["sum", "mean", "none"])
@pytest.mark.parametrize("name", ["LogLoss", "WeightedLogLoss", "LossOfExtras"])
def test_own_log_loss_trains_like_the_built_in_one(
    tmp_path, built_in_loss_predictions, name, reduction
):
    expected = built_in_loss_predictions
    own = two_label_predictions(tmp_path, module(name, reduction))
    assert expected.std(axis=0).min() > 0.05
    np.testing.assert_allclose(own, expected, atol=1e-4)


def test_pairwise_loss_compares_only_within_a_slate(tmp_path, caplog):
    # Item a wins wherever it meets b, but b has far more clicks in slates of its own.
    slates = [[("a", 1), ("b", 0)], [("b", 1)] * 4, [("a", 0)] * 4] * 150
    shown = [
        {"ts": 1_700_000_000 + at, "page": at, "user": 0, "item": item, "click": click}
        for at, slate in enumerate(slates)
        for item, click in slate
    ]
    pages = {"column": "page"}
    a, b = predictions(tmp_path / "pairs", shown, model=module("Pairwise"), slates=pages)[:2, 0]
    assert a > b + 0.2
    a, b = predictions(tmp_path / "points", shown, model=module("Plain"), slates=pages)[:2, 0]
    assert b > a + 0.2
    assert "Set slates.column" not in caplog.text
    predictions(tmp_path / "none", shown, model=module("Pairwise"), slates="off")
    assert "Set slates.column" in caplog.text


def test_loss_with_another_signature_is_reported_and_not_used(tmp_path, caplog):
    own, plain = (
        predictions(tmp_path / name, records(100), model=module(name))
        for name in ("OtherLoss", "Plain")
    )
    assert own.tolist() == plain.tolist()
    assert "OtherLoss trains with the label's loss" in caplog.text


def test_raw_logits_are_served_unchanged_also_after_the_key_is_removed(tmp_path):
    labels = [{"column": "click"}, {"column": "spent", "loss": "squared"}]
    keys = {"label": None, "labels": labels, "statistics": "auto"}
    for count, raw_logits in ((300, True), (600, None)):
        model = module("Constant", raw_logits=raw_logits)
        served = predictions(tmp_path, records(count), model=model, **keys)
        np.testing.assert_allclose(served, [[1 / (1 + np.exp(-2)), 2]] * 40, rtol=1e-6)


@pytest.mark.parametrize("others", [[], [{"column": "spent", "positive_if": "> 5"}]])
def test_own_loss_keeps_the_correction_for_fake_negatives(tmp_path, others):
    label = {"column": "click", "loss": "fake_negative_weighted"}
    keys = {"label": None, "labels": [label, *others]} if others else {"label": label}
    own, expected = (
        predictions(tmp_path / n, records(200), model=module(n, "sum", raw_logits=True), **keys)
        for n in ("WeightedLogLoss", "Plain")
    )
    np.testing.assert_allclose(own, expected, atol=1e-4)


@pytest.mark.parametrize(
    "first", [{"model": module("Plain", raw_logits=True)}, {"train": {"initial_bias": 1}}]
)
def test_stored_module_cannot_start_to_scale_its_output(tmp_path, first):
    keys = {"label": {"column": "spent", "loss": "squared"}}
    keys["model"] = module("Plain", raw_logits=False)
    predictions(tmp_path, records(100), **keys | first)
    with pytest.raises(JobFileError, match="restore that key"):
        predictions(tmp_path, records(100), **keys)


def test_loss_of_a_stored_model_with_a_base_rate_is_reported(tmp_path, caplog):
    before = predictions(tmp_path, records(100), model=module("LogLoss", "sum", raw_logits=False))
    assert "now trains the stored model" not in caplog.text
    after = predictions(tmp_path, records(100), model=module("LogLoss", "sum"))
    assert "now trains the stored model" in caplog.text
    assert after.tolist() == before.tolist()


@pytest.mark.parametrize(
    ("name", "warning"),
    [("UnusedExtras", "second result, which is ignored"), ("PrivateEncoder", "once per candidate")],
)
def test_unused_part_of_a_module_is_reported(tmp_path, caplog, name, warning):
    predictions(tmp_path, records(50), model=module(name))
    assert warning in caplog.text


@pytest.mark.parametrize(("variant", "warns"), [("last", True), ("in eval", True), ("gate", False)])
def test_module_that_returns_probabilities_is_reported(tmp_path, caplog, variant, warns):
    predictions(tmp_path, records(50), model=module("Sigmoid", variant))
    assert ("ends with a sigmoid" in caplog.text) == warns


@pytest.mark.parametrize("generator", ["torch", "python", "numpy"])
def test_module_that_uses_an_unseeded_generator_is_reported(tmp_path, caplog, generator):
    predictions(tmp_path, records(50), model=module("NoisyLoss", generator))
    assert ("numpy.random" in caplog.text) == (generator != "torch")


def test_backtest_rejects_only_a_loss_that_needs_slates(tmp_path):
    backtest_plan(shop_job(tmp_path, records(50), model=module("LogLoss", "sum")))
    with pytest.raises(JobFileError, match="without `slates`"):
        backtest_plan(shop_job(tmp_path, records(50), model=module("Pairwise")))


def test_number_with_a_fixed_scale_can_be_an_index(tmp_path):
    model = module("ByDomain", raw_logits=True)
    served = predictions(tmp_path, records(40), model=model, features=[ITEM, DOMAIN])[:, 0]
    domains = np.array([record["user"] for record in records(40)])
    np.testing.assert_allclose(served, 1 / (1 + np.exp(-domains / 10)), atol=1e-6)


def test_branch_that_cannot_share_the_context_is_still_served(caplog):
    model = Model(label="click", model=module("RareBranch"), features=[USER, ITEM, DOMAIN])
    shown = [{"user": user, "item": f"i{at}"} for at, user in enumerate([7, 7, 7, 1])]
    separate = model.fit(records(100, 5)).predict(shown)
    np.testing.assert_allclose(model.predict(shown[:3]), separate[:3], atol=1e-6)
    assert "cannot share the context" in caplog.text


def encoder_predictor(folder, variant):
    features = [USER, ITEM, BEFORE, {"name": "age", "kind": "numeric"}]
    return trained_predictor(
        folder, records(300), model=module("Encoder", variant), features=features
    )


def candidates(**last):
    """Return nine candidates with the same context, apart from these changes to the last."""
    shown = [{"user": 1, "age": 3, "item": f"i{item}"} for item in range(9)]
    return [*shown[:-1], shown[-1] | last]


@pytest.mark.parametrize("variant", ["broadcast", "expand", "copy"])
def test_context_is_encoded_once_only_if_all_candidates_share_it(tmp_path, variant):
    predictor = encoder_predictor(tmp_path, variant)
    model, lookups = predictor.make_model(), LookupBuilder(predictor.spec.tables)
    assert model.core._shared_spec.sharing.name.lower() == variant

    def run(shown):
        batch = predictor.build_batch(query(predictor, {}, shown))
        return model.forward(predictor.inputs(batch, lookups)[0]), model.core._module.sizes[-1]

    shared, encoded = run(candidates())
    assert encoded == 1
    for change in ({"user": 2}, {"age": 8}):
        separate, encoded = run(candidates(**change))
        assert encoded == 9
        np.testing.assert_allclose(separate[:-1], shared[:-1], atol=1e-5)
        assert separate[-1] != pytest.approx(shared[-1], abs=1e-3)
        assert separate[-1] == pytest.approx(run(candidates(**change)[-1:])[0][0], abs=1e-5)


def test_long_histories_are_scored_in_chunks(tmp_path, monkeypatch):
    predictor = encoder_predictor(tmp_path, "expand")
    batch = predictor.build_batch(query(predictor, {}, records(12)))
    inputs, _ = predictor.inputs(batch, LookupBuilder(predictor.spec.tables))
    model = predictor.make_model()
    whole = model.forward(inputs)
    model.core._unshared.chunk_size = 5
    np.testing.assert_allclose(model.forward(inputs), whole, atol=1e-5)
    assert model.core._module.sizes[-4:] == [12, 5, 5, 2]


@pytest.mark.slow
@pytest.mark.usefixtures("shared_exporter")
def test_onnx_runtime_gets_a_shared_history_once(tmp_path, monkeypatch):
    predictor = encoder_predictor(tmp_path, "expand")
    queries = [query(predictor, {}, shown) for shown in (candidates(), candidates(user=2))]
    by_torch = [predictor.predict(own).probabilities for own in queries]
    predictor.warm_up_model()
    runtimes.load_runtimes()
    for compared in queries * 16:
        predictor.predict(compared)
    sizes, call = [], Runtime.__call__
    monkeypatch.setattr(
        Runtime, "__call__", lambda self, arrays: sizes.append(len(arrays[3])) or call(self, arrays)
    )
    by_onnx = [predictor.predict(own).probabilities for own in queries]
    np.testing.assert_allclose(by_onnx, by_torch, atol=1e-5)
    assert sizes == [1, 9]


@pytest.mark.usefixtures("shared_exporter")
def test_onnx_runtime_rejects_the_same_indexes_as_pytorch(tmp_path):
    numbers = [{**DOMAIN, "name": f"index{at}"} for at in range(5)]
    job = shop_job(tmp_path, records(1), model=module("Lookups"), features=[ITEM, *numbers])
    spec = resolve_plan(load_job(job)).make_model().core._spec
    runtime = Runtime(spec, runtimes.onnx_graph(spec))

    def predict(indexes):
        inputs = spec.synthetic_inputs(1)
        inputs[1][:] = 0
        inputs[2][0, :5] = indexes
        return runtime(inputs).item()

    assert predict([0, 1, 2, 1, -1]) == 1 + 10 + 100 + 10 + 100
    for at in range(4):
        for index in (-1, 3):
            with pytest.raises(ModelOptionsError, match="Lookups failed"):
                predict(index * np.eye(5)[at])


@pytest.mark.parametrize("name", ["RootOfCount", "LogOfPrice"])
def test_startup_checks_use_possible_numbers(tmp_path, name):
    job = shop_job(tmp_path, records(1), model=module(name), features=[USER, ITEM, BEFORE, DOMAIN])
    # With NaN for every input, the checks would miss the division by an empty history's length.
    assert resolve_plan(load_job(job)).make_model().core._spec.never_empty == (BEFORE["name"],)


SIZED_MODELS = pytest.mark.parametrize(
    ("model", "history"), [(DCN, ATTENTION), (module("Plain"), BEFORE)], ids=["dcn", "torch"]
)


@SIZED_MODELS
def test_gradients_with_several_sizes_match_central_differences(tmp_path, model, history):
    job = shop_job(tmp_path, model=model, features=[*SIZED, history], tables=SIZES)
    plan, rng = resolve_plan(load_job(job)), np.random.default_rng(1)
    pipeline = plan.make_model()
    core, layout = pipeline.core, pipeline.core_layout
    dims = {table.name: table.width - core.leading_zeros for table in plan.shards[0].tables}
    assert dims.items() >= {"default": 4, "small": 3, "large": 20}.items()
    batch = replace(example_batch(rng, layout, 9), labels=np.zeros(9, np.float32))
    check_gradients(core.forward, core.backward, random_inputs(rng, core, layout, batch), rng)


@SIZED_MODELS
@pytest.mark.usefixtures("shared_exporter")
def test_export_with_several_sizes_matches_the_server(tmp_path, model, history):
    keys = {"tables": SIZES, "train": {"batch_size": 50, "floor": False, "shards": 2}}
    check_export(shop_job(tmp_path, records(600), model=model, features=[*SIZED, history], **keys))


def test_retrieval_with_several_sizes_finds_the_best_items():
    keys = {"features": SIZED, "tables": SIZES, "serve": {"recommend": {"item": "item"}}}
    model = Model(label="click", time="ts", model=DCN, **keys).fit(records(600, 20))
    scores = model.predict([{"user": 1, "tags": "a", "item": f"i{item}"} for item in range(20)])
    best = [f"i{item}" for item in np.argsort(-scores)[:3]]
    assert [*model.recommend({"user": 1, "tags": "a"}, k=3).items] == best


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"model": module("Pairwise", "unguarded")}, "not finite for a batch without positives"),
        (
            {"model": module("LogLoss", "most")},
            r"failed in loss\(\) at .*ranker_modules.py:\d+.*rename",
        ),
        ({"model": module("Encoder", "unnamed")}, "has no x.ids, .* by name from x.embeddings"),
        (
            {"model": module("Plain", raw_logits=True), "calibration": {}},
            "change the module's logits",
        ),
        ({"model": {"kind": "deepfm"}, "features": SIZED, "tables": SIZES}, "use dcn or torch"),
        (
            {
                "model": {"kind": "torch", "module": "tests.model.modules:Everything"},
                "features": SIZED,
                "tables": SIZES,
            },
            "use x.embeddings or x.flat instead of x.ids",
        ),
    ],
)
def test_unusable_job_is_rejected_before_startup(tmp_path, keys, message):
    with pytest.raises(JobFileError, match=message):
        resolve_plan(load_job(shop_job(tmp_path, records(1), **keys)))


@pytest.fixture(scope="module")
def examples(tmp_path_factory):
    """Return a copy of the examples, with the log that views.py writes."""
    folder = tmp_path_factory.mktemp("copy") / "examples"
    shutil.copytree(Path(__file__).parents[3] / "examples", folder)
    runpy.run_path(str(folder / "views.py"), run_name="__main__")
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("name", ["din", "two-tasks"])
def test_example_learns_from_its_sequences(examples, name):
    assert train(examples / f"{name}.yaml")[1].auc > 0.65  # it is 0.5 without the sequences


@pytest.mark.usefixtures("shared_exporter")
def test_pytrees_and_logarithms_of_tiny_probabilities_are_exported(tmp_path):
    job = shop_job(
        tmp_path, records(1), model={"kind": "torch", "module": "tests.model.modules:Saturates"}
    )
    assert runtimes.onnx_graph(resolve_plan(load_job(job)).make_model().core._spec)


@pytest.mark.usefixtures("shared_exporter")
def test_a_graph_that_differs_with_trained_weights_is_neither_served_nor_exported(
    tmp_path, monkeypatch, caplog
):
    model = {"kind": "torch", "module": "tests.model.modules:TiesWhenTrained", "raw_logits": True}
    features = [USER, ITEM, BEFORE | {"last": 30}]
    job = shop_job(tmp_path, records(300), model=model, features=features)
    train(job)
    predictor = open_job_store(job).predictor(SystemClock())
    requested = query(predictor, {}, records(9))
    by_torch = predictor.predict(requested).probabilities

    graph = runtimes.onnx_graph(predictor.make_model().core._spec)
    monkeypatch.setattr(runtimes, "export_in_subprocess", lambda *_: graph)
    predictor.warm_up_model()
    runtimes.load_runtimes()
    for _ in range(20):
        np.testing.assert_array_equal(predictor.predict(requested).probabilities, by_torch)
    assert caplog.text.count("different logits after export to ONNX, for real inputs") == 1

    result = export_command(job, "--format", "onnx", "--job", job)
    assert result.exit_code != 0
    assert "for real inputs" in " ".join(result.output.split())
