"""Sums by block, and the differences and judgements that are made of them."""

from __future__ import annotations

import numpy as np
import pytest

from trilith.tools.compare.blocks import BLOCKS, BlockSums, LossBlocks, align_blocks
from trilith.tools.compare.early_stopping import EarlyStopping
from trilith.tools.compare.paired import (
    loss_difference,
    mean_loss,
    metric_differences,
    overall_auc,
    overall_calibration,
)
from trilith.worker.metrics.auc import exact_auc
from trilith.worker.metrics.jackknife import student_t_quantile

SEEDS = 100


def accumulate_blocks(
    predictions: np.ndarray, labels: np.ndarray, cut: int
) -> tuple[LossBlocks, list[LossBlocks]]:
    """The blocks of a stream that comes in batches of `cut`, and those at each doubling."""
    full: list[LossBlocks] = []
    sums = BlockSums(of_numbers=False, on_full=full.append)
    places = np.arange(len(labels))
    for begin in range(0, len(labels), cut):
        part = slice(begin, begin + cut)
        sums.add(places[part], predictions[part], labels[part], 1_000 * places[part], None)
    return sums.blocks(), full


def stream(rng: np.random.Generator, n: int) -> tuple[np.ndarray, np.ndarray]:
    truth = rng.uniform(0.05, 0.95, n)
    return truth.astype(np.float32), (rng.random(n) < truth).astype(np.float32)


def test_evaluation_blocks_are_independent_of_batch_size() -> None:
    rng = np.random.default_rng(7)
    predictions, labels = stream(rng, 3_000)
    (first, interims), (other, other_looks) = (
        accumulate_blocks(predictions, labels, cut) for cut in (7, 1_024)
    )
    for a, b in zip([first, *interims], [other, *other_looks], strict=True):
        assert a.records == b.records
        for name in ("weights", "positives", "losses", "predictions", "histograms", "until_us"):
            np.testing.assert_array_equal(getattr(a, name), getattr(b, name))
    assert [interim.records for interim in interims] == [1, 2, 4, 8, 16, 32]
    assert all(len(interim) == BLOCKS for interim in interims)
    assert first.records == 64
    assert first.weights.sum() == 3_000

    clipped = predictions.astype(np.float64)
    losses = -np.where(labels == 1, np.log(clipped), np.log1p(-clipped))
    assert mean_loss(first) == pytest.approx(losses.mean(), abs=1e-8)
    assert overall_auc(first) == pytest.approx(exact_auc(predictions, labels == 1), abs=1e-3)
    assert overall_calibration(first) == pytest.approx(clipped.sum() / labels.sum(), abs=1e-8)


def test_models_stopped_at_different_points_are_compared_on_shared_records() -> None:
    rng = np.random.default_rng(3)
    predictions, labels = stream(rng, 2_000)
    long, short = (
        accumulate_blocks(predictions, labels, 100)[0],
        accumulate_blocks(predictions[:900], labels[:900], 100)[0],
    )
    assert long.records == 2 * short.records
    mine, its = align_blocks([long, short])
    assert len(mine) == len(its) == 900 // 32  # the last, which one has in part, is left out
    np.testing.assert_array_equal(mine.losses, its.losses)
    np.testing.assert_array_equal(mine.until_us, its.until_us)


@pytest.mark.parametrize(
    ("level", "freedom", "quantile"),
    [
        (0.95, 7, 2.3646),
        (0.95, 31, 2.0395),
        (0.95, 63, 1.9983),
        (0.99, 31, 2.7440),
        (0.999, 63, 3.4536),
    ],
)
def test_students_t_values_are_correct(level: float, freedom: int, quantile: float) -> None:
    assert student_t_quantile(level, freedom) == pytest.approx(quantile, abs=3e-3)


def test_confidence_intervals_have_their_nominal_coverage() -> None:
    """On streams where one model adds noise to the truth; its expected loss is known from a long one."""
    rng = np.random.default_rng(11)

    def apart(n: int) -> tuple[LossBlocks, LossBlocks]:
        truth, labels = stream(rng, n)
        odds = np.log(truth / (1 - truth)) + rng.normal(0, 0.4, n)
        noisy = (1 / (1 + np.exp(-odds))).astype(np.float32)
        return accumulate_blocks(noisy, labels, n)[0], accumulate_blocks(truth, labels, n)[0]

    first, other = apart(400_000)
    true_loss, true_auc = (
        mean_loss(first) - mean_loss(other),
        (overall_auc(first) or 0) - (overall_auc(other) or 0),
    )
    held = np.zeros(2)
    for _ in range(SEEDS):
        found = metric_differences(*apart(1_000), level=0.9)
        for place, (difference, true) in enumerate(
            ((found.loss, true_loss), (found.auc, true_auc))
        ):
            assert difference is not None
            assert difference.margin is not None
            held[place] += abs(difference.value - true) <= difference.margin
    # Four standard deviations of a count with p = 0.9, and some for what is approximate.
    assert (held >= 0.8 * SEEDS).all(), held
    assert (held <= 0.98 * SEEDS).all(), held


def test_too_little_data_gives_no_confidence_interval() -> None:
    predictions, labels = stream(np.random.default_rng(1), 5)
    blocks, _ = accumulate_blocks(predictions, labels, 5)
    found = loss_difference(blocks, blocks, level=0.95)
    assert found is not None
    assert found.margin is None
    assert not found.is_significant


def blocks_at_doublings(losses: np.ndarray, doublings: range) -> list[LossBlocks]:
    """All that is looked at of a stream of 2^n records with these losses, without the rest."""
    found = []
    for doubling in doublings:
        n = 1 << doubling
        means = losses[:n].reshape(BLOCKS, -1).sum(axis=1)
        weights = np.full(BLOCKS, n / BLOCKS)
        found.append(
            LossBlocks(
                n // BLOCKS, weights, weights / 2, means, weights / 2, None, np.arange(BLOCKS)
            )
        )
    return found


def stopped_models(models: list[np.ndarray], doublings: range) -> dict[int, int]:
    """Which models are stopped, and at what doubling."""
    hopeless = EarlyStopping()
    stopped: dict[int, int] = {}
    seen = [blocks_at_doublings(losses, doublings) for losses in models]
    for place, doubling in enumerate(doublings):
        left = {n: model_looks[place] for n, model_looks in enumerate(seen) if n not in stopped}
        stopped |= dict.fromkeys(hopeless.trials_to_stop(left), doubling)
    return stopped


def test_consistently_worse_model_is_stopped_but_equal_models_are_not() -> None:
    doublings = range(12, 18)
    wrong = 0
    for seed in range(60):
        rng = np.random.default_rng(seed)
        shared = rng.exponential(0.5, 1 << 17)
        equals = [shared + rng.normal(0, 0.3, len(shared)) for _ in range(4)]
        stopped = stopped_models([*equals, equals[0] + 0.05], doublings)
        assert stopped.pop(4) == 14, seed  # the second look at enough records
        wrong += len(stopped)
    assert wrong == 0


def test_model_that_catches_up_is_not_stopped() -> None:
    rng = np.random.default_rng(5)
    n = 1 << 17
    shared = rng.exponential(0.5, n)
    behind = 0.2 * 4_096 / np.arange(4_096, 4_096 + n)  # half as far with each doubling
    assert stopped_models([shared, shared + behind + rng.normal(0, 0.01, n)], range(12, 18)) == {}
