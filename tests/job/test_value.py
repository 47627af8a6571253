"""The keys labels[].given and value: their validation, the labels that train, and the value of predictions."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from trilith.api.model_keys import job_from_keys
from trilith.job.errors import JobFileError
from trilith.job.spec_builder import build_spec
from trilith.model.features.rows import InputRows

CLICK, CART = {"column": "click"}, {"column": "cart", "given": "click"}
REVENUE = {"column": "revenue", "loss": "weighted_logistic", "given": "cart"}
FUNNEL = [CLICK, REVENUE, CART]


def spec_of(labels, **serve):
    keys = {
        "job": "shop",
        "source": {"format": "parquet", "path": "data"},
        "features": [{"name": "item", "kind": "categorical"}],
        "model": {"kind": "deepfm"},
        "labels" if isinstance(labels, list) else "label": labels,
        "serve": serve,
    }
    return build_spec(job_from_keys(keys, Path()))


def test_a_value_multiplies_each_prediction_by_its_chain_of_conditions():
    weights = {"click": -1, "revenue": 2}
    value = spec_of(FUNNEL, value=weights).examples.features.value
    assert value.expected(np.float32([[0.5, 40, 0.25]])).tolist() == [-0.5 + 2 * 5]
    assert (
        spec_of(FUNNEL, recommend={"item": "item", "value": weights}).examples.features.value
        == value
    )


def test_a_label_counts_only_if_all_its_conditions_are_positive():
    log = {"click": [1, 1, 0, 1, 1], "cart": [1, 0, 1, None, 1], "revenue": [9, -1, 9, 9, -1]}
    rows, nan = InputRows(pa.record_batch(log), np.zeros(5, np.int64)), np.nan
    labels = spec_of(FUNNEL).examples.label.extract(rows)
    np.testing.assert_equal(labels[:4], [[1, 9, 1], [1, nan, 0], [0, nan, nan], [1, nan, nan]])
    assert list(rows.rejections) == [4]
    # Statistics count each action from a record of its own, in which the click is 0.
    assert spec_of(FUNNEL).examples.label.without_conditions().extract(rows)[2].tolist() == [
        0,
        9,
        1,
    ]


@pytest.mark.parametrize(
    ("click", "cart", "revenue", "ignored"),
    [
        (1, 1, 9, []),
        (0, 0, 0, []),
        (0, None, None, []),
        (0, 1, 0, ["cart"]),
        (1, None, 9, ["revenue"]),
        (0, 1, 9, ["cart", "revenue"]),
    ],
)
def test_positives_without_their_condition_are_reported(click, cart, revenue, ignored):
    log = {"click": [1, click], "cart": [1, cart], "revenue": [9, revenue]}
    rows = InputRows(pa.record_batch(log), np.zeros(2, np.int64))
    spec_of(FUNNEL).examples.label.extract(rows)
    assert sorted(note.split()[1] for note in rows.notes) == ignored


@pytest.mark.parametrize(
    ("labels", "serve", "message"),
    [
        ([CLICK, CART | {"given": "clik"}], {}, "clik, which is not a binary label.*click"),
        ([*FUNNEL, {"column": "x", "given": "revenue"}], {}, "revenue, which is not a binary"),
        ([CLICK, CART | {"given": "cart"}], {}, "cycle .cart given cart"),
        ([CLICK | {"given": "cart"}, CART], {}, "cycle .click given cart given click"),
        ([CART, CLICK], {}, "list click first"),
        (FUNNEL, {"value": {"revenu": 1}}, "revenu is not a label.*revenue"),
        (FUNNEL, {"value": {"cart": 0}}, "the value 0"),
        (FUNNEL, {"value": {}, "recommend": {"item": "item", "value": {}}}, "keep one"),
        (CLICK, {"value": {"click": 1}}, "list them in labels"),
    ],
)
def test_invalid_conditions_and_weights_are_rejected(labels, serve, message):
    with pytest.raises(JobFileError, match=message):
        spec_of(labels, **serve)
