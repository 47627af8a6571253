"""The text of the demo's headline, findings and next steps, shared by the terminal and the report.

`summary` comes from summary.summarize(), and has None for what the run did not measure. A tile's `good` is True or
False if the tile is a check, and None if it only informs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.tools.report.page import Tile
from trilith.worker.metrics.verdict import Verdict

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.demo.summary import Number

NEXT_STEPS = (
    ("trilith init FILE", "Write a job file for your own data."),
    ("trilith.Model", "Train and predict on a DataFrame in Python."),
    ("examples/quickstart.ipynb", "Follow the same steps in a notebook."),
    ("examples/closed-loop.yaml", "Serve a model that trains on its own feedback."),
)
# The p99 staleness that the demo should achieve on two cores, while its shard is up.
STALENESS_BAR_S = 2.0
# The least gain over the frozen copy that shows live training. The check needs enough live examples, and
# enough seconds for the site's items and their popularity to change.
GAIN_BAR = 0.04
_LEAST_EXAMPLES = 4_000
_LEAST_LIVE_S = 12.0


def headline(summary: Mapping[str, Number]) -> Verdict:
    """Describe the run in one sentence, or list the checks that failed."""
    if failed := [tile.name for tile in finding_tiles(summary) if tile.good is False]:
        return Verdict(False, f"These checks failed: {', '.join(failed)}.")
    if summary["outage_s"] is None:
        return Verdict(None, f"The demo was stopped after {summary['examples']:,} examples.")
    return Verdict(
        True,
        f"One job caught up on {_millions(summary['history_events'])} events in "
        f"{summary['history_s']:.1f} s, went live with {_millions(summary['history_rows'])} "
        "embeddings, and kept serving when its shard was killed.",
    )


def finding_tiles(summary: Mapping[str, Number]) -> tuple[Tile, ...]:
    """Describe what the run has shown, in the order of its phases."""
    expired = f"{summary['rows_expired']:,} expired"
    return (
        _filtering_tile(summary),
        Tile("Expiry", expired, "Idle users and retired items lost their embeddings."),
        _earnings_tile(summary),
        _new_items_tile(summary),
        _sync_tile(summary),
        _staleness_tile(summary),
        _recovery_tile(summary),
        exactly_once_tile(summary),
    )


def _millions(count: Number) -> str:
    return f"{count / 1e6:.1f} million" if count and count >= 1e6 else f"{count:,}"


def _not_measured(name: str) -> Tile:
    return Tile(name, "not measured", "The run ended too early.")


def _filtering_tile(summary: Mapping[str, Number]) -> Tile:
    name = "Frequency filter"
    seen = summary["user_ids_seen"]
    admitted = summary["user_rows_admitted"]
    if not seen or admitted is None:
        return _not_measured(name)
    return Tile(
        name,
        f"{max(0, seen - admitted):,} rare IDs",
        f"Of {seen:,} user IDs, these got no embedding.",
    )


def _earnings_tile(summary: Mapping[str, Number]) -> Tile:
    name = "Clicks per request"
    gain = summary["final_gain_over_frozen"]
    live = summary["live_clicks_per_request"]
    random = summary["random_clicks_per_request"]
    if not (live and random):
        return _not_measured(name)

    value = f"{live:.2f}"
    note = f"{live / random - 1:+.0%} against random ranking."
    live_examples = (summary["examples"] or 0) - (summary["history_events"] or 0)
    live_s = (summary["elapsed_s"] or 0) - (summary["frozen_at_s"] or 0)
    if gain is None or live_examples < _LEAST_EXAMPLES or live_s < _LEAST_LIVE_S:
        return Tile(name, value, f"{note} Run longer to compare with a frozen copy.")
    note += f" It ends {gain:+.0%} against a frozen copy."
    return Tile(name, value, note, good=live > random and gain >= GAIN_BAR)


def _new_items_tile(summary: Mapping[str, Number]) -> Tile:
    name = "New items"
    share = summary["new_item_click_share"]
    if share is None:
        return _not_measured(name)
    return Tile(
        name,
        f"{summary['new_items']:,} added",
        f"They arrived live, and got {share:.0%} of the clicks.",
    )


def _sync_tile(summary: Mapping[str, Number]) -> Tile:
    rows = summary["live_rows_per_sync"]
    size = summary["live_bytes_per_sync"]
    held = summary["rows"]
    if not (rows and size and held):
        return _not_measured("Sync")
    return Tile(
        "Sync",
        f"{rows:,.0f} changed rows",
        f"The average live sync sent 1 row in {held / rows:,.0f} ({formatting.format_bytes(size)}).",
    )


def _staleness_tile(summary: Mapping[str, Number]) -> Tile:
    name = "Staleness, p99"
    stale_s = summary["steady_staleness_p99_s"]
    if stale_s is None:
        return _not_measured(name)
    return Tile(
        name,
        formatting.format_seconds(stale_s),
        f"The limit is {STALENESS_BAR_S:g} s. The shard's recovery is left out.",
        good=stale_s <= STALENESS_BAR_S,
    )


def _recovery_tile(summary: Mapping[str, Number]) -> Tile:
    name = "Killed shard"
    errors = summary["predict_errors"]
    if summary["outage_s"] is None:
        return _not_measured(name)
    return Tile(
        name,
        f"{errors:,} failed requests",
        f"{summary['outage_requests']:,} requests were served in the {summary['outage_s']:.1f} s outage.",
        good=errors == 0,
    )


def exactly_once_tile(summary: Mapping[str, Number]) -> Tile:
    """Describe whether the shard's counters match the history and the event log."""
    name = "Exactly once"
    logged = summary["examples_logged"]
    applied = summary["examples_applied"]
    miscounted = summary["views_miscounted"]
    if logged is None or applied is None or not (logged or applied or miscounted):
        return _not_measured(name)
    if applied != logged or miscounted:
        note = f"The log has {logged:,} examples, and {miscounted:,} item views are miscounted."
        return Tile(name, f"{applied:,} applied", note, good=False)
    note = f"The shard's counters match all {logged:,} examples."
    return Tile(name, "0 lost, 0 repeated", note, good=True)
