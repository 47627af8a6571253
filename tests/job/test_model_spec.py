"""A model's spec is a value, which needs neither the job's data nor its deployment."""

import pickle
from dataclasses import FrozenInstanceError

import pytest

from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.engine.engine import Engine
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.job.spec_builder import build_spec
from trilith.ps.store.description import describe_model

SOURCE = {"format": "synthetic", "records": 500}
LABELS = {
    "model": {"kind": "deepfm"},
    "label": None,
    "labels": [{"column": "click"}, {"name": "skip", "column": "click", "positive_if": "< 1"}],
}


@pytest.mark.parametrize(
    "keys",
    [{}, {"model": {"kind": "deepfm"}, "statistics": "auto"}, {"calibration": {}}, LABELS],
    ids=["plain", "statistics", "calibration", "labels"],
)
def test_an_unpickled_spec_is_equal_and_builds_the_same_tables(keys):
    spec = ModelSpec.of(resolve_plan(parse_job(job_text(source=SOURCE, **keys))))
    copy = pickle.loads(pickle.dumps(spec))  # noqa: S301
    assert copy == spec
    assert copy.shard_specs(3) == spec.shard_specs(3)
    stored = TrainedModel(describe_model(spec.shards), is_loaded=True)
    assert copy.with_stored_model(stored) == spec.with_stored_model(stored)
    with pytest.raises(FrozenInstanceError):
        copy.name = "other"


@pytest.mark.system
def test_an_unpickled_spec_trains_the_same_model():
    plan = resolve_plan(parse_job(job_text(source=SOURCE)))
    copy = pickle.loads(pickle.dumps(ModelSpec.of(plan)))  # noqa: S301
    engines = [Engine(spec, ManualClock()) for spec in (plan, copy)]
    untrained = engines[0].digest()
    for engine in engines:
        engine.train(plan.source, lambda: None, passes=1)
    assert engines[0].digest() == engines[1].digest() != untrained


def test_a_spec_needs_no_data_or_token_and_holds_no_environment():
    source, serve = {"format": "csv", "path": "absent.csv"}, {"tokens": [{"env": "TOKEN"}]}
    text = job_text(source=source, label={"column": "click"}, serve=serve)
    job = parse_job(text, environment={"TOKEN": "correct-horse"})
    spec = ModelSpec.of(resolve_job_config(job))
    assert b"correct-horse" not in pickle.dumps(spec)
    assert build_spec(parse_job(text, environment={})) == spec
    with pytest.raises(JobFileError, match="environment variable that is not set"):
        resolve_job_config(parse_job(text, environment={}))
