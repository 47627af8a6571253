"""Workers reduce their samples to sums, and the shard's merge of those equals a fit to the examples."""

from collections import deque
from dataclasses import replace

import numpy as np
import pytest

from tests.ps.test_stacking import COLUMNS, excess_loss, merged, stream
from trilith.base.errors import NonFiniteGradientError, ShapeError
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.optimizers.kernels import stacking as kernels
from trilith.ps.optimizers.kernels.stacking import INPUT, MEAN, THRESHOLD, WEIGHT
from trilith.ps.optimizers.stacking import (
    _AGE,
    _DEFICIT,
    _NOISE,
    BUFFERED,
    INFLUENCE,
    StackedRegression,
    _RegressionFit,
    least_sample_share,
    pack_examples,
)

SPEC = StackedRegression(inputs=4, linear=(0, 1, 2), stumps=32)
SAMPLE = 256


def packed(count, seed):
    x, logits, _, labels = stream(count, seed)
    return pack_examples(x, COLUMNS, logits, labels, None)


def young(spec=SPEC):
    return merged(spec, packed(2 * BUFFERED, seed=2))


def train_delayed(spec, variable, samples, workers):
    """Merge summaries that each lack the pushes of all other workers. Return the share that were summaries."""
    in_flight, summaries = deque(), []
    for sample in np.split(samples, samples.shape[1] // SAMPLE, axis=1):
        in_flight.append(spec.summarize(variable[0], sample.copy()))
        summaries.append(in_flight[-1].ndim == 1)
        if len(in_flight) == workers:
            spec.merge(*variable, in_flight.popleft())
    return np.mean(summaries)


def centered_sums(x, curvatures, targets):
    """Return the means, and the mass, target, target moments and moments of examples (float64[terms, n])."""
    means = x @ curvatures / curvatures.sum()
    centered = x - means[:, None]
    moments = centered * curvatures @ centered.T
    return means, ([curvatures.sum(), targets.sum()], centered @ targets, moments)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_merged_sums_equal_the_sums_of_all_examples(is_replaced):
    random = np.random.default_rng(0)
    rows, first_stump, decay = np.array([1, 3, 4, 5]), 4, 0.9
    old_x, new_x = random.normal(size=(4, 50)), random.normal(2, 3, (4, 30))
    curvatures, targets = random.random(80), random.normal(size=80)
    old_means, old_sums = centered_sums(old_x, curvatures[:50], targets[:50])
    new_means, (*new_sums, new_moments) = centered_sums(new_x, curvatures[50:], targets[50:])

    terms = random.normal(size=(6, 4)).astype(np.float32)
    other = terms.copy()
    terms[rows, MEAN], other[rows, MEAN] = old_means, new_means
    other[3, _AGE] += 1  # the same column holds the threshold of a stump
    if is_replaced:
        other[4, THRESHOLD] += 1
        new_x[2] = old_means[2]
    correction_at_zero = terms[0, WEIGHT] - terms[rows, WEIGHT] @ terms[rows, MEAN]

    sums = np.concatenate(old_sums, axis=None, dtype=np.float32)
    upper = new_moments[np.triu_indices(4)]
    other_sums = np.concatenate([*new_sums, upper], axis=None, dtype=np.float32)
    scratch = np.empty((2, 4), np.float32)
    kernels.merge_sums(
        terms, sums, other, other_sums, rows, first_stump, np.float32(decay), scratch
    )

    shares = np.repeat([decay, 1], [50, 30])
    means, expected = centered_sums(
        np.hstack([old_x, new_x]), shares * curvatures, shares * targets
    )
    np.testing.assert_allclose(terms[rows, MEAN], means, atol=1e-5)
    np.testing.assert_allclose(sums, np.concatenate(expected, axis=None), atol=1e-3)
    assert terms[0, WEIGHT] - terms[rows, WEIGHT] @ means == pytest.approx(correction_at_zero, 1e-4)


def test_refined_weights_approach_the_exact_solution():
    exact, refined = young(), young()
    _RegressionFit(SPEC, *exact).solve()
    refined[0][:, WEIGHT] = 0
    for _ in range(60):
        _RegressionFit(SPEC, *refined).solve(is_exact=False)
    assert np.abs(exact[0][:, WEIGHT]).max() > 0.1
    np.testing.assert_allclose(refined[0], exact[0], atol=1e-3)


@pytest.mark.parametrize("workers", [1, 32])
def test_summaries_train_as_well_as_their_examples(workers):
    samples = packed(40 * BUFFERED, seed=3)
    whole, summarized = merged(SPEC, samples, young()), young()
    assert train_delayed(SPEC, summarized, samples, workers) > 0.95
    assert excess_loss(summarized[0]) < excess_loss(whole[0]) + 0.02 < excess_loss(young()[0])
    shares = [least_sample_share(variable[0], SPEC.inputs) for variable in (summarized, whole)]
    assert shares[0] == pytest.approx(shares[1], rel=0.15)


def test_summaries_move_the_weights_once_they_stand_for_a_buffer():
    variable = young()
    before = excess_loss(variable[0])
    assert train_delayed(SPEC, variable, packed(2 * BUFFERED, seed=3), workers=1) == 1
    assert excess_loss(variable[0]) < 0.9 * before


def test_summaries_renew_the_stumps_with_each_buffer_of_held_out_examples():
    variable = young()
    for seed in (3, 4):
        stumps = variable[0][-SPEC.stumps :, INPUT:].copy()
        train_delayed(SPEC, variable, packed(33 * BUFFERED, seed), workers=1)
        assert (variable[0][-SPEC.stumps :, INPUT:] != stumps).any()


def test_summaries_update_the_noise_of_a_numeric_label():
    spec = replace(SPEC, link="identity")

    def noisy(count, deviation):
        x, logits, true, _ = stream(count, seed=deviation)
        labels = true + np.random.default_rng(0).normal(0, deviation, count)
        return pack_examples(x, COLUMNS, logits, labels, None)

    whole, summarized = (merged(spec, noisy(4 * BUFFERED, 1)) for _ in range(2))
    merged(spec, noisy(8 * BUFFERED, 2), whole)
    assert train_delayed(spec, summarized, noisy(8 * BUFFERED, 2), workers=1) > 0.9
    assert summarized[0][_NOISE] == pytest.approx(whole[0][_NOISE], rel=0.1)


def test_the_shard_gets_the_examples_of_a_small_sample_or_a_doubtful_regression():
    weights, _ = young()
    samples = packed(SAMPLE, seed=3)
    assert SPEC.summarize(weights, samples).ndim == 1
    assert SPEC.summarize(weights, samples[:, :64].copy()).ndim == 2

    harmful, reduced = weights.copy(), weights.copy()
    harmful[:, WEIGHT] *= -1
    reduced[INFLUENCE] = 0.5
    assert SPEC.summarize(harmful, samples) is samples
    assert SPEC.summarize(reduced, samples) is samples


def test_slight_harm_in_many_summaries_makes_workers_push_their_examples():
    weights, state = young()
    weights[:, WEIGHT] *= 0.5
    weights[_DEFICIT] = 0
    # The labels are the model's own probabilities, so any correction is harmful, and the harm has no noise.
    x, logits, _, _ = stream(7 * SAMPLE, seed=3)
    samples = pack_examples(x, COLUMNS, logits, 1 / (1 + np.exp(-logits)), None)

    updates = [SPEC.summarize(weights, sample.copy()) for sample in np.split(samples, 7, axis=1)]
    for update in updates:
        assert update.ndim == 1
        SPEC.merge(weights, state, update)
    harmless = packed(SAMPLE, seed=4)
    assert SPEC.summarize(weights, harmless) is harmless

    SPEC.merge(weights, state, packed(BUFFERED, seed=5))
    assert SPEC.summarize(weights, harmless).ndim == 1


def test_a_malformed_summary_is_rejected():
    store = DenseStore([DenseSpec("stacking", SPEC.shape, SPEC)], seed=0)
    summary = SPEC.summarize(young()[0], packed(SAMPLE, seed=3))
    store.check({"stacking": summary})

    massless = summary.copy()
    massless[1 + 4 * SPEC.shape[0]] = 0
    for bad in (summary[:0], summary[:70], summary[:-1], summary.astype(float), -summary, massless):
        with pytest.raises(ShapeError, match="no summary"):
            store.check({"stacking": bad})
    with pytest.raises(NonFiniteGradientError):
        store.check({"stacking": summary * np.float32("nan")})
