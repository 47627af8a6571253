"""A new DeepFM with one binary label gets narrow layers and Adam, and every other model keeps its layers."""

import json
from dataclasses import replace

import pytest

from tests.job.test_batch_growth import plan_of, sizes_of
from trilith.job.model_spec import TrainedModel
from trilith.ps.store.description import describe_model

DEEPFM = {"kind": "deepfm"}
NARROW, WIDE = ([64, 64], {"adam"}), ([256, 128], {"adagrad"})
CLICK = {"column": "click"}
REGRESSION = {"label": {"column": "item_price", "loss": "squared"}}


def layers_of(plan):
    layers = [variable for variable in plan.shards[0].dense if "mlp." in variable.name]
    widths = [layer.size for layer in layers if layer.name.endswith(("0.bias", "1.bias"))]
    return widths, {layer.optimizer.name for layer in layers}


@pytest.mark.parametrize(
    ("changes", "layers"),
    [
        ({}, NARROW),
        ({"statistics": "auto"}, NARROW),
        ({"model": DEEPFM | {"hidden": [256, 128]}}, ([256, 128], {"adam"})),
        ({"dense": {"optimizer": {"kind": "sgd"}}}, ([64, 64], {"sgd"})),
        ({"model": {"kind": "dcn"}}, WIDE),
        (REGRESSION, WIDE),
        ({"train": {"keep_adapting": False}}, WIDE),
        ({"labels": [CLICK | {"name": "a"}, CLICK | {"name": "b"}]}, WIDE),
        ({"label": CLICK, "candidates": {"user": "user", "item": "item"}}, WIDE),
    ],
    ids=str,
)
def test_layers_of_a_new_model(changes, layers):
    assert layers_of(plan_of(**{"model": DEEPFM} | changes)) == layers


@pytest.mark.parametrize("use", [{}, {"is_loaded": True}, {"is_other": True}], ids=str)
def test_an_earlier_store_keeps_its_layers_optimizer_and_batches(use):
    plan = plan_of(model=DEEPFM)
    stored = describe_model(plan.shards)
    assert layers_of(plan.with_stored_model(TrainedModel(stored, **use))) == NARROW
    recipe = json.loads(stored.recipe)
    del recipe["fast_layers"]
    stored = replace(stored, recipe=json.dumps(recipe))
    for _ in range(2):  # The second run resumes the checkpoint of the first.
        resumed = plan.with_stored_model(TrainedModel(stored, **use))
        assert layers_of(resumed) == WIDE
        assert sizes_of(resumed) == [64, 64, 128, 256, 4_096]
        # The job had this fingerprint before recipes had the field.
        assert resumed.shards[0].model == "small@5921650c"
        stored = describe_model(resumed.shards)


def test_delayed_labels_select_adagrad_only_for_a_new_model():
    prompt, late = plan_of(model=DEEPFM), plan_of(model=DEEPFM, label=CLICK | {"delay": "1d"})
    assert layers_of(late) == ([64, 64], {"adagrad"})
    optimizer = next(own.optimizer for own in late.shards[0].dense if "mlp." in own.name)
    assert optimizer.learning_rate * optimizer.decay**0.5 == pytest.approx(0.001)
    stored = describe_model(late.shards)
    assert layers_of(prompt.with_stored_model(TrainedModel(stored))) == layers_of(late)
    stored = describe_model(prompt.shards)
    recipe = json.loads(stored.recipe)
    del recipe["settling_layers"]
    earlier = TrainedModel(replace(stored, recipe=json.dumps(recipe)))
    assert layers_of(late.with_stored_model(earlier)) == NARROW


def test_stating_the_default_widths_keeps_the_fingerprint():
    stated = plan_of(model=DEEPFM | {"hidden": [64, 64]})
    assert stated.shards[0].model == plan_of(model=DEEPFM).shards[0].model
