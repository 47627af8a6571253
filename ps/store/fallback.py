"""Describe what is lost by using an older checkpoint because the newer ones are damaged."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import (
    format_count,
    format_elapsed,
    format_timestamp,
    summarize_reasons,
)
from trilith.base.units import WarningMessage
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.names import manifest_name

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.inventory import Inventory
    from trilith.ps.store.manifest import Manifest


def describe_fallback(
    url: str, inventory: Inventory, newest: Cursor, used: Manifest, damaged: Collection[str]
) -> WarningMessage:
    """Return the warning that the checkpoint `used` stands in for `newest`. `damaged` lists the corrupt files."""
    # The newest checkpoint whose manifest is readable lies between the two, and may be either of them.
    readable = inventory.newest_manifest or used

    faults = []
    if readable.at != newest:
        faults.append(f"{manifest_name(newest)} is damaged")
    if readable.at != used.at:
        faults += _describe_faults(inventory, readable, damaged)

    # The loss can be measured only up to that readable manifest.
    if readable.at == used.at:
        loss = f"all training after {format_timestamp(used.created_us)}"
    elif readable.at == newest:
        loss = _describe_loss(readable, used)
    else:
        loss = f"at least {_describe_loss(readable, used)}"

    return WarningMessage(
        f"checkpoint {newest.epoch} of store {url} cannot be restored: {summarize_reasons(faults)}. "
        f"Using the older checkpoint {used.at.epoch}, which lacks {loss}. Run ps-admin snapshot "
        "verify and restore the listed files from a backup, or let the job train on those records "
        "again if its source still has them"
    )


def _describe_loss(newer: Manifest, older: Manifest) -> str:
    """Describe the records and the time between two checkpoints."""
    # A rollback between the two checkpoints can make a difference negative.
    records = max(0, sum(newer.positions.values()) - sum(older.positions.values()))
    saved_s = max(0, newer.created_us - older.created_us) / 1e6
    events_s = (newer.event_ts_us - older.event_ts_us) / 1e6

    times = f"it was saved {format_elapsed(saved_s)} earlier"
    if older.event_ts_us and events_s > 0:
        times = f"{format_elapsed(events_s)} of event time; {times}"
    return f"{format_count(records, 'record')} ({times})"


def _describe_faults(
    inventory: Inventory, manifest: Manifest, damaged: Collection[str]
) -> list[str]:
    missing = set(inventory.missing_files(manifest))
    faults = [
        f"{name} is {'missing' if name in missing else 'damaged'}"
        for name in manifest_file_names(manifest)
        if name in missing or name in damaged
    ]
    # A catalog caches manifests, so the inventory may have one whose file was damaged later.
    return faults or [f"{manifest_name(manifest.at)} is damaged"]
