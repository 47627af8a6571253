"""The kernels of a feed, against plain references."""

import numpy as np
import pytest

from trilith.ps.merge_rules import as_uint32
from trilith.recommend.model.exposure import AddOutcomes, Outcomes
from trilith.recommend.model.kernels.feed import (
    write_click_rates,
    write_first_unseen,
    write_ignored_view_inputs,
    write_inputs,
)
from trilith.recommend.model.tables import (
    HALF_LIVES_S,
    AddToHistory,
    KeepBestLatest,
    as_float64,
    history_entries,
    pack_entries,
)

DAY_S, LARGE = 86_400, (1 << 47) + 5
# A user, an item, a time and a weight.
VIEWS = [(0, 3, 0, 0.5), (0, LARGE, 0, 1), (0, 3, DAY_S, 0.25), *[(1, 4, DAY_S, 1)] * 5]


def views():
    users, items, times_s, weights = map(np.array, zip(*VIEWS, strict=True))
    rows = np.zeros((3, 14), np.float32)
    AddToHistory().add(rows, users, history_entries(items, times_s, weights.astype(np.float32)))
    return as_uint32(rows), rows.shape[1]


def test_write_first_unseen_skips_seen_items_and_keeps_order():
    out = np.empty((3, 3), np.int64)
    write_first_unseen(*views(), np.array([LARGE, 4, 3, 7]), out.reshape(-1))
    assert out.tolist() == [[4, 7, -1], [LARGE, 3, 7], [LARGE, 4, 3]]


def test_ignored_view_counts_exclude_clicks_and_decay_with_age():
    users, items, clicks = np.array(
        [[0, 3, 0], [0, LARGE, 0], [0, 4, 0], [1, 4, 0], [1, 4, 4], [2, 3, 0]]
    ).T.copy()
    out = np.empty((3, 6), np.float32)
    write_ignored_view_inputs(
        *views(), np.full(3, 2.0 * DAY_S), users, items, clicks, out.reshape(-1)
    )
    wanted = [
        [1, 1, 0, 3, 1, 0],
        [1 / 2, 1 / 3, 0, 3 / 2, 1 / 2, 0],
        np.log1p([0.3] * 3 + [0.5] * 2 + [0]),
    ]
    assert out == pytest.approx(np.array(wanted))


def click_rates(rows, mean, places):
    out, events = np.empty((13, len(places)), np.float32), np.zeros(len(places))
    counts = Outcomes.from_rows(rows).rows.ravel()
    write_click_rates(counts, HALF_LIVES_S, mean, places, events, 1.0, out[:-1].ravel(), out[-1])
    return out[2:-1].reshape(2, 5, -1)


def test_counts_that_are_newer_than_the_totals_do_not_grow():
    rows = np.zeros((2, 28), np.float32)
    entries = np.array([[30.0 * DAY_S, 1, 1], [1, 1, 1]])
    AddOutcomes().add(rows, np.arange(2), entries.view(np.float32))
    out = click_rates(rows, 1.0, np.array([0])).ravel()
    assert out == pytest.approx([0] * 5 + [np.log(2)] * 5)


def test_rates_are_ratios_of_decayed_to_expected_clicks():
    random = np.random.default_rng(1)
    items, times_s = random.integers(0, 3, 200), random.uniform(1, 3 * DAY_S, 200)
    seen, clicks = random.random(200), random.random(200) < 0.2
    rows, entries = (
        np.zeros((5, 28), np.float32),
        np.column_stack([times_s, seen, clicks]).view(np.float32),
    )
    for places in (items, np.full(200, 4)):
        AddOutcomes().add(rows, places, entries)
    places = np.array([2, 3, 0, 2])
    out = click_rates(rows, 0.3, places)
    left, is_own = (
        np.exp2((times_s - times_s.max()) / HALF_LIVES_S[:, None]),
        items[:, None] == places,
    )
    expected = 0.3 * (left * seen) @ is_own
    wanted = [np.log(((left * clicks) @ is_own + 0.5) / (expected + 0.5)), np.log1p(expected)]
    assert out == pytest.approx(np.array(wanted), abs=1e-5)


def test_inputs_include_scores_normalized_per_request():
    random = np.random.default_rng(1)
    x, (related, scores) = random.random((2, 205), np.float32), random.random((2, 205), np.float32)
    out = np.empty((205, 5), np.float32)
    write_inputs(x.reshape(-1), related, scores, np.array([0, 5, 5, 205]), 1.0, out.reshape(-1))
    for own, whole in ((slice(5), 0.05), (slice(5, 205), 1)):
        shares = [
            np.log(whole * weights / weights.sum() + 1e-5) + 5
            for weights in (np.exp(scores[own]), related[own])
        ]
        assert pytest.approx(np.array([0 * shares[0], *shares, *x[:, own]]), abs=1e-5) == out[own].T


def test_top_item_list_evicts_an_item_after_its_score_drops():
    rows = np.zeros((1, 8), np.float32)
    entries = pack_entries(np.array([1, 2, 1, 3]), np.array([9.0, 5.0, 2.0, 4.0]))
    KeepBestLatest().add(rows, np.zeros(4, np.int64), entries)
    assert as_float64(rows).tolist() == [[3, 4, 2, 5]]
