"""The embeddings of a new module use split_adagrad, and every other model keeps its optimizer."""

import json
from dataclasses import replace

import pytest

from tests.job.test_batch_growth import USER, plan_of
from trilith.job.model_spec import TrainedModel
from trilith.ps.optimizers import AdaGrad, SplitAdaGrad
from trilith.ps.store.changes.transfer import transfer_differences
from trilith.ps.store.description import describe_model
from trilith.ps.table.memory import row_bytes

pytest.importorskip("torch", reason="needs the torch extra")

MODULE = {"kind": "torch", "module": "tests.model.ranker_modules:Plain", "dim": 64}
ITEM = {"name": "item", "kind": "categorical", "column": "item_id"}
CLICK = {"column": "click"}
TWO_LABELS = {"label": None, "labels": [CLICK | {"name": "a"}, CLICK | {"name": "b"}]}
SECOND_TABLE = {"features": [USER, ITEM | {"table": "items"}], "tables": {"items": {}}}
USES = [{}, {"reset": ("default",)}, {"is_loaded": True}, {"is_other": True}]

# A model with one label has the first rate, and one with two labels and two features has the second.
RATES = [({}, 0.05), (TWO_LABELS, 0.2)]
DECAY = 1e-4


def job(**changes):
    return plan_of(**{"model": MODULE, "features": [USER, ITEM]} | changes)


def with_optimizer(kind):
    return {"tables": {"default": {"optimizer": {"kind": kind}}}}


def optimizers_of(plan):
    return [table.optimizer for table in plan.shards[0].tables if not table.is_state_table]


def test_an_embedding_of_dimension_64_takes_at_most_300_bytes():
    [table] = job().shards[0].tables
    assert row_bytes(table) <= 300


@pytest.mark.parametrize(("labels", "rate"), RATES)
def test_every_table_of_a_new_module_uses_split_adagrad(labels, rate):
    expected = SplitAdaGrad(rate, decay=DECAY, linear_weights=1)
    plan = job(**labels | SECOND_TABLE)
    assert optimizers_of(plan) == [expected, expected]

    stored = TrainedModel(describe_model(job(**labels).shards))
    assert optimizers_of(plan.with_stored_model(stored)) == [expected, expected]


def test_a_module_that_does_not_keep_adapting_has_no_decay():
    plan = job(train={"keep_adapting": False})
    assert optimizers_of(plan) == [SplitAdaGrad(linear_weights=1)]


@pytest.mark.parametrize(("labels", "rate"), RATES)
def test_a_stored_table_keeps_adagrad_beside_a_new_table(labels, rate):
    stored = describe_model(job(**labels | with_optimizer("adagrad")).shards)
    stored = replace(
        stored, recipe=json.dumps(json.loads(stored.recipe) | {"splits_adagrad": False})
    )
    plan = job(**labels | SECOND_TABLE)
    expected = [AdaGrad(rate, decay=DECAY), SplitAdaGrad(rate, decay=DECAY, linear_weights=1)]

    for use in USES:  # each run continues from the checkpoint of the one before
        resumed = plan.with_stored_model(TrainedModel(stored, **use))
        assert optimizers_of(resumed) == expected
        stored = describe_model(resumed.shards)


@pytest.mark.parametrize(("labels", "rate"), RATES)
def test_a_module_keeps_adagrad_if_its_job_no_longer_names_it(labels, rate):
    stored = TrainedModel(describe_model(job(**labels | with_optimizer("adagrad")).shards))
    assert optimizers_of(job(**labels).with_stored_model(stored)) == [AdaGrad(rate, decay=DECAY)]


@pytest.mark.parametrize(
    ("keys", "default", "linear_weights"),
    [
        ({"model": {"kind": "dcn"}}, "adagrad", 0),
        ({"model": {"kind": "logistic"}}, "kalman", 1),
        ({"model": {"kind": "deepfm"}, **TWO_LABELS}, "adagrad", 2),
    ],
)
def test_a_built_in_model_uses_split_adagrad_only_if_its_job_names_it(
    keys, default, linear_weights
):
    assert [optimizer.name for optimizer in optimizers_of(job(**keys))] == [default]

    plan = job(**keys | with_optimizer("split_adagrad"))
    assert optimizers_of(plan) == [SplitAdaGrad(linear_weights=linear_weights)]


def test_a_warm_start_resets_the_state_if_the_number_of_linear_weights_differs():
    stored = describe_model(job().shards)
    assert not transfer_differences(stored, stored, ()).new_state

    # These rows are as wide as the module's, but have no linear weight.
    cross = job(model={"kind": "dcn", "dim": 65}, **with_optimizer("split_adagrad"))
    assert "default" in transfer_differences(stored, describe_model(cross.shards), ()).new_state
