"""The ranker's gradient and its training."""

import numpy as np

from trilith.recommend.model.candidates import RankerInput
from trilith.recommend.model.ranker import Ranker, softmax

RANKER = Ranker([RankerInput(name, 1, 0, 1) for name in "ab"])


def inputs(random, count):
    return np.vstack([np.ones(count), random.normal(size=(2, count))]).astype(np.float32)


def test_ranker_update_follows_the_softmax_loss_gradient():
    x, offsets = inputs(np.random.default_rng(0), 9), np.array([0, 4, 4, 6, 9])
    targets, weights = np.array([2, -1, -1, 8]), np.array([1, 1, 1, 3], np.float32)
    before = RANKER.dense_shape(1).initial.astype(np.float64)

    def loss(parameters):
        return -np.log(softmax(RANKER.scores(parameters, x), offsets)[[2, 8]]) @ [1, 3]

    gradient = np.zeros((4, 65))
    for at in np.ndindex(gradient.shape):
        moved = before.copy()
        moved[at] += 1e-6
        gradient[at] = (loss(moved) - loss(before)) / 1e-6
    after = before.astype(np.float32)
    scores = RANKER.train(after, x, offsets, targets, weights)
    np.testing.assert_allclose(scores, RANKER.scores(before, x), atol=1e-6)
    expected = before[:, :65] - 0.1 * gradient / np.sqrt(0.1 + gradient**2)
    np.testing.assert_allclose(after[:, :65], expected, atol=1e-5)


def test_ranker_learns_a_nonlinear_preference():
    x, parameters = inputs(np.random.default_rng(0), 40_000), RANKER.dense_shape(1).initial.copy()
    offsets = np.arange(0, 40_001, 10)
    targets = offsets[:-1] + np.abs(x[1]).reshape(-1, 10).argmin(axis=1)
    scores = RANKER.train(parameters, x, offsets, targets, np.ones(4_000, np.float32))
    is_first = offsets[:-1] + scores.reshape(-1, 10).argmax(axis=1) == targets
    assert is_first[:16].mean() < 0.4 < 0.8 < is_first[-500:].mean()


def test_old_gradients_decay_so_the_step_size_stops_shrinking():
    x, parameters = inputs(np.random.default_rng(0), 16_000), RANKER.dense_shape(1).initial.copy()
    offsets = np.arange(0, 16_001, 2)
    parameters[:, 65:] = 1e6
    RANKER.train(parameters, x, offsets, offsets[:-1], np.ones(8_000, np.float32))
    assert parameters[:, 65:].max() < 0.92e6
