"""New models learn from lists of any length, and stored models keep their pooling."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.jobs import job_text
from trilith import Model
from trilith.job import parse_job
from trilith.job.model_spec import TrainedModel
from trilith.job.spec_builder import build_spec
from trilith.ps.store.description import describe_model


def spec_of(name="tags", **pooling):
    features = [
        {"name": "user", "kind": "categorical", "column": "user_id"},
        {"name": "item", "kind": "categorical", "column": "item_id"},
        {"name": name, "kind": "multi_valued", "column": "item_tags", "slot": 3, **pooling},
        {"name": "crossed", "kind": "cross", "of": ["user", name], **pooling},
        {"name": "before", "kind": "history", "of": "item", "by": "user", **pooling},
    ]
    return build_spec(parse_job(job_text(features=features)))


def poolings_of(spec):
    return {field.pooling for field in spec.examples.features.layout.fields} - {None}


def test_a_new_model_divides_sums_by_the_square_root_of_the_length():
    assert poolings_of(spec_of()) == {"sqrtn"}


@pytest.mark.parametrize("name", ["tags", "renamed"])
@pytest.mark.parametrize("pooling", ["sum", "mean", "sqrtn"])
def test_a_stored_feature_keeps_its_pooling(pooling, name):
    stored = TrainedModel(describe_model(spec_of(pooling=pooling).shards))
    assert poolings_of(spec_of(name).with_stored_model(stored)) == {pooling}


def test_a_checkpoint_that_does_not_describe_its_features_sums():
    stored = TrainedModel(replace(describe_model(spec_of().shards), features=None))
    assert poolings_of(spec_of().with_stored_model(stored)) == {"sum"}


@pytest.mark.system
@pytest.mark.parametrize("kind", ["logistic", "fm", "deepfm"])
def test_the_default_learns_from_words_beside_a_long_list_of_noise(kind):
    rng, size = np.random.default_rng(1), 4_000
    words = rng.integers(0, 300, (size, 30))
    logits = rng.normal(0, 0.4, 300)[words].sum(axis=1)
    clicks = rng.random(size) < 1 / (1 + np.exp(logits.mean() - logits))
    noise = rng.integers(0, 5_000, (size, 500))
    table = pa.table({"words": [*words], "noise": [*noise], "click": clicks})
    features = dict.fromkeys(["words", "noise"], "multi_valued")
    metrics = Model(kind, label="click", features=features).fit(table).metrics
    assert metrics["normalized_entropy"] < 0.88


@pytest.mark.system
def test_statistics_leave_out_the_cross_of_a_list():
    features = [
        {"name": "user", "kind": "categorical"},
        {"name": "tags", "kind": "multi_valued"},
        {"name": "crossed", "kind": "cross", "of": ["user", "tags"]},
    ]
    table = pa.table(
        {"user": range(60), "tags": [[1, 2], [], [3, 4, 5]] * 20, "click": [0, 1] * 30}
    )
    model = Model(
        "fm", label="click", time={"records_per_s": 1}, features=features, statistics="auto"
    ).fit(table)
    assert model.metrics["examples"] == 60
