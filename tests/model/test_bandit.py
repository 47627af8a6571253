"""The bandit's kernels match plain references."""

from __future__ import annotations

import numpy as np
import pytest

from trilith.model.bandit.kernels.posterior import BLOCK_ROWS, Terms, predict, train_examples
from trilith.model.bandit.kernels.signs import add_projections
from trilith.model.bandit.solved_heads import SolvedHeadCache

SIZE, HEADS, WEIGHTS = 8, 3, 4
UPPER = np.triu_indices(SIZE)


class Problem:
    """Random examples, each with one head and two weights."""

    def __init__(self, n, repeats=1):
        rng = np.random.default_rng(3)

        def terms(rows, priors, own):
            values = rng.uniform(0.5, 1, len(rows)).astype(np.float32).repeat(repeats)
            offsets = np.arange(len(values) + 1)
            return Terms(offsets, rows.repeat(repeats), values, np.float32(priors), np.float32(own))

        self.heads = terms(rng.integers(HEADS, size=n), rng.uniform(1, 3, SIZE), [1])
        self.weights = terms(rng.integers(2, size=2 * n) + np.repeat([0, 2], n), [1, 2], [0, 1])
        self.contexts = rng.normal(0, 0.4, (n, SIZE)).astype(np.float32).repeat(repeats, axis=0)
        self.sums = np.zeros((WEIGHTS, 2))
        self.rows = np.zeros((HEADS, SIZE + len(UPPER[0])), np.float32)
        self.cache = SolvedHeadCache(SIZE)

    def arguments(self):
        slots = self.cache.solve_heads(
            range(HEADS), [self.rows], np.tile(self.heads.priors, (HEADS, 1))
        )
        scratch = np.empty((BLOCK_ROWS, 3)), np.empty((1, SIZE), np.float32)
        solved = self.cache.solved[slots]
        return self.weights, self.sums, self.heads, solved, self.contexts, *scratch

    def learn(self, labels, importance=1.0, *, fake=False):
        edges, slopes = np.arange(SIZE + 1), np.zeros((2 + SIZE, 2))
        importance = np.full(len(labels), importance, np.float32)
        train_examples(
            *self.arguments(), np.float32(labels), importance, fake, self.rows, edges, slopes
        )
        return slopes[:, 0]

    def predict(self):
        out = np.empty((3, len(self.contexts)))
        predict(*self.arguments(), out)
        return out


def test_training_matches_a_block_diagonal_kalman_filter():
    n, problem = 60, Problem(60)
    labels = np.random.default_rng(4).integers(2, size=n)
    heads, weights = np.zeros((n, HEADS, SIZE)), np.zeros((n, WEIGHTS))
    heads[range(n), problem.heads.rows] = problem.contexts * problem.heads.values[:, None]
    weights[[*range(n)] * 2, problem.weights.rows] = problem.weights.values
    inputs = np.hstack([weights, heads.reshape(n, -1)])
    block = np.r_[np.arange(WEIGHTS), WEIGHTS + np.arange(HEADS).repeat(SIZE)]
    covariance = np.diag(1 / np.r_[1, 1, 2, 2, np.tile(problem.heads.priors, HEADS)])
    mean = np.zeros(len(block))
    for x, label in zip(inputs, labels, strict=True):
        gain = covariance @ x / np.sqrt(1 + np.pi / 8 * x @ covariance @ x)
        chance = 1 / (1 + np.exp(-x @ mean / np.sqrt(1 + np.pi / 8 * x @ covariance @ x)))
        mean += (label - chance) * gain
        covariance -= chance * (1 - chance) * np.outer(gain, gain) * (block[:, None] == block)
    parts = inputs @ covariance * inputs
    expected = [inputs @ mean, np.sqrt(parts.sum(1)), np.sqrt(parts[:, 2:].sum(1))]

    problem.learn(labels)

    shrink = 1 / np.sqrt(1 + np.pi / 8 * parts.sum(1))
    np.testing.assert_allclose(problem.predict(), expected * shrink, atol=1e-5)


def test_prior_gradients_match_finite_differences():
    problem, expected = Problem(30), []
    problem.learn(np.arange(30) % 3 == 0)
    for priors in problem.weights.priors, problem.heads.priors:
        for at, prior in enumerate(priors.tolist()):
            likelihoods = []
            for step in 0.01, -0.01, 0:
                priors[at] = prior * np.exp(-step)
                likelihoods.append(-np.log1p(np.exp(-problem.predict()[0, 0])))
            expected.append((likelihoods[0] - likelihoods[1]) / 0.02)
    np.testing.assert_allclose(problem.learn(np.ones(30), np.arange(30) == 0), expected, atol=2e-5)


def test_a_fake_negative_and_its_correction_equal_one_positive():
    direct, late = Problem(20, repeats=2), Problem(20, repeats=2)
    slopes = direct.learn([0, 1] * 20, [0, 1] * 20)
    np.testing.assert_allclose(late.learn([0, 1] * 20, fake=True), slopes, atol=1e-3)
    np.testing.assert_allclose(late.predict(), direct.predict(), atol=1e-3)


@pytest.mark.parametrize(("importance", "fake", "limit"), [(1, True, 6), (1e12, False, 30)])
def test_bursts_of_corrections_and_huge_weights_keep_the_logit_bounded(importance, fake, limit):
    problem = Problem(1, repeats=2_000)
    problem.learn(np.arange(2_000) >= 1_000, importance, fake=fake)
    assert np.abs(problem.predict()).max() < limit


def test_covariance_stays_positive_definite_with_corrupted_weights():
    problem = Problem(60)
    problem.learn(np.arange(60) % 2)
    problem.rows *= -50
    assert np.linalg.eigvalsh(problem.arguments()[3][:, 1:]).min() > 0


def test_random_projection_signs_come_from_the_id_hash_bits():
    def mixed(bits):
        for factor in 0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53:
            bits = (bits ^ bits >> 33) * factor % 2**64
        return bits ^ bits >> 33

    def signs(fid):
        bits = mixed(fid) | mixed(mixed(fid)) << 64
        return np.array([2 * (bits >> at & 1) - 1 for at in range(70)])

    out, offsets = np.zeros((2, 70), np.float32), np.array([0, 2, 2, 3, 4])
    add_projections(np.uint64([5, 6, 9, 7]), offsets, np.uint64(255), np.uint64(9), out)
    np.testing.assert_allclose(out, [(signs(5) + signs(6)) / 2**0.5, signs(7)], atol=1e-6)
