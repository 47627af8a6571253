"""Kernels for the inputs of a feed's click model. Arrays are flat, and `views` are rows of the @views table."""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I64, U32, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.model.recommender.kernels.merges import (
    BYTE,
    CODES_PER_DOUBLING,
    COUNT_SHIFT,
    COUNTS,
    ENTRY,
    HISTORY_EVENTS,
    HISTORY_HEAD,
    HISTORY_USED,
    LATEST,
    UNIT_CODE,
    WEIGHT_SHIFT,
    identity_at,
)
from trilith.ps.kernels.intrinsics import load, store

# The imaginary clicks that smooth an item's click rate.
SMOOTHING = 0.5
# Further ignored views add little, and a linear term would extrapolate from them.
MOST_IGNORED = 3.0
# The columns of the click model's inputs that precede those of the sources.
POSITION, NEXT_EVENT, RELATED, OWN_INPUTS = range(4)
# A share among fewer candidates, as after a narrow filter, would overstate their chances.
USUAL_CANDIDATES = 100


@inlined
def _find_view_entry(views: U32, at: Int, item: Int) -> Int:
    """Return the index of an item's entry in the row that starts at views[at], or -1."""
    first = at + HISTORY_HEAD
    for entry in range(first, first + ENTRY * np.int64(load(views, at + HISTORY_USED)), ENTRY):
        if identity_at(views, entry) == item:
            return np.int64(entry)
    return np.int64(-1)


@kernel
def write_first_unseen(views: U32, width: Int, items: I64, out: I64) -> None:
    """Write the first of the items that each user was not shown to `out` (int64[users * k]), padded with -1."""
    users = views.shape[0] // width
    k = out.shape[0] // users
    for user in range(users):
        count = 0
        for i in range(items.shape[0]):
            if count < k and _find_view_entry(views, user * width, load(items, i)) < 0:
                store(out, user * k + count, load(items, i))
                count += 1
        for i in range(count, k):
            store(out, user * k + i, np.int64(-1))


@kernel
def write_ignored_view_inputs(
    views: U32, width: Int, now_s: F64, users: I64, items: I64, clicks: I64, out: F32
) -> None:
    """Describe n pairs of a user's row and an item, which the user has clicked clicks[i] times.

    out: float32[3 * n]. It receives the weights of the views without a click, those weights discounted by their
        age in days, and the logarithms of the users' numbers of views.
    """
    n = items.shape[0]
    for i in range(n):
        at, ignored, days = load(users, i) * width, 0.0, 0.0
        entry = _find_view_entry(views, at, load(items, i))
        if entry >= 0:
            rest = np.int64(load(views, entry + 2))
            weight = 2.0 ** (((rest >> WEIGHT_SHIFT) - UNIT_CODE) / CODES_PER_DOUBLING)
            count = max((rest >> COUNT_SHIFT & BYTE) - load(clicks, i), 0)
            ignored = min(count * weight, MOST_IGNORED)
            days = max(float(load(now_s, load(users, i)) - load(views, entry)), 0.0) / 86_400
        store(out, i, np.float32(ignored))
        store(out, n + i, np.float32(ignored / (1 + days)))
        total = min(float(load(views, at + HISTORY_EVENTS)), 1_000.0)
        store(out, 2 * n + i, np.float32(math.log1p(total / 10)))


@inlined
def _decayed_count(rows: F64, at: Int, h: Int, half_life_s: float, now_s: float) -> float:
    count, halvings = load(rows, at + COUNTS + h), (now_s - load(rows, at + LATEST)) / half_life_s
    # An item's shard may be ahead of the one that gives the time.
    return 0.0 if count == 0 or halvings > 40 else float(count * 2.0 ** -max(halvings, 0.0))


@kernel
def write_click_rates(rows: F64, half_lives_s: F64, mean: F64, places: I64, out: F32) -> None:
    """Describe n candidates by the rows places[i] of the @outcomes table. The last row is that of all items.

    mean: float64[1], the clicks per view of all items.
    out: float32[2 * half-lives * n]. For each half-life, it receives the logarithm of clicks over expected clicks.
        Then it receives the logarithm of 1 plus the expected clicks.
    """
    n, lives = places.shape[0], half_lives_s.shape[0]
    part = COUNTS + lives
    totals = rows.shape[0] - 2 * part
    now_s = max(load(rows, totals + LATEST), load(rows, totals + part + LATEST))
    for i in range(n):
        at = load(places, i) * 2 * part
        for h in range(lives):
            expected = load(mean, 0) * _decayed_count(rows, at, h, load(half_lives_s, h), now_s)
            clicks = _decayed_count(rows, at + part, h, load(half_lives_s, h), now_s)
            ratio = (clicks + SMOOTHING) / (expected + SMOOTHING)
            store(out, h * n + i, np.float32(0 if ratio == 1 else math.log(ratio)))
            store(out, (lives + h) * n + i, np.float32(math.log1p(expected) if expected else 0))


@kernel
def write_inputs(x: F32, related: F32, scores: F32, offsets: I64, out: F32) -> None:
    """Write the inputs of n candidates at the first position to `out`, float32[n * (OWN_INPUTS + k)].

    x: float32[k * n], the sources' inputs. related, scores: Become logarithms of a share among the candidates of a
        request, the scores by a softmax. offsets: Where each request's candidates begin, and the end.
    """
    n = related.shape[0]
    k = x.shape[0] // max(n, 1)
    width = OWN_INPUTS + k
    for request in range(offsets.shape[0] - 1):
        begin, end = load(offsets, request), load(offsets, request + 1)
        top, of_scores, of_related = -np.inf, 0.0, 0.0
        for i in range(begin, end):
            top = max(top, load(scores, i))
        for i in range(begin, end):
            store(out, i * width + NEXT_EVENT, np.float32(math.exp(load(scores, i) - top)))
            of_scores += load(out, i * width + NEXT_EVENT)
            of_related += load(related, i)
        whole = min((end - begin) / USUAL_CANDIDATES, 1.0)
        for i in range(begin, end):
            at = i * width
            share = whole * load(out, at + NEXT_EVENT) / of_scores
            store(out, at + POSITION, np.float32(0))
            store(out, at + NEXT_EVENT, np.float32(math.log(share + 1e-5) + 5))
            share = whole * load(related, i) / of_related
            store(out, at + RELATED, np.float32(math.log(share + 1e-5) + 5))
            for j in range(k):
                store(out, at + OWN_INPUTS + j, load(x, j * n + i))
