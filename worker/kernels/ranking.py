"""Kernels that group examples into impressions and compute ranking metrics for each impression."""

from __future__ import annotations

import numpy as np

from trilith.base.arrays import F32, F64, I64, U64, Bool, Int
from trilith.base.jit.decorators import kernel, with_signature


@kernel
def number_impressions(keys: U64, places: I64, reach: Int, numbers: I64) -> None:
    """Group examples into impressions, and write each example's impression number (from 0) to `numbers`.

    keys: uint64[n], sorted. places: int64[n], stream positions, ascending within a key. The examples of an
        impression have the same key and are fewer than `reach` positions apart.
    """
    number, first = np.int64(-1), np.int64(0)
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
    """
    k = ideal.shape[0] - 1
    for i in range(begins.shape[0] - 1):
        begin, end = begins[i], begins[i + 1]
        n, clicks = end - begin, np.int64(0)
        for at in range(begin, end):
            clicks += clicked[at]
        sums[i, 0] = 1
        if clicks == 0:
            continue
        # Twice the number of correctly ordered (click, non-click) pairs, plus the tied pairs.
        won = np.int64(0)
        gain, reciprocal = 0.0, 0.0
        found, at = np.int64(0), begin
        while at < end:
            tied = at + 1
            while tied < end and scores[tied] == scores[at]:
                tied += 1
            size, own = tied - at, np.int64(0)
            for other in range(at, tied):
                own += clicked[other]
            if own > 0:
                above = at - begin
                won += own * (2 * (end - tied - (clicks - found - own)) + size - own)
                gain += own * (ideal[min(above + size, k)] - ideal[min(above, k)]) / size
                if found == 0:
                    # The first click can be at any position that leaves space for the other clicks.
                    left = 1.0
                    for place in range(size - own + 1):
                        share = left * own / (size - place)
                        reciprocal += share / (above + place + 1)
                        left -= share
            found += own
            at = tied
        sums[i, 1] = 1
        sums[i, 5] = np.int64(np.rint(gain / ideal[min(clicks, k)] * unit))
        sums[i, 6] = np.int64(np.rint(reciprocal * unit))
        if clicks < n:
            sums[i, 2] = 1
            sums[i, 3] = n
            sums[i, 4] = np.int64(np.rint(0.5 * won * n / (clicks * (n - clicks)) * unit))


@with_signature(matrices="others sums")
@kernel
def compare_impressions(others: F32, clicked: Bool, begins: I64, unit: float, sums: I64) -> None:
    """Write each impression's AUC terms for k baseline scores to `sums` (int64[m, 1 + k]).

    others: float32[n, k], unsorted; NaN means unknown. Column 0 is the impression's size if it has both
        clicks and non-clicks, and the rest are size * AUC. All pairs are compared, since slates have few
        clicks.
    """
    for i in range(begins.shape[0] - 1):
        begin, end = begins[i], begins[i + 1]
        n, clicks = end - begin, np.int64(0)
        for at in range(begin, end):
            clicks += clicked[at]
        if clicks == 0 or clicks == n or np.isnan(others[begin, 0]):
            continue
        sums[i, 0] = n
        for k in range(others.shape[1]):
            won = np.int64(0)
            for at in range(begin, end):
                if clicked[at]:
                    own = others[at, k]
                    for other in range(begin, end):
                        if not clicked[other]:
                            won += 2 * (own > others[other, k]) + (own == others[other, k])
            sums[i, 1 + k] = np.int64(np.rint(0.5 * won * n / (clicks * (n - clicks)) * unit))
