"""Kernels that group examples into impressions and compute ranking metrics for each impression."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, F64, I64, U64, Bool, Int
from trilith.base.jit.decorators import kernel, with_signature

# The columns that rank_impressions() writes. The three metrics are in units of 1 / unit.
_IMPRESSIONS = 0
_WITH_CLICK = 1
_WITH_BOTH = 2  # 1 if the impression has both clicks and non-clicks
_AUC_WEIGHT = 3  # the size of such an impression
_WEIGHTED_AUC = 4
_NDCG = 5
_RECIPROCAL_RANK = 6


@kernel
def number_impressions(keys: U64, places: I64, reach: Int, numbers: I64) -> None:
    """Group examples into impressions, and write each example's impression number (from 0) to `numbers`.

    keys: uint64[n], sorted. places: int64[n], stream positions, ascending within a key. The examples of an
        impression have the same key and are fewer than `reach` positions after its first example.
    """
    number = np.int64(-1)
    first = np.int64(0)
    for i in range(keys.shape[0]):
        if i == 0 or keys[i] != keys[i - 1] or places[i] - first >= reach:
            number += 1
            first = places[i]
        numbers[i] = number


@with_signature(matrices="sums")
@kernel
def rank_impressions(
    scores: F32, clicked: Bool, begins: I64, ideal: F64, unit: float, sums: I64
) -> None:
    """Write each impression's counts, AUC, nDCG and reciprocal rank to `sums` (int64[m, 7]).

    scores: float32[n], descending within an impression. begins: int64[m + 1], impression offsets.
    ideal: float64[k + 1], the DCG of i clicks in the top positions. Metrics average over all orders of ties.
    sums: Must be all zeros, because an impression's undefined metrics are not written.
    """
    k = ideal.shape[0] - 1
    for i in range(begins.shape[0] - 1):
        begin, end = begins[i], begins[i + 1]
        n = end - begin
        clicks = np.int64(0)
        for at in range(begin, end):
            clicks += clicked[at]
        sums[i, _IMPRESSIONS] = 1
        if clicks == 0:
            continue

        # Twice the number of correctly ordered (click, non-click) pairs, plus the tied pairs.
        won = np.int64(0)
        dcg = 0.0
        reciprocal = 0.0
        clicks_above = np.int64(0)
        at = begin
        while at < end:
            # Take the next run of equal scores, [at, tie_end).
            tie_end = at + 1
            while tie_end < end and scores[tie_end] == scores[at]:
                tie_end += 1
            tie_size = tie_end - at
            tie_clicks = np.int64(0)
            for other in range(at, tie_end):
                tie_clicks += clicked[other]

            if tie_clicks > 0:
                above = at - begin  # the number of examples with higher scores

                # Each of its clicks beats the non-clicks below the run, and ties with those in it.
                clicks_below = clicks - clicks_above - tie_clicks
                non_clicks_below = end - tie_end - clicks_below
                tied_non_clicks = tie_size - tie_clicks
                won += tie_clicks * (2 * non_clicks_below + tied_non_clicks)

                # Each click gets the mean discount of the run's positions. Positions beyond the top k have none.
                run_discounts = ideal[min(above + tie_size, k)] - ideal[min(above, k)]
                dcg += tie_clicks * run_discounts / tie_size

                if clicks_above == 0:
                    # The first click can be at any position that leaves space for the other clicks.
                    p_no_click_yet = 1.0
                    for place in range(tied_non_clicks + 1):
                        p_first_click = p_no_click_yet * tie_clicks / (tie_size - place)
                        reciprocal += p_first_click / (above + place + 1)
                        p_no_click_yet -= p_first_click
            clicks_above += tie_clicks
            at = tie_end

        sums[i, _WITH_CLICK] = 1
        sums[i, _NDCG] = np.int64(np.rint(dcg / ideal[min(clicks, k)] * unit))
        sums[i, _RECIPROCAL_RANK] = np.int64(np.rint(reciprocal * unit))
        if clicks < n:
            sums[i, _WITH_BOTH] = 1
            sums[i, _AUC_WEIGHT] = n
            pairs = clicks * (n - clicks)
            sums[i, _WEIGHTED_AUC] = np.int64(np.rint(0.5 * won * n / pairs * unit))


@with_signature(matrices="others sums")
@kernel
def compare_impressions(others: F32, clicked: Bool, begins: I64, unit: float, sums: I64) -> None:
    """Write each impression's AUC terms for k baseline scores to `sums` (int64[m, 1 + k]).

    Column 0 gets the impression's size, and the others get size * AUC in units of 1 / unit. A row is left unchanged
    unless the impression has known scores, a click and a non-click. All pairs are compared, since slates have few
    clicks.

    others: float32[n, k], the baselines' scores, unsorted. NaN means unknown.
    begins: int64[m + 1], impression offsets.
    """
    for i in range(begins.shape[0] - 1):
        begin, end = begins[i], begins[i + 1]
        n = end - begin
        clicks = np.int64(0)
        for at in range(begin, end):
            clicks += clicked[at]
        if clicks == 0 or clicks == n or np.isnan(others[begin, 0]):
            continue

        sums[i, 0] = n
        pairs = clicks * (n - clicks)
        for k in range(others.shape[1]):
            # A correctly ordered (click, non-click) pair counts 2, and a tie counts 1.
            won = np.int64(0)
            for at in range(begin, end):
                if clicked[at]:
                    click_score = others[at, k]
                    for other in range(begin, end):
                        if not clicked[other]:
                            other_score = others[other, k]
                            won += 2 * (click_score > other_score) + (click_score == other_score)
            sums[i, 1 + k] = np.int64(np.rint(0.5 * won * n / pairs * unit))
