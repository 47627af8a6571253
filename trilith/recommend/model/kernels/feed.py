"""Kernels for the inputs of a feed's click model. Arrays are flat, and `views` are rows of the @views table.

A row of @views has the layout of a history (see merges.py), with one entry for each item that the user was shown.
"""

from __future__ import annotations

import math

import numpy as np

from trilith.base.arrays import F32, F64, I64, U32, Bool, Int
from trilith.base.jit.decorators import inlined, kernel
from trilith.ps.kernels.intrinsics import load, store
from trilith.recommend.model.kernels.merges import (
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

# The imaginary clicks that smooth an item's click rate.
SMOOTHING = 0.5
# The imaginary clicks that smooth the click rate of an attribute's value or of a context.
_GROUP_SMOOTHING = 3.0
# A row of @outcomes is two sets of counts in the layout of merges.add_counts(): views, and then clicks.
# A set has a count for each of the five tables.HALF_LIVES_S. The last half-life is infinite, so the last column of a
# set holds all views or all clicks.
_SET_WIDTH = COUNTS + 5
_WIDTH = 2 * _SET_WIDTH
_VIEWS = _SET_WIDTH - 1
_CLICKS = _WIDTH - 1
# The standard deviation of an item's log odds has two parts. One is _DEVIATION over the root of its smoothed events.
# The other falls with its views: if clicks are rare, an item that was hardly shown may have any rate up to _HIGH_RATE.
_DEVIATION, _UNSEEN_DEVIATION, _HIGH_RATE, _FIRST_VIEWS = 0.5, 0.56, 0.25, 5
_LOG_2 = np.float32(math.log(2))
# Further ignored views add little, and a linear term would extrapolate from them.
MOST_IGNORED = 3.0
# The columns of the click model's inputs that precede those of the sources.
POSITION, NEXT_EVENT, RELATED, OWN_INPUTS = range(4)
# A share among fewer candidates, as after a narrow filter, would overstate their chances.
USUAL_CANDIDATES = 100

_DAY_S = 86_400
# A count that has decayed for more half-lives than this is treated as 0.
_MOST_HALVINGS = 40
# A share becomes the input log(share + _SHARE_FLOOR) + _LOG_SHIFT. It is finite at 0, and near 0 for a usual share.
_SHARE_FLOOR = 1e-5
_LOG_SHIFT = 5


@inlined
def _find_view_entry(views: U32, at: Int, item: Int) -> Int:
    """Return the index of an item's entry in the row that starts at views[at], or -1."""
    first = at + HISTORY_HEAD
    for entry in range(first, first + ENTRY * np.int64(load(views, at + HISTORY_USED)), ENTRY):
        if load(views, entry + 1) == np.uint32(item) and identity_at(views, entry) == item:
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

        out[0] = min((views of the item - clicks) * weight, MOST_IGNORED)
        out[1] = out[0] / (1 + days since the last view)
        out[2] = log(1 + min(all views of the user, 1000) / 10)
    """
    n = items.shape[0]
    log_views = 0.0
    for i in range(n):
        at = load(users, i) * width
        ignored = 0.0
        days = 0.0
        entry = _find_view_entry(views, at, load(items, i))
        if entry >= 0:
            packed = np.int64(load(views, entry + 2))
            weight = 2.0 ** (((packed >> WEIGHT_SHIFT) - UNIT_CODE) / CODES_PER_DOUBLING)
            unclicked = max((packed >> COUNT_SHIFT & BYTE) - load(clicks, i), 0)
            ignored = min(unclicked * weight, MOST_IGNORED)
            days = max(float(load(now_s, load(users, i)) - load(views, entry)), 0.0) / _DAY_S
        store(out, i, np.float32(ignored))
        store(out, n + i, np.float32(ignored / (1 + days)))

        # Consecutive pairs of one user share the logarithm.
        if i == 0 or load(users, i) != load(users, i - 1):
            log_views = math.log1p(min(float(load(views, at + HISTORY_EVENTS)), 1_000.0) / 10)
        store(out, 2 * n + i, np.float32(log_views))


@inlined
def _decayed_count(rows: F64, at: Int, h: Int, half_life_s: float, now_s: float) -> float:
    """Return count h of the set that starts at rows[at], decayed to the time `now_s`."""
    count = load(rows, at + COUNTS + h)
    halvings = (now_s - load(rows, at + LATEST)) / half_life_s
    # An item's shard may be ahead of the one that gives the time.
    return (
        0.0
        if count == 0 or halvings > _MOST_HALVINGS
        else float(count * 2.0 ** -max(halvings, 0.0))
    )


@kernel
def write_click_rates(
    rows: F64,
    half_lives_s: F64,
    mean: float,
    places: I64,
    events: F64,
    support: float,
    out: F32,
    strengths: F32,
) -> None:
    """Describe n candidates by the rows places[i] of the @outcomes table. The last row is that of all items.

    mean: The clicks per view of all items.
    events: The total weight of each candidate's events.
    strengths: Receives `support` for the promising items, or else 0.
    out: The inputs of HighCtrItems. Rates are logarithms of clicks over expected clicks.
        With H half-lives, it is float32[2 + 2 H, n]:

        out[0]         = log(mean)
        out[1]         = the rate of the last half-life * min((clicks + 1) / (events + 1), 1)
        out[2 + h]     = log((clicks + SMOOTHING) / (expected + SMOOTHING)), the rate of half-life h
        out[2 + H + h] = log(1 + expected), with expected = mean * views
    """
    n = places.shape[0]
    half_life_count = half_lives_s.shape[0]
    set_width = COUNTS + half_life_count
    totals_at = rows.shape[0] - 2 * set_width
    now_s = max(load(rows, totals_at + LATEST), load(rows, totals_at + set_width + LATEST))

    for i in range(n):
        at = load(places, i) * 2 * set_width
        for h in range(half_life_count):
            expected = mean * _decayed_count(rows, at, h, load(half_lives_s, h), now_s)
            clicks = _decayed_count(rows, at + set_width, h, load(half_lives_s, h), now_s)
            ratio = (clicks + SMOOTHING) / (expected + SMOOTHING)
            store(out, (2 + h) * n + i, np.float32(0 if ratio == 1 else math.log(ratio)))
            store(
                out,
                (2 + half_life_count + h) * n + i,
                np.float32(math.log1p(expected) if expected else 0),
            )

        lasting_rate = load(out, (1 + half_life_count) * n + i)
        store(out, i, math.log(mean))
        # The fewer outside events an item has, the more its click rate tells.
        store(
            out,
            n + i,
            lasting_rate * min((load(rows, at + _CLICKS) + 1) / (load(events, i) + 1), 1.0),
        )
        # An item is promising rather than popular if it has twice the clicks that it should, and these are few.
        # The last row of `out` holds log(1 + expected) for the last half-life.
        is_promising = lasting_rate > _LOG_2 and load(out, len(out) - n + i) < 1
        store(strengths, i, support * is_promising)


@kernel
def write_click_lifts(
    of_items: F64, places: I64, rows: F64, parents: I64, mean: float, rates: F64, lifts: F64
) -> None:
    """Write clicks over expected clicks for each member of feed_sources.Groups. `rates` is scratch.

    The first n members have the rows of_items[places[i]] of @outcomes and get a lift of 1. The others have `rows`.

    parents: The member with the same value and no context. A member without a context is its own parent. Parents
        come first, so their smoothed click rates are in `rates` when they are needed.
    """
    for i in range(len(places)):
        at = load(places, i) * _WIDTH
        views = load(of_items, at + _VIEWS) + SMOOTHING / mean
        store(rates, i, (load(of_items, at + _CLICKS) + SMOOTHING) / views)
        store(lifts, i, 1.0)

    for i in range(len(places), len(parents)):
        at = (i - len(places)) * _WIDTH
        parent = load(parents, i)
        # Without a context, the mean rate is expected. With one, the rate without it is.
        expected = load(rows, at + _VIEWS) * (mean if parent == i else load(rates, parent))
        store(
            lifts, i, (load(rows, at + _CLICKS) + _GROUP_SMOOTHING) / (expected + _GROUP_SMOOTHING)
        )
        store(rates, i, mean * load(lifts, i))


@kernel
def write_means(values: F64, pairs: I64, ends: I64, out: F64) -> None:
    """Average the values of the members of feed_sources.Groups, by input and pair. out: float64[inputs * n].

    The members of input k end at ends[k], and are sorted by their pair. A pair without members gets 0.
    """
    at = 0
    n = len(out) // len(ends)
    for row in range(len(ends)):
        for i in range(n):
            total = 0.0
            first = at
            while at < load(ends, row) and load(pairs, at) == i:
                total += load(values, at)
                at += 1
            members = at - first
            store(out, row * n + i, total / members if members > 1 else total)


@kernel
def write_uncertainty(
    rows: F64, events: F64, mean: float, trial_views: float, deviations: F64, on_trial: Bool
) -> None:
    """Write the standard deviations of candidates' log odds, and which are on trial, given their rows of @outcomes.

    An item is on trial if it has fewer than `trial_views` views, no click and no other event.
    """
    unseen_deviation = _UNSEEN_DEVIATION * max(math.log(_HIGH_RATE / mean), 0.0)
    for i in range(len(events)):
        views = load(rows, i * _WIDTH + _VIEWS)
        clicks = load(rows, i * _WIDTH + _CLICKS)
        event_deviation = _DEVIATION / math.sqrt(SMOOTHING + load(events, i))
        store(
            deviations, i, event_deviation + unseen_deviation / math.sqrt(1 + views / _FIRST_VIEWS)
        )
        on_trial[i] = views < trial_views and clicks == 0 and load(events, i) == 0


@kernel
def write_inputs(x: F32, related: F32, scores: F32, offsets: I64, trust: float, out: F32) -> None:
    """Write the inputs of n candidates at the first position to `out`, float32[n * (OWN_INPUTS + k)].

    x: float32[k * n], the sources' inputs.
    related, scores: Become logarithms of a share among the candidates of a request, the scores by a softmax.
    offsets: Where each request's candidates begin, and the end.
    trust: The factor of the input from the scores.
    """
    n = related.shape[0]
    k = x.shape[0] // max(n, 1)
    width = OWN_INPUTS + k
    for request in range(offsets.shape[0] - 1):
        begin, end = load(offsets, request), load(offsets, request + 1)

        # Compute the denominators. The NEXT_EVENT column holds the softmax's numerators for now.
        top_score = -np.inf
        exp_sum = 0.0
        related_sum = 0.0
        for i in range(begin, end):
            top_score = max(top_score, load(scores, i))
        for i in range(begin, end):
            store(out, i * width + NEXT_EVENT, np.float32(math.exp(load(scores, i) - top_score)))
            exp_sum += load(out, i * width + NEXT_EVENT)
            related_sum += load(related, i)

        total_share = min((end - begin) / USUAL_CANDIDATES, 1.0)
        for i in range(begin, end):
            at = i * width
            share = total_share * load(out, at + NEXT_EVENT) / exp_sum
            store(out, at + POSITION, np.float32(0))
            store(
                out,
                at + NEXT_EVENT,
                np.float32(math.log(share + _SHARE_FLOOR) + _LOG_SHIFT) * trust,
            )
            share = total_share * load(related, i) / related_sum
            store(out, at + RELATED, np.float32(math.log(share + _SHARE_FLOOR) + _LOG_SHIFT))
            for j in range(k):
                store(out, at + OWN_INPUTS + j, load(x, j * n + i))
