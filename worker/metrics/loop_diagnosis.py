"""Rate a closed loop, and detect one that has collapsed or is no better than random.

A loop has *collapsed* if nearly all requests get the same few items first. Its *lift* is its relative gain over random
slates. Items are *unshown* if they are logged as impressions although users never see them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.worker.metrics.traffic import COUNTS, DEPTHS, EXPLORED, POSITIONS

if TYPE_CHECKING:
    from trilith.worker.metrics.earnings import Earnings
    from trilith.worker.metrics.traffic import Lift, Traffic

# It takes this many requests to show a collapse.
_LEAST_REQUESTS = 500
# It takes this many clicks to show that items are unshown.
_LEAST_CLICKS = 50
# It takes less evidence to explain a symptom than to raise a warning.
_LEAST_CLICKS_TO_EXPLAIN = 10
# In a smaller catalog, one item is often the best for everybody.
_LEAST_ITEMS = 5
# Without exploration, a loop has collapsed if its effective number of items is at most a tenth of its catalog. That
# limit is clipped to this range.
_MIN_COLLAPSE_LIMIT = 1.25
_MAX_COLLAPSE_LIMIT = 3.0
# An exploring loop has evidence for its favorite, so it has collapsed only if the top item has this share.
_COLLAPSED_TOP_SHARE = 0.98
# Positions seem unshown if they have this share of the impressions but at most this share of the clicks.
_UNSHOWN_IMPRESSION_SHARE = 0.6
_UNSHOWN_CLICK_SHARE = 0.01
# An interval that allows a larger lift needs more traffic, and is no reason to warn.
_SMALL_LIFT = 0.25
_UNSHOWN = (
    "candidates that were never shown are logged as impressions and trained on as negatives; send "
    "`places` with each request, or set serve.impressions.top to the number of items that you show"
)
_GREEDY = (
    "requests do not explore (no propensity is below 1), so other items get no chance; set "
    "`bandit: {item: ...}`, and send `places` with each request"
)
_BLIND = (
    "the features do not tell which item suits a request; add context features and `bandit: {item: ...}`, "
    "and check that feedback names the clicked item"
)
_NO_CLICKS = (
    "no clicks are joined; check that feedback has the request ID, the item and the label's action"
)


class LoopProblem(NamedTuple):
    """A problem of a closed loop, and its likely cause with the remedy."""

    text: str
    cause: str

    def __str__(self) -> str:
        return f"{self.text}; likely cause: {self.cause}"


def diagnose_closed_loop(earnings: Earnings | None) -> LoopProblem | None:
    """Return the symptoms of an unhealthy closed loop with their likely cause, or None."""
    if earnings is None:
        return None

    recent = earnings.recent()
    lift = current_lift(earnings)
    explores = bool(recent.sums[COUNTS, EXPLORED].any())
    items = round(earnings.catalog.estimate())

    symptoms = []
    is_gain_unproven = lift is None or lift.low <= 0
    if is_gain_unproven and _has_diversity_collapsed(recent, items, explores=explores):
        symptoms.append(
            f"The loop has collapsed: one of {items:,} items came first in "
            f"{recent.top_item_share:.0%} of the last {recent.ranked_requests:,} requests"
        )
    if lift is not None and lift.low <= 0 and lift.high < _SMALL_LIFT:
        symptoms.append(
            f"The loop shows no gain over random slates: the lift is {_format_interval(*lift)}"
        )

    clicked = earnings.recent(clicks=2 * _LEAST_CLICKS)
    if earnings.spec.logs_all:
        least_clicks = _LEAST_CLICKS_TO_EXPLAIN if symptoms else _LEAST_CLICKS
        if unshown := _diagnose_unshown_items(clicked, least_clicks):
            return LoopProblem(". ".join([*symptoms, unshown]), _UNSHOWN)
    if not symptoms:
        return None

    if not clicked.clicks:
        cause = _NO_CLICKS
    elif explores:
        cause = _BLIND
    else:
        cause = _GREEDY
    has_random_traffic = recent.ranked_requests != recent.requests
    if recent.clicks and not has_random_traffic:
        cause += ". If one item really is the best, serve.random_share will show a lift"
    return LoopProblem(". ".join(symptoms), cause)


def current_lift(earnings: Earnings) -> Lift | None:
    """Return the lift over all traffic, or that of recent traffic if their intervals do not overlap."""
    total = earnings.lift(is_recent=False)
    recent = earnings.lift(is_recent=True)
    has_changed = total and recent and (recent.high < total.low or recent.low > total.high)
    return recent if has_changed else total


def _has_diversity_collapsed(recent: Traffic, items: int, *, explores: bool) -> bool:
    share = recent.top_item_share
    effective = recent.effective_items
    has_evidence = recent.ranked_requests >= _LEAST_REQUESTS and items >= _LEAST_ITEMS
    if not share or not effective or not has_evidence:
        return False

    if explores:
        return share >= _COLLAPSED_TOP_SHARE
    return effective <= min(_MAX_COLLAPSE_LIMIT, max(_MIN_COLLAPSE_LIMIT, items / 10))


def _diagnose_unshown_items(recent: Traffic, least_clicks: int) -> str | None:
    """Return a description if most impressions are at positions that get almost no clicks, or else None."""
    # Both counts are cumulative over the position bins. The bins up to `last` have nearly all clicks.
    logged, clicks = recent.sums[:, POSITIONS].cumsum(axis=1)
    has_nearly_all_clicks = clicks >= (1 - _UNSHOWN_CLICK_SHARE) * clicks[-1]
    last = int(has_nearly_all_clicks.argmax())
    are_enough_shown = logged[last] >= (1 - _UNSHOWN_IMPRESSION_SHARE) * logged[-1]
    if clicks[-1] < least_clicks or are_enough_shown:
        return None

    top = f"{DEPTHS[last]} positions" if last else "position"
    return (
        f"Most logged candidates seem never to be shown: {clicks[last]:,.0f} of {clicks[-1]:,.0f} clicks "
        f"are in the first {top}, but only {logged[last] / logged[-1]:.0%} of the impressions"
    )


def assess_closed_loop(earnings: Earnings) -> tuple[bool | None, str]:
    """Return whether a loop is good, and why. Only a measured lift makes it good.

    The first value is False if the loop has a problem, and None if it has neither a problem nor a proven gain.
    """
    recent = earnings.recent()
    lift = current_lift(earnings)
    metrics = earnings.metrics()

    text = "The loop's requests still await their labels."
    if (value := metrics.get("loop_recent_value_per_request")) is not None:
        text = f"The loop earns a value of {value:,.4g} per request."
    elif (clicks := metrics["loop_recent_clicks_per_request"]) is not None:
        text = f"The loop earns {clicks:#.3g} clicks per request."

    if (problem := diagnose_closed_loop(earnings)) is not None:
        return False, f"{text} {problem}."
    if lift is None:
        has_random_traffic = recent.ranked_requests < recent.requests
        fix = "more random traffic" if has_random_traffic else "serve.random_share"
        return None, f"{text} Measuring its lift over random slates needs {fix}."
    text += f" Its lift over random slates is {_format_interval(*lift)}"
    return (True, f"{text}.") if lift.low > 0 else (None, f"{text}, which shows no gain yet.")


def _format_interval(value: float, low: float, high: float) -> str:
    return f"{value:+.0%} (95% interval {low:+.0%} to {high:+.0%})"
