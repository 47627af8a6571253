"""The text of the demo's findings and next steps, shared by the terminal and the report."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.demo.earnings import RANKINGS
from trilith.tools.report.page import Tile

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.demo.summary import Number

NEXT_STEPS = (
    ("trilith init FILE", "Write a job file for your own data."),
    ("trilith.Model", "Train and predict on a DataFrame in Python."),
    ("examples/quickstart.ipynb", "Follow the same steps in a notebook."),
    ("examples/closed-loop.yaml", "Serve a model that trains on its own feedback."),
)
_TOO_SHORT = "the run was too short; try --seconds 10"


def finding_tiles(summary: Mapping[str, Number]) -> tuple[Tile, ...]:
    """Describe the clicks earned, frequency filtering, expiry, sync, recovery and the exactly-once check."""
    return (
        _earnings_tile(summary),
        _filtering_tile(summary),
        Tile(
            "Expiry",
            f"{summary['rows_expired']:,} expired",
            f"{summary['rows']:,} of {summary['rows_admitted']:,} embeddings are still in use",
        ),
        _sync_tile(summary),
        _recovery_tile(summary),
        exactly_once_tile(summary),
    )


def _earnings_tile(summary: Mapping[str, Number]) -> Tile:
    live, frozen, random, oracle = (summary[f"{name}_clicks_per_request"] for name in RANKINGS)
    if not (live and frozen and random and oracle):
        return Tile("Clicks earned", "not measured", _TOO_SHORT)
    return Tile(
        "Clicks earned",
        f"{live:.2f} per request",
        f"{live / random - 1:+.0%} against random ranking, and {live / frozen - 1:+.0%} against the model "
        f"frozen at {summary['frozen_at_s']:.0f} s; an oracle earns {oracle:.2f}",
    )


def _filtering_tile(summary: Mapping[str, Number]) -> Tile:
    name, seen = "Frequency filter", summary["user_ids_seen"]
    if not seen:
        return Tile(name, "not measured", _TOO_SHORT)
    return Tile(
        name,
        f"{seen:,} user IDs",
        f"only {summary['user_rows_admitted']:,} embeddings were created for them",
    )


def _sync_tile(summary: Mapping[str, Number]) -> Tile:
    rows, size = summary["rows_per_sync"], summary["bytes_per_sync"]
    if rows is None or size is None:
        return Tile("Sync", "not measured", _TOO_SHORT)
    return Tile(
        "Sync",
        f"{summary['syncs']:,} versions",
        f"{rows:,.0f} changed rows and {size / 1e3:,.1f} kB each; updates were served after "
        f"{formatting.format_seconds(summary['staleness_p99_s'])} (p99)",
    )


def _recovery_tile(summary: Mapping[str, Number]) -> Tile:
    name, errors = "Killed shard", summary["predict_errors"]
    if summary["outage_s"] is None:
        return Tile(name, "not measured", _TOO_SHORT)
    return Tile(
        name,
        f"{errors:,} errors",
        f"{summary['outage_requests']:,} requests were served during the {summary['outage_s']:.1f} s "
        f"outage; the shard was restored from its checkpoint and replayed "
        f"{summary['records_replayed']:,} records",
        errors == 0,
    )


def exactly_once_tile(summary: Mapping[str, Number]) -> Tile:
    """Describe whether the shard's counters match the event log."""
    name, logged, applied = "Exactly once", summary["examples_logged"], summary["examples_applied"]
    miscounted = summary["views_miscounted"]
    if not (logged or applied or miscounted):
        return Tile(name, "not measured", _TOO_SHORT)
    views = f"{miscounted:,} item views were miscounted by the shard"
    if applied is None:
        return Tile(name, f"{logged:,} examples", views, miscounted == 0)
    return Tile(
        name,
        f"{applied:,} applied",
        f"the event log holds {logged:,} examples; {views}",
        applied == logged and miscounted == 0,
    )
