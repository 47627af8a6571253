"""Dense variables whose parts are in another order, or more: what was learned follows its part."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.features import FeatureDescription
from trilith.ps.optimizers import OPTIMIZERS
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.store.changes.dense_fit import DenseFit, PartNames
from trilith.ps.store.description import describe_model

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.ps.dense.spec import Parts

PARTS: Parts = (("a", 2), ("b", 1), ("c", 3))
WIDTH = sum(extent for _, extent in PARTS)
# Parts that read numbers begin at zero.
NUMBERS = tuple(FeatureDescription(name, "numeric", ()) for name in ("a", "b", "c", "new"))
SAME = PartNames(NUMBERS[:3], NUMBERS, ())


def spec_of(parts: Parts, optimizer: str) -> DenseSpec:
    """A layer that reads the parts, twice over: rows and columns belong to them."""
    width = sum(extent for _, extent in parts)
    return DenseSpec("w", (width, 2, width), OPTIMIZERS[optimizer](), 0.3, (parts, None, parts))


def places(parts: Parts) -> I64:
    """Where the elements of PARTS are in an axis of these parts."""
    begins = dict(
        zip([name for name, _ in parts], np.cumsum([0, *(n for _, n in parts)]), strict=False)
    )
    return np.concatenate([begins[name] + np.arange(extent) for name, extent in PARTS])


def expand_to_parts(values: F32, parts: Parts) -> F32:
    """An array of PARTS along its outer axes, with zeros where the parts are new."""
    width = sum(extent for _, extent in parts)
    out = np.zeros((width, 2, width), np.float32)
    out[np.ix_(places(parts), np.arange(2), places(parts))] = values
    return out


@pytest.mark.parametrize("optimizer", sorted(OPTIMIZERS))
@given(parts=st.permutations([*PARTS, ("new", 2)]), is_wider=st.booleans())
def test_training_continues_unchanged_after_dense_variable_slices_are_reordered(
    optimizer: str, parts: list[tuple[str, int]], is_wider: bool
) -> None:
    wanted = tuple(part for part in parts if is_wider or part[0] != "new")
    before, after = spec_of(PARTS, optimizer), spec_of(wanted, optimizer)
    stored = DenseStore([before], seed=3)
    rng = np.random.default_rng(5)
    grads = rng.normal(size=(6, *before.shape)).astype(np.float32)
    for grad in grads[:3]:
        stored.apply({"w": grad})
    fit = DenseFit(
        describe_model([ShardSpec("m", (), (before,))]), [ShardSpec("m", (), (after,))], SAME
    )
    assert bool(fit.changed_variables) == (wanted != PARTS)
    fitted = DenseStore([after], seed=3)
    fitted.restore({"w": fit("w", stored.export()["w"])})
    np.testing.assert_array_equal(
        fitted.copy_weights()["w"], expand_to_parts(stored.copy_weights()["w"], wanted)
    )
    if optimizer in ("rowwise_adagrad", "split_adagrad", "group_lasso_ftrl", "kalman"):
        return  # they sum over the whole variable, whose order and size are others
    for grad in grads[3:]:
        stored.apply({"w": grad})
        fitted.apply({"w": expand_to_parts(grad, wanted)})
    np.testing.assert_array_equal(
        fitted.copy_weights()["w"], expand_to_parts(stored.copy_weights()["w"], wanted)
    )


def test_reset_dense_variable_slice_is_initialized_as_in_a_new_model() -> None:
    spec = spec_of(PARTS, "adam")
    shard = ShardSpec("m", (), (spec,), seed=3)
    learned = DenseStore([spec], seed=3)
    learned.apply({"w": np.ones(spec.shape, np.float32)})
    fit = DenseFit(describe_model([shard]), [shard], PartNames(None, None, {"b"}))
    fitted = fit("w", learned.export()["w"]).weights
    kept = [0, 1, 3, 4, 5]
    new = DenseStore([spec], seed=3).copy_weights()["w"]
    np.testing.assert_array_equal(fitted[2], new[2])
    np.testing.assert_array_equal(fitted[:, :, 2], new[:, :, 2])
    everywhere = np.ix_(kept, [0, 1], kept)
    np.testing.assert_array_equal(fitted[everywhere], learned.copy_weights()["w"][everywhere])
