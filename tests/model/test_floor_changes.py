"""Workers push their changes of the floor, and the merge of those follows a floor that trains on all samples."""

from collections import deque

import numpy as np
import pytest

from trilith.base.errors import NonFiniteGradientError, ShapeError
from trilith.model.stages.floor import FLOOR, FloorMerger, train_floor_copy
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.optimizers.kernels.floor import COUNT, CURVATURE, ODDS, RATE, SLOPE


def new_store():
    initial = np.array([1, 0.5, 1, 1, 0], np.float32)
    return DenseStore([DenseSpec(FLOOR, (5,), FloorMerger(), initial=initial)], seed=0)


def batches(count, size, *, is_noise, spread=0.3, seed=0):
    """Yield samples whose labels either follow the predictions, or ignore them."""
    random = np.random.default_rng(seed)
    for _ in range(count):
        predictions = 0.4 + random.uniform(-spread, spread, size)
        labels = random.random(size) < (0.4 if is_noise else predictions)
        yield np.array([predictions, labels, np.ones(size), np.zeros(size)], np.float32)


def push(store, update):
    store.check({FLOOR: update})
    store.apply({FLOOR: update})


def states(stream, workers):
    """Return the states after each push of delayed changes, and after each push of the samples themselves."""
    merged, whole, in_flight, history = new_store(), new_store(), deque(), []
    for samples in stream:
        in_flight.append((train_floor_copy(merged.pull(True)[FLOOR], samples.copy()), samples))
        if len(in_flight) == workers:
            for store, update in zip((merged, whole), in_flight.popleft(), strict=True):
                push(store, update)
            history.append([merged.pull(True)[FLOOR], whole.pull(True)[FLOOR]])
    return np.swapaxes(history, 0, 1)


@pytest.mark.parametrize("size", [1, 20, 500])
def test_the_changes_of_one_worker_equal_its_samples_bit_for_bit(size):
    phases = [batches(2_000 // size, size, is_noise=is_noise) for is_noise in (True, False, True)]
    merged, whole = states((samples for phase in phases for samples in phase), workers=1)
    assert 0 < (whole[:, CURVATURE] > 0).mean() < 1
    assert merged.tobytes() == whole.tobytes()


def test_the_evidence_of_concurrent_workers_adds_up():
    merged, whole = states(batches(400, 8, is_noise=True, spread=0.02), workers=32)
    np.testing.assert_array_equal(merged[:, COUNT], whole[:, COUNT])
    assert merged[-1, RATE] == pytest.approx(whole[-1, RATE], abs=0.01)

    store, samples = new_store(), np.array([[0.25], [1], [1], [0]], np.float32)
    change = train_floor_copy(store.pull(True)[FLOOR], samples)
    for pushes in range(1, 6):
        push(store, change)
        state = store.pull(True)[FLOOR]
        assert state[ODDS] == 2**pushes
        assert (state[SLOPE] < 1) == (2**pushes > 20)


@pytest.mark.parametrize("size", [16, 4_096])
def test_delayed_changes_engage_and_release_the_floor_without_oscillating(size):
    phases = [batches(400, size, is_noise=is_noise) for is_noise in (False, True, False)]
    merged, _ = states((samples for phase in phases for samples in phase), workers=32)
    is_engaged = merged[:, CURVATURE] > 0
    assert not is_engaged[100:400].any()
    assert is_engaged[600:800].all()
    assert not is_engaged[1_000:].any()
    assert merged[-1, COUNT] == min(1 + size * len(merged), 1e6)


def test_invalid_samples_and_changes_are_rejected():
    store = new_store()
    with pytest.raises(NonFiniteGradientError, match=FLOOR):
        train_floor_copy(store.pull(True)[FLOOR], np.full((4, 2), np.nan, np.float32))
    with pytest.raises(NonFiniteGradientError, match=FLOOR):
        push(store, np.full((3, 5), np.nan, np.float32))
    for change in (np.ones((3, 5)), np.ones((3, 4), np.float32), np.ones(15, np.float32)):
        with pytest.raises(ShapeError, match=FLOOR):
            push(store, change)


@pytest.mark.parametrize("value", [-1e15, 0, 1e15])
def test_an_extreme_change_leaves_a_valid_state(value):
    store = new_store()
    push(store, np.full((3, 5), value, np.float32))
    state = store.pull(True)[FLOOR]
    assert np.isfinite(state).all()
    assert state[COUNT] >= 1
    assert 0 <= state[RATE] <= 1
    assert 0 < state[SLOPE] <= 1


@pytest.mark.parametrize(("row", "value"), [(1, 0.5), (1, 2), (2, -1)], ids=str)
def test_samples_with_an_invalid_label_or_weight_are_rejected(row, value):
    samples = np.ones((4, 2), np.float32)
    FloorMerger().check(FLOOR, (5,), samples)
    samples[row, 1] = value
    with pytest.raises(ShapeError, match="labels of 0 or 1"):
        FloorMerger().check(FLOOR, (5,), samples)
