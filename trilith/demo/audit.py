"""Verify the counts in the demo's last checkpoint, by counting the demo's past and live records again."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.demo.history import FILE
from trilith.demo.loop import stage_offsets, stage_records
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.joiner_marks import COUNTER, tally_kinds
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features.statistics import EVERY_ID
from trilith.model.fids import make_fid
from trilith.model.record_kinds import Kind, is_kind
from trilith.ps.state.counters import total_counts
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.base.arrays import I64, Bool
    from trilith.job.plan import Plan


@dataclass(frozen=True, slots=True)
class Audit:
    """A comparison of the logged records up to a checkpoint with the view counters in that checkpoint.

    A push updates these counters together with the embeddings, so a lost or repeated push shows as a mismatch.

    examples_logged: The number of examples in the historical data and the live stream.
    examples_applied: The number of views that the shard counted, minus the views whose labels had not arrived yet.
        It should equal `examples_logged`.
    views_miscounted: The error in the total of all views, plus the errors of all items' counters. It should be 0.
    user_arrivals: The index of each user's first example, ascending.
    users_admitted: The number of user embeddings that were created.
    new_items: The number of items that occur in live examples, but not in the historical data.
    new_item_clicks: The share of live clicks that went to those items, or None if there were no clicks.
    """

    examples_logged: int
    examples_applied: int
    views_miscounted: int
    user_arrivals: I64
    users_admitted: int
    new_items: int
    new_item_clicks: float | None


def audit_checkpoint(plan: Plan, folder: Path) -> Audit | None:
    """Compare the newest checkpoint with the history and the event log in the job's folder.

    Returns None if there is no checkpoint, or if an operator made the job skip records.
    """
    features = plan.examples.features
    if plan.store is None or features.statistics is None:
        return None
    location = open_location(plan.store.url)
    manifest = CheckpointCatalog(location).newest_intact()
    if manifest is None or manifest.skips:
        return None

    [shard] = restore_shards(location, manifest, plan.shards, shards=1)
    by_name = {feature.name: feature for feature in features.fid_features}
    past_users, past_items, past_us = _read_history(
        folder, stage_records(manifest.positions, "history")
    )
    live = _read_live(folder, stage_offsets(manifest.positions, "live"))
    # The joiner logs an impression twice: as a VIEW at once, and as a JOINED example when its label is known. The
    # counters count the views, and each event of the history.
    live_users, labeled_items, clicks, _ = live[Kind.JOINED].T
    _, viewed_items, _, viewed_us = live[Kind.VIEW].T
    users = np.concatenate([past_users, live_users])
    views = np.concatenate([past_items, viewed_items])
    views_us = np.concatenate([past_us, viewed_us])

    table = shard.table(features.statistics.table)
    rows = table.export()
    # The counts have the shape [rows, windows, kinds of count]. The demo counts only views, and its last window
    # covers the whole run.
    counted = total_counts(features.statistics.rule, rows.weights)[:, -1, 0]
    counted_by_fid = Counter(dict(zip(rows.fids.tolist(), counted.tolist(), strict=True)))
    total_views = counted_by_fid[int(EVERY_ID)]

    slot = by_name["item"].slot
    [ttl_s] = [policy.ttl_s for policy in table.spec.slots if policy.slot == slot]
    unexpired_since_us = 0 if ttl_s is None else (table.clock_s - ttl_s + 1) * 10**6
    item_errors = count_item_errors(
        lambda item: counted_by_fid[make_fid(slot, item)], views, views_us >= unexpired_since_us
    )

    unlabeled_views = len(viewed_items) - len(labeled_items)
    is_new = ~np.isin(labeled_items, past_items)
    _, first_example_of_user = np.unique(users, return_index=True)
    return Audit(
        examples_logged=len(users),
        examples_applied=int(total_views) - unlabeled_views,
        views_miscounted=int(abs(total_views - len(views)) + item_errors),
        user_arrivals=np.sort(first_example_of_user),
        users_admitted=shard.table(by_name["user"].table).counter().rows_admitted,
        new_items=len(np.unique(labeled_items[is_new])),
        new_item_clicks=float(clicks[is_new].sum() / clicks.sum()) if clicks.any() else None,
    )


def count_item_errors(counted: Callable[[int], float], views: I64, is_recent: Bool) -> int:
    """Return the number of views that the items' counters have lost or repeated.

    counted: Returns the value of an item's counter.
    views: The item of each logged view.
    is_recent: Marks the views within the last TTL. A counter may lack the others, because it expires with its item.
    """
    items, places, most = np.unique(views, return_inverse=True, return_counts=True)
    fewest = np.bincount(places[is_recent], minlength=len(items))
    counts = np.array([counted(item) for item in items.tolist()])
    return int(np.abs(counts - counts.clip(fewest, most)).sum())


def _read_history(folder: Path, end: int) -> tuple[I64, I64, I64]:
    """Return the users, the items and the times of the history's first `end` events."""
    names = ["user", "item", "event_ts_us"]
    with pa.ipc.open_file(str(folder / FILE)) as reader:
        batches = (reader.get_batch(n) for n in range(reader.num_record_batches))
        table = pa.Table.from_batches([batch.select(names) for batch in batches])
    users, items, times_us = (table[name].to_numpy()[:end] for name in names)
    return users, items, times_us


def _read_live(folder: Path, ends: dict[str, int]) -> dict[Kind, I64]:
    """Read the live stream up to the offsets in `ends`, and return its labeled examples and its views, by record kind.

    Each array is int64[n, 4], with the columns user, item, click and event_ts_us.
    """
    names = ("user", "item", "click", "event_ts_us")
    by_kind = {kind: [np.empty((0, len(names)), np.int64)] for kind in (Kind.JOINED, Kind.VIEW)}
    source = LogSource(folder / "events" / "examples", [*names, COUNTER], follow=False)
    for partition, end in ends.items():
        for chunk in source.read(partition, 0):
            for kind, parts in by_kind.items():
                rows = (chunk.offsets < end) & is_kind(tally_kinds(chunk.columns), kind)
                if rows.any():
                    columns = [parse_numbers(chunk.columns.column(name)).values for name in names]
                    parts.append(np.nan_to_num(np.stack(columns, 1)[rows]).astype(np.int64))
    return {kind: np.concatenate(parts) for kind, parts in by_kind.items()}
