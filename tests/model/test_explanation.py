"""Contributions add up to the logit, and are exact where the model has no more than pairs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.model.cases import LAYOUTS, MODELS, case
from trilith.model.batch import FidColumn, Inputs
from trilith.model.errors import ModelError
from trilith.model.explanation import Explanation, explain

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.model import Model


def explained(model: Model, inputs: Inputs, layout: str, orders: int) -> Explanation:
    unknown = np.zeros(LAYOUTS[layout].dense_width, np.float32)
    return explain(model, inputs, LAYOUTS[layout], unknown, orders=orders)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("model", MODELS)
def test_contributions_add_up_to_the_logit(model: str, layout: str) -> None:
    """To a hundred-thousandth, whatever the model; a single order is enough."""
    built, inputs, _ = case(model, layout, size=1)
    logit = float(built.forward(inputs)[0])
    for orders in (1, 64):
        found = explained(built, inputs, layout, orders)
        assert found.logit == pytest.approx(logit, abs=1e-5)
        total = found.baseline + sum(contribution.total for contribution in found.contributions)
        assert total == pytest.approx(logit, abs=1e-5)


def test_id_contribution_equals_its_weight() -> None:
    built, inputs, _ = case("logistic", "single", size=1)
    found = explained(built, inputs, "single", 1)
    lookup, rows = inputs.lookups["t"], inputs.rows["t"]
    weights = [float(rows[lookup.inverse[name][0], 0]) for name in ("a", "b")]
    weights += (inputs.dense["linear"][1:] * inputs.batch.dense[0]).tolist()
    assert [contribution.feature for contribution in found.contributions] == ["a", "b", "x", "y"]
    np.testing.assert_allclose(
        [contribution.alone for contribution in found.contributions], weights, atol=1e-5
    )
    np.testing.assert_allclose(
        [contribution.together for contribution in found.contributions], 0, atol=1e-5
    )


def test_pairwise_interaction_is_split_evenly_between_its_features() -> None:
    """Of a factorisation machine, from a single order taken both ways."""
    built, inputs, _ = case("fm", "single", size=1)
    found = explained(built, inputs, "single", 1)
    lookup, rows = inputs.lookups["t"], inputs.rows["t"]
    a, b = (rows[lookup.inverse[name][0]].astype(np.float64) for name in ("a", "b"))
    assert [contribution.together for contribution in found.contributions] == pytest.approx(
        [a[1:] @ b[1:] / 2] * 2 + [0.0] * 2, abs=1e-5
    )
    assert found.contributions[0].alone == pytest.approx(a[0], abs=1e-5)


class Counting:
    """A model that only counts the ids that it is asked about."""

    def __init__(self) -> None:
        self.ids = 0

    def forward(self, inputs: Inputs) -> F32:
        self.ids += sum(len(column.fids) for column in inputs.batch.columns.values())
        return np.zeros(inputs.batch.size, np.float32)


def example_with_id_count(count: int) -> Inputs:
    """An example whose feature s has so many."""
    _, inputs, _ = case("logistic", "pooled", size=1)
    lookup = inputs.lookups["t"]
    many = np.zeros(count, np.int64)
    columns = {**inputs.batch.columns, "s": FidColumn(lookup.fids[many], np.array([0, count]))}
    return replace(
        inputs,
        batch=replace(inputs.batch, columns=columns),
        lookups={"t": replace(lookup, inverse={**lookup.inverse, "s": many}, whole=None)},
    )


def test_explanation_cost_does_not_grow_with_the_id_count() -> None:
    layout, unknown, model = LAYOUTS["pooled"], np.zeros(1, np.float32), Counting()
    explain(model, example_with_id_count(200_000), layout, unknown)
    assert model.ids < 20_000_000
    with pytest.raises(ModelError, match="send shorter lists"):
        explain(model, example_with_id_count(2_000_000), layout, unknown)
