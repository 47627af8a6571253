"""Copies of rows are told apart from independent events that look alike."""

from itertools import product

import numpy as np
import pytest

from trilith.worker.metrics.repeats import DuplicateRowSketch


def count_repeats(rows, labels):
    repeats = DuplicateRowSketch()
    repeats.add(rows.astype(np.uint64), labels.astype(np.float32))
    return repeats


COPIED = {
    "twice": lambda rows, *_: np.tile(rows, 2),
    "overlap": lambda rows, *_: np.append(rows, rows[::2]),
    "epochs": lambda rows, _, random: random.permutation(np.tile(rows, 30)),
    "positives": lambda rows, positives, _: np.append(rows, np.tile(positives, 4)),
    "balanced": lambda rows, positives, random: np.append(
        rows, random.choice(positives, len(rows))
    ),
}


@pytest.mark.parametrize("how", COPIED)
@pytest.mark.parametrize(("size", "rate"), [(400, 0.3), (6_000, 0.3), (30_000, 0.01)])
def test_duplicate_events_are_detected(how, size, rate):
    random = np.random.default_rng(0)
    rows, labels = random.integers(0, 100 * size, size), random.random(size) < rate
    chosen = COPIED[how](np.arange(size), np.flatnonzero(labels), random)
    assert count_repeats(rows[chosen], labels[chosen]).has_duplicates()


def test_duplicates_with_numeric_labels_are_detected():
    rows, labels = np.arange(500) % 3, np.random.default_rng(0).normal(size=500)
    assert not count_repeats(rows, labels).has_duplicates()
    assert count_repeats(np.tile(rows, 2), np.tile(labels, 2)).has_duplicates()


@pytest.mark.parametrize("skew", [1, 4])
def test_independent_events_are_not_flagged_as_duplicates(skew):
    random = np.random.default_rng(0)
    for case in product(
        (2, 50, 200, 1_000, 10**4), (300, 3_000, 30_000), (0.02, 0.4), (0.01, 1, 99)
    ):
        distinct, size, rate, noise = case
        rows = (distinct * random.random(size) ** skew).astype(int)
        rates = random.beta(noise * rate, noise * (1 - rate), distinct)
        assert not count_repeats(rows, random.random(size) < rates[rows]).has_duplicates(), case


@pytest.mark.parametrize(("users", "days"), [(20, 500), (2_000, 2), (2_000, 7)])
@pytest.mark.parametrize("rate", [0.02, 0.5])
def test_daily_observations_of_each_user_are_not_flagged_as_duplicates(users, days, rate):
    random, rows = np.random.default_rng(0), np.tile(np.arange(users), days)
    rates = random.beta(2 * rate, 2 * (1 - rate), users)
    assert not count_repeats(rows, random.random(len(rows)) < rates[rows]).has_duplicates()


def test_the_sample_is_bounded_and_the_same_for_any_split():
    rows = np.tile(np.arange(20_000, dtype=np.uint64), 2)
    labels = np.float32(rows % 3 == 0)
    whole, parts = count_repeats(rows, labels), count_repeats(rows[:9_000], labels[:9_000])
    parts = DuplicateRowSketch(parts.to_bytes())
    parts.add(rows[9_000:25_000], labels[9_000:25_000])
    parts.merge(count_repeats(rows[25_000:], labels[25_000:]))
    assert parts.to_bytes() == whole.to_bytes()
    assert sum(map(len, whole.to_bytes())) == 16_384
