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
    from pathlib import Path

    from trilith.base.arrays import I64
    from trilith.job.plan import Plan


@dataclass(frozen=True, slots=True)
class Audit:
    """A comparison of the logged records up to a checkpoint with the view counters in that checkpoint.

    A push updates these counters together with the embeddings, so a lost or repeated push shows as a mismatch.

    examples_logged: The number of examples in the historical data and the live stream.
    examples_applied: The number of views that the shard counted, minus the views whose labels had not arrived yet.
        It should equal `examples_logged`.
    views_miscounted: The error in the total of all views, plus the views by which items' counters exceed the log. It
        should be 0.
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
    past_users, past_items = _read_history(folder, stage_records(manifest.positions, "history"))
    live = _read_live(folder, stage_offsets(manifest.positions, "live"))
    # The joiner logs an impression twice: as a VIEW at once, and as a JOINED example when its label is known. The
    # counters count the views, and each event of the history.
    live_users, labeled_items, clicks = live[Kind.JOINED].T
    _, viewed_items, _ = live[Kind.VIEW].T
    users = np.concatenate([past_users, live_users])
    items, views = np.unique(np.concatenate([past_items, viewed_items]), return_counts=True)

    slot = by_name["item"].slot
    rows = shard.table(features.statistics.table).export()
    # The counts have the shape [rows, windows, kinds of count]. The demo counts only views, and its last window
    # covers the whole run.
    counted = total_counts(features.statistics.rule, rows.weights)[:, -1, 0]
    counted_by_fid = Counter(dict(zip(rows.fids.tolist(), counted.tolist(), strict=True)))
    total_views = counted_by_fid[int(EVERY_ID)]
    # An item's counter expires with the item, so it may be too low, but never too high.
    excess_views = sum(
        max(counted_by_fid[make_fid(slot, item)] - logged, 0)
        for item, logged in zip(items.tolist(), views.tolist(), strict=True)
    )

    unlabeled_views = len(viewed_items) - len(labeled_items)
    is_new = ~np.isin(labeled_items, past_items)
    _, first_example_of_user = np.unique(users, return_index=True)
    return Audit(
        examples_logged=len(users),
        examples_applied=int(total_views) - unlabeled_views,
        views_miscounted=int(abs(total_views - views.sum()) + excess_views),
        user_arrivals=np.sort(first_example_of_user),
        users_admitted=shard.table(by_name["user"].table).counter().rows_admitted,
        new_items=len(np.unique(labeled_items[is_new])),
        new_item_clicks=float(clicks[is_new].sum() / clicks.sum()) if clicks.any() else None,
    )


def _read_history(folder: Path, end: int) -> tuple[I64, I64]:
    """Return the users and the items of the history's first `end` events."""
    with pa.ipc.open_file(str(folder / FILE)) as reader:
        batches = (reader.get_batch(n) for n in range(reader.num_record_batches))
        table = pa.Table.from_batches([batch.select(["user", "item"]) for batch in batches])
    return table["user"].to_numpy()[:end], table["item"].to_numpy()[:end]


def _read_live(folder: Path, ends: dict[str, int]) -> dict[Kind, I64]:
    """Read the live stream up to the offsets in `ends`, and return its labeled examples and its views, by record kind.

    Each array is int64[n, 3], with the columns user, item and click.
    """
    names = ("user", "item", "click")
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
