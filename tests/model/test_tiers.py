"""A model adds its logits to those of a frozen base model, whose version a dense variable stores."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from tests.model.cases import LAYOUTS, case
from tests.model.pipelines import pipeline_of
from trilith.model.explanation import explain
from trilith.model.features import FeatureLayout
from trilith.model.stages.tiers import BASE, base_model_number, base_number_update
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.optimizers import RunningMean

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.batch import Batch

FIRST, SECOND = 1_798_054_175_591_725, 1_798_054_999_999_999
WEIGHTS = {FIRST: 0.25, SECOND: -3.0}


@dataclass(frozen=True)
class Ones:
    """A base model with one field. The logit of an even ID depends on the version."""

    number: int
    layout: FeatureLayout

    def logits(self, batch: Batch) -> F32:
        [column] = batch.columns.values()
        even: F32 = (column.fids % np.uint64(2) == 0).astype(np.float32)
        return even * np.float32(WEIGHTS[self.number])


class SomeBases:
    """Versions of a base model. The last one in `loaded` is the newest."""

    def __init__(self, layout: FeatureLayout) -> None:
        self.loaded = [FIRST]
        self._layout = FeatureLayout(layout.fields[:1])

    def get_base_model(self, number: int) -> Ones:
        return Ones(number or self.loaded[-1], self._layout)

    def newest_model_number(self) -> int:
        return self.loaded[-1]


def test_base_model_version_is_stored_exactly_in_a_dense_variable() -> None:
    store = DenseStore([DenseSpec(BASE, (4,), RunningMean(group=4, horizon=1.0))], seed=1)
    assert base_model_number(store.copy_weights()[BASE]) == 0
    rng = np.random.default_rng(5)
    for number in [FIRST, SECOND, 1, (1 << 60) - 1, *rng.integers(1, 1 << 60, 200).tolist()]:
        store.apply({BASE: base_number_update(number)})
        assert base_model_number(store.copy_weights()[BASE]) == number


def test_logits_add_up_and_a_push_switches_to_a_newer_base_model() -> None:
    built, inputs, _ = case("logistic", "single", size=50)
    bases = SomeBases(LAYOUTS["single"])
    tiers = pipeline_of(built, LAYOUTS["single"], 0.0, base=bases)
    alone = built.forward(inputs).copy()
    dense = {**inputs.dense, BASE: np.zeros(4, np.float32)}
    even = inputs.batch.columns["a"].fids % np.uint64(2) == 0
    for at, newest, expected in (
        (0, FIRST, FIRST),
        (FIRST, SECOND, FIRST),
        (SECOND, SECOND, SECOND),
    ):
        bases.loaded.append(newest)
        dense[BASE] = np.concatenate([[1], base_number_update(at)[1:]]).astype(np.float32)
        found = tiers.forward(replace(inputs, dense=dense))
        np.testing.assert_array_equal(found, alone + even * np.float32(WEIGHTS[expected]))
        named = tiers.backward(np.ones(50, np.float32)).dense.get(BASE)
        assert (None if named is None else base_model_number(named)) == (
            None if at == newest else newest
        )


def test_an_explanation_includes_the_base_models_contributions() -> None:
    built, inputs, _ = case("logistic", "single", size=1)
    inputs.batch.columns["a"].fids[0] &= np.uint64(2**64 - 2)
    layout = LAYOUTS["single"]
    tiers = pipeline_of(built, layout, 0.0, base=SomeBases(layout))
    nothing = np.zeros(layout.dense_width, np.float32)
    alone = explain(built, inputs, layout, nothing)
    dense = {**inputs.dense, BASE: np.zeros(4, np.float32)}
    found = explain(tiers, replace(inputs, dense=dense), layout, nothing)
    more = [
        a.total - b.total for a, b in zip(found.contributions, alone.contributions, strict=True)
    ]
    np.testing.assert_allclose(more, [WEIGHTS[FIRST], 0, 0, 0], atol=1e-5)
