"""Numeric labels are limited only if they lie far outside all others."""

import numpy as np
import pytest

from trilith.model.batch import Batch
from trilith.model.labeling.outliers import (
    LabelExtremes,
    extremes_variable_name,
    extremes_variable_shapes,
    neutralize_outliers,
)
from trilith.model.loss import LOSSES

LOSS, NAME = LOSSES["squared"], extremes_variable_name()


def clipped_labels(labels, size=256):
    """Return the labels that training gets from a stream."""
    dense = {
        NAME: np.zeros(extremes_variable_shapes(LOSS)[NAME].shape, np.float32),
        LOSS.variable: np.zeros(3),
    }
    found = []
    for part in np.split(np.asarray(labels, np.float32), range(size, len(labels), size)):
        n = len(part)
        batch, updates = neutralize_outliers(
            Batch(n, {}, np.zeros((n, 0), np.float32), np.zeros(n, np.int64), part), LOSS, dense
        )
        LabelExtremes().merge(dense[NAME], np.zeros(0), updates[NAME])
        found.append(batch.labels)
    return np.concatenate(found)


def test_outliers_are_clipped_to_the_nearest_other_label():
    labels = np.arange(1_000.0) % 10
    labels[[3, 500, 501]] = 1e9, -1e9, 1e5
    found = clipped_labels(labels)
    assert found[[3, 500, 501]].tolist() == [9, 0, 9]
    assert (found != labels).sum() == 3


@pytest.mark.parametrize("size", [1, 5, 256])
def test_normal_labels_are_not_clipped(size):
    for seed in range(10):
        labels = np.random.default_rng(seed).normal(50, 3, 300).astype(np.float32)
        assert (clipped_labels(labels, size) == labels).all()


@pytest.mark.parametrize("share", [1, 0.05, 0.002])
def test_long_tail_keeps_its_mean_even_if_most_labels_are_zero(share):
    random = np.random.default_rng(0)
    labels = random.lognormal(3, 1, 100_000) * (random.random(100_000) < share)
    assert clipped_labels(labels).mean() == pytest.approx(labels.mean(), rel=0.04)


def test_lasting_change_of_scale_is_followed_within_seven_labels():
    labels = np.random.default_rng(0).uniform(1, 2, 400).astype(np.float32)
    labels[300:] *= 1e4
    assert np.flatnonzero(clipped_labels(labels, 1) != labels).tolist() == [*range(300, 306)]


def test_old_outliers_are_forgotten():
    labels = np.arange(1_200_000.0) % 10
    labels[:20] = labels[-1] = 1e9
    assert clipped_labels(labels, 50_000)[-1] == 9
