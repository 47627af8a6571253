"""What candidates share is computed once, and the logits are those of the ordinary forward pass."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.model.pipelines import pipeline_of
from trilith.model.features import Categorical, FeatureLayout, FeatureSpec, MultiValued, Numeric
from trilith.model.features.candidates import Candidates
from trilith.model.kernels.pooling import POOLING_CODES
from trilith.model.models import build_model
from trilith.model.models.multi_head import MultiHeadDeepFm
from trilith.model.pipeline import Pipeline

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.model import Model

FIELDS = 5
LAYOUT = FeatureSpec(
    (
        *(Categorical(f"f{i}", f"f{i}", i + 1) for i in range(FIELDS)),
        Numeric("x", "x", normalised=True),
        Numeric("y", "y"),
    )
).layout


def random_candidates(model: Model, size: int, shared: int, seed: int) -> Candidates:
    rng = np.random.default_rng(seed)

    def normal(*shape: int) -> F32:
        return rng.normal(size=shape).astype(np.float32)

    rows = 11
    return Candidates(
        LAYOUT,
        size,
        rng.permutation(FIELDS),
        shared,
        rng.integers(0, rows, shared + (FIELDS - shared) * size),
        np.arange(rows, dtype=np.uint64),
        normal(rows, model.row_width),
        normal(size, 2),
        {name: np.abs(normal(*wanted.shape)) for name, wanted in model.dense_shapes().items()},
    )


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("logistic", {}),
        ("fm", {"dim": 5}),
        ("deepfm", {"dim": 16, "hidden": [32, 16]}),
        ("deepfm", {"dim": 3, "hidden": [7]}),
        ("deepfm", {"dim": 4, "hidden": [20, 33, 5]}),
        ("dcn", {"dim": 4, "hidden": [8]}),
    ],
)
def test_candidate_logits_match_batch_logits(kind: str, options: dict[str, object]) -> None:
    model = pipeline_of(build_model(kind, LAYOUT, options), LAYOUT, None)
    for seed, size in enumerate((1, 2, 6, 7, 1_000, 3)):
        for shared in (0, 2, FIELDS):
            candidates = random_candidates(model, size, shared, seed)
            found = Pipeline.from_model(model).forward_candidates(candidates).copy()
            expected = model.forward(candidates.to_inputs())
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-4)


def test_deepfm_scores_candidates_that_share_all_their_inputs() -> None:
    layout = FeatureLayout(LAYOUT.fields)
    model = build_model("deepfm", layout, {"dim": 4, "hidden": [8]})
    candidates = random_candidates(model, 3, FIELDS, 1)
    candidates = candidates._replace(layout=layout, numbers=np.empty((3, 0), np.float32))
    expected = model.forward(candidates.to_inputs()).copy()
    np.testing.assert_allclose(model.forward_candidates(candidates), expected, rtol=1e-4)


def test_nan_input_propagates_through_all_layers() -> None:
    model = build_model("deepfm", LAYOUT, {"dim": 4, "hidden": [8, 8]})
    candidates = random_candidates(model, 9, 2, 1)
    candidates.numbers[4, 0] = np.nan
    assert np.flatnonzero(
        np.isnan(Pipeline.from_model(model).forward_candidates(candidates))
    ).tolist() == [4]


@pytest.mark.parametrize("pooling", ["sum", "mean", "sqrtn"])
def test_pooled_rows_stand_for_their_lists(pooling) -> None:
    lists = (MultiValued(name, name, 2, pooling=pooling) for name in ("tags", "seen"))
    layout = FeatureSpec(
        (*lists, Categorical("id", "id", 1), Numeric("x", "x"), Numeric("y", "y"))
    ).layout
    poolings = np.array([POOLING_CODES[field.pooling] for field in layout.fields])
    for model in (
        build_model("dcn", layout, {"dim": 4}),
        MultiHeadDeepFm(layout, 4, [8], ["a", "b"], 2),
    ):
        candidates = random_candidates(model, 2, 1, 0)._replace(
            layout=layout, order=np.array([1, 2, 0]), places=np.arange(7)
        )
        candidates = candidates.pooled(np.array([0, 3, 4, 5, 5, 7]), poolings)
        inputs = candidates.to_inputs()
        ids = [column.fids.tolist() for column in inputs.batch.columns.values()]
        assert ids == [[5, 6], [0, 1, 2] * 2, [3, 4]]
        assert inputs.batch.columns["id"].offsets is None
        expected = model.forward(inputs).copy()
        np.testing.assert_allclose(
            model.forward(candidates.to_inputs(pooled=True)), expected, rtol=1e-4
        )
