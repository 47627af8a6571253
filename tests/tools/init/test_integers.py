"""Integers get the kinds that a sample supports."""

import numpy as np
import pytest

from trilith.tools.init.integers import supported_kinds

ROWS = 20_000


def kinds(numbers, logits, *, is_stream_start=False):
    labels = np.random.default_rng(9).logistic(size=ROWS) < logits
    return supported_kinds(1.0 * numbers, 1.0 * labels, is_stream_start=is_stream_start)


@pytest.mark.parametrize("bits", [20, 32, 45])
def test_a_hash_is_never_a_quantity(bits):
    rng = np.random.default_rng(bits)
    for size in 5 * [3, 4, 8, 30, 1_000, 100_000]:
        ids = rng.zipf(1.2, ROWS) % size
        hashes, logits = rng.integers(2**bits, size=size)[ids], rng.normal(size=size)[ids]
        assert kinds(hashes, logits) == ["categorical"]
        assert kinds(hashes, logits, is_stream_start=bits > 24) == ["categorical"]


@pytest.mark.parametrize("slope", [0, 0.05, 0.5])
@pytest.mark.parametrize("unit", [1, 10**7])
def test_a_count_is_only_a_quantity_however_weak_its_effect(slope, unit):
    counts = np.random.default_rng(0).lognormal(2, 1, ROWS).astype(int)
    assert kinds(unit * counts, slope * np.log1p(counts)) == ["numeric"]


def test_labels_decide_about_evenly_spread_integers():
    rng = np.random.default_rng(0)
    codes = rng.integers(100, size=ROWS)
    trend, effects = codes / 50 - 1, rng.normal(0, 0.5, 100)[codes]
    assert kinds(codes, trend) == kinds(codes, 2 * trend**2) == ["numeric"]
    assert kinds(codes, effects) == ["categorical"]
    assert kinds(codes, trend + effects) == ["categorical", "numeric"]


def test_codes_in_clusters_stay_ids_without_evidence_from_labels():
    rng = np.random.default_rng(0)
    codes = rng.lognormal(10, 2, 300).astype(int)[rng.zipf(1.3, ROWS) % 300]
    assert "categorical" in kinds(codes, 0)
