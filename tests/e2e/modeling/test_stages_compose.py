"""Any combination of stages gives the same predictions in training and on every inference path."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest

import trilith
from tests.cluster.recipes import rows, run
from tests.e2e.exported import check_export
from tests.e2e.processes import ROOT
from tests.e2e.shop import FIRST_S, ITEM, USER, open_job_store, query, records, shop_job, train
from tests.e2e.tiers import newest_base_number
from tests.more import extra_cases
from trilith.base.clock import ManualClock, SystemClock
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_plan
from trilith.model.model import DenseShape
from trilith.model.pipeline import STAGES
from trilith.model.stages.stage import InputStage, OutputStage
from trilith.model.stages.tiers import BASE, base_model_number
from trilith.ps.optimizers import RunningMean
from trilith.ps.store.description import describe_model
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.requests import row_wise_request

pytestmark = pytest.mark.system

BATCH = 300
# Every third record lacks the label `odd`, and so does the whole first batch.
LONGER = [
    record | {"odd": record["user"] % 2 if at % 3 and at >= BATCH else None}
    for at, record in enumerate(records(5 * BATCH))
]
RECORDS = LONGER[:-BATCH]
FM, DEEP = {"kind": "fm", "dim": 2}, {"kind": "deepfm", "dim": 2, "hidden": [4]}
CORRECTED = {"statistics": "auto", "calibration": {"by": "user", "values": [1, 2]}}
LABELS = [{"column": "click"}, {"column": "spent", "loss": "poisson"}, {"column": "odd"}]


def job_in(folder, shown=RECORDS, shards=1, floor=None, **keys):
    folder.mkdir(exist_ok=True)
    features = [USER, ITEM, {"name": "age", "kind": "numeric"}]
    settings = {"batch_size": BATCH, "shards": shards, "floor": floor}
    return shop_job(folder, shown, features=features, train=settings, **keys)


def variables(job):
    return open_job_store(job).read_replica(SystemClock()).read({}).dense


def check_every_path(folder, **keys):
    """Train a job in two runs, compare all paths with Predict, and return the job file."""
    job = job_in(folder, RECORDS[:-BATCH], **keys)
    train(job)
    predictor, seen = open_job_store(job).predictor(SystemClock()), []
    check_inference(job, predictor)
    resumed, _ = train(job_in(folder, **keys), on_batch=lambda _, *found: seen.append(found))
    assert resumed == train(job_in(folder / "whole", **keys))[0]
    [(batch, trained)] = seen
    served = predictor.make_model().loss.predictions(predictor.logits(replace(batch, labels=None)))
    # Per-example training changes the weights after the first example.
    np.testing.assert_allclose(trained[0], served[0], atol=1e-5)
    return job


def check_inference(job, predictor):
    context, items = {"user": 1, "age": 3}, [{"item": "i7"}, {"item": "new"}]
    expected = predictor.predict(query(predictor, context, items))
    reader = FastPathReader(predictor.spec, 10, 1_000)
    request = reader.decode(row_wise_request(context, items).SerializeToString())
    fast = predictor.predict_from_features(reader.extract_features(request, FIRST_S * 1_000_000))
    file, out = job.with_name("new.jsonl"), job.with_name("scored.csv")
    file.write_text("".join(json.dumps(context | item) + "\n" for item in items))
    result = run("score", job, file, "--out", out)
    assert result.exit_code == 0, result.output
    for label, values in (expected.heads or {"": expected.probabilities}).items():
        assert fast.heads.get(label, fast.probabilities) == pytest.approx(values, abs=1e-5)
        explained = predictor.explain(query(predictor, context, items[:1]), label)
        assert explained.probability == pytest.approx(values[0], abs=1e-5)
        [column] = (name for name in rows(out)[0] if (label or "probability") in name)
        scored = [float(row[column]) for row in rows(out)]
        assert scored == pytest.approx(values, abs=1e-5)


class Tripled(InputStage):
    name = "tripled"

    @classmethod
    def is_used(cls, _spec):
        return True

    def apply(self, numbers, _dense, _updates):
        return numbers * 3

    def to_onnx(self, numbers, _dense):
        return numbers * 3.0


class PlusMeanLabel(OutputStage):
    name = "mean_label"

    @classmethod
    def is_used(cls, _spec):
        return True

    def dense_shapes(self):
        return {self.variable: DenseShape((2,), optimizer=RunningMean(group=2, horizon=1e6))}

    def apply(self, logits, given):
        return logits + given.dense[self.variable][1]

    def update(self, _logits, batch, _dense):
        return {self.variable: np.array([batch.size, batch.labels.mean()], np.float32)}

    def to_onnx(self, logits, given):
        return logits + given.dense[self.variable][1]


@pytest.fixture
def registry():
    before = [*STAGES]
    yield STAGES
    STAGES[:] = before


@pytest.mark.slow
@pytest.mark.parametrize(("model", "shards"), [(FM, 1), (DEEP, 1), (FM, 2)])
def test_registered_model_stages_run_on_every_prediction_path(tmp_path, registry, model, shards):
    registry += [Tripled, PlusMeanLabel]
    job = check_every_path(tmp_path, model=model, shards=shards)
    check_export(job)
    mean = np.mean([record["click"] for record in RECORDS])
    assert variables(job)["mean_label"] == pytest.approx([len(RECORDS), mean], rel=1e-3)


@pytest.mark.parametrize("stage", [Tripled, PlusMeanLabel])
def test_registered_model_stage_applies_to_learn_one_and_predict_one(registry, stage):
    def prediction():
        features = [USER, {"name": "age", "kind": "numeric"}]
        model = trilith.Model("logistic", label="click", features=features)
        for record in RECORDS[:30]:
            model.learn_one(record)
        found = model.predict_one(RECORDS[0])
        assert found == pytest.approx(model.predict(RECORDS[:1])[0], abs=1e-5)
        return found

    without = prediction()
    registry.append(stage)
    assert abs(prediction() - without) > 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("shards", [2, *extra_cases([1])])
def test_each_logistic_label_is_stacked_and_calibrated(tmp_path, shards):
    keys = {"model": DEEP, "label": None, "labels": LABELS, "floor": False, **CORRECTED}
    job = check_every_path(tmp_path, shards=shards, **keys)
    check_export(job)
    dense = variables(job)
    for stage in ("stacking", "platt_scaling"):
        trained = {name for name in dense if name.startswith(stage) and dense[name].any()}
        assert trained == {f"{stage}:click", f"{stage}:odd"}
    predictor = open_job_store(job).predictor(SystemClock())
    assert "user age" in predictor.spec.layout.numbers
    even, odd = predictor.predict(query(predictor, {}, [{"user": 4}, {"user": 5}])).heads["odd"]
    assert odd > even + 0.3
    plain = job_in(tmp_path, LONGER, shards, **keys | {"statistics": None})
    train(plain, resume_from=ResumeSpec(accepts_change=True))
    assert "stacking:odd" not in variables(job)


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_stacking_and_calibration_work_on_a_base_model_that_also_uses_them(tmp_path, shards):
    url = str(tmp_path / "base" / "store")

    def publish_base(size):
        train(file := job_in(tmp_path / "base", RECORDS[:size], model=DEEP, **CORRECTED))
        OfflineStore.open(url).create_snapshot(f"after-{size}")
        return {"job": str(file)}

    keys = {"model": FM, "shards": shards, "base": publish_base(BATCH), **CORRECTED}
    job = check_every_path(tmp_path, **keys)
    assert all(variables(job)[name].any() for name in ("stacking", "platt_scaling"))
    publish_base(2 * BATCH)
    plan = resolve_plan(load_job(job_in(tmp_path, LONGER, **keys)))
    plan.make_model().spec.options[BASE].refresh()
    with LocalRun(plan, clock=ManualClock(), serve=False) as resumed:
        resumed.run()
    assert base_model_number(variables(job)[BASE]) == newest_base_number(url)
    check_inference(job, open_job_store(job).predictor(SystemClock()))


def test_torch_module_resumed_from_a_store_without_stacking_keeps_its_inputs(tmp_path):
    shutil.copy(ROOT / "examples" / "rankers.py", tmp_path)
    shutil.copytree(tmp_path, tmp_path / "whole")
    keys = {"model": {"kind": "torch", "module": "rankers:DeepFm", "dim": 2}, "statistics": "auto"}
    plan = resolve_plan(load_job(check_every_path(tmp_path, **keys)))
    released = replace(describe_model(plan.shards), recipe=None, dense={})
    new, old = plan.make_model(), plan.with_stored_model(TrainedModel(released)).make_model()
    assert (len(new.corrections), len(old.corrections)) == (1, 0)
    assert new.core_layout.numbers == old.core_layout.numbers != new.spec.layout.numbers
