"""The kernels that merge pushes into a dense variable compute the same bits as NumPy, for any layout of the arrays."""

import numpy as np
import pytest

from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.messages import WITH_STATE, Origin
from trilith.ps.optimizers import Adam

SHAPE = (7, 11)
LAYOUTS = pytest.mark.parametrize(
    "layout",
    [
        np.array,
        np.asfortranarray,
        lambda values: np.repeat(values, 2, axis=1)[:, ::2],
        lambda values: np.frombuffer(b"." + values.tobytes(), "f4", offset=1).reshape(values.shape),
    ],
    ids=["plain", "transposed", "strided", "unaligned and read-only"],
)


def new_store():
    return DenseStore([DenseSpec("w", SHAPE, Adam(), 0.1)], seed=1)


@LAYOUTS
def test_concurrent_gradients_take_one_step_with_their_weighted_mean(layout):
    random = np.random.default_rng(0)
    concurrent, single = new_store(), new_store()
    for first in (0, 3):
        grads = random.normal(size=(3, *SHAPE)).astype(np.float32)
        total = np.zeros(SHAPE, np.float32)
        for at, weight in enumerate((0.3, 1.0, 0.7)):
            concurrent.apply({"w": layout(grads[at])}, Origin((first,), weight, 1), first + at)
            total += grads[at] * np.float32(weight)
        single.apply({"w": total / np.float32(2)})
        np.testing.assert_array_equal(concurrent.storage_view("w"), single.storage_view("w"))


@LAYOUTS
def test_a_trained_copy_sets_each_value_to_offset_plus_retention_times_value(layout):
    store = new_store()
    words = store.storage_view("w").copy()
    update = np.random.default_rng(0).random((2, words.size), np.float32)
    store.apply({"w" + WITH_STATE: layout(update)})
    np.testing.assert_array_equal(store.storage_view("w"), update[0] + update[1] * words)
