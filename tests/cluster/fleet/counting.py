"""A job that counts, so that what it must come to is known for any place in its stream."""

from __future__ import annotations

import json
from collections import Counter
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.deleted_ids import USERS
from trilith.model.fids import integer_fids, slot_prefix
from trilith.ps.client import RoutingClient
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.ps.store.removals.ranges import union_ranges
from trilith.recommend.model.kernels.merges import HISTORY_EVENTS
from trilith.recommend.model.tables import ITEMS, as_float64

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from trilith.base.arrays import I64, U64
    from trilith.job.plan import Plan
    from trilith.ps.block.block import TableDelta
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.stream import Positions

USER_SLOT, ITEM_SLOT = 1, 2
COLUMNS = {"user_id": USER_SLOT, "item_id": ITEM_SLOT}
LABEL = "click"
# All of the stream lies in two panes of its window.
STATISTICS_OF_ITEMS = {"of": ["item"], "windows": ["3650d"]}
# Only what is learned from comes in so many rows at once; whoever asks for predictions does not wait.
_RESTED = """
import threading

def unchanged(item_id):
    if len(item_id) > 32:
        threading.Event().wait({rest_s} * len(item_id) / 64)
    return item_id
"""


def write_job(folder: Path, *, rest_s: float = 0.0, **sections: Any) -> Path:
    """A file of a counting job without end that publishes and saves often. sections: added, or replaced. rest_s: for each
    64 records, however many are prepared at once, so that a job that is only waited for leaves the processor to others.
    """
    job = {
        "job": "counts",
        "source": {"format": "synthetic", "partitions": 4},
        "features": [
            {"name": "user", "kind": "categorical", "slot": USER_SLOT, "column": "user_id"},
            {"name": "item", "kind": "categorical", "slot": ITEM_SLOT, "column": "item_id"},
        ],
        "model": {"kind": "counting"},
        "train": {"active_workers": "all"},
        "serve": {"listen": "127.0.0.1:0", "sync_interval": "200ms"},
        "store": {
            "url": "kept",
            "checkpoint_every": "500ms",
            "keep": {"checkpoints": 20, "history": None},
        },
        **sections,
    }
    if rest_s:
        (folder / "rested.py").write_text(_RESTED.format(rest_s=rest_s))
        rested = {"function": "rested:unchanged", "of": {"item_id": "number"}}
        job["computed"] = {"rested" if "candidates" in job else "item_id": rested}
    file = folder / "job.yaml"
    file.write_text(json.dumps(job))
    return file


def newest(folder: Path, store: str | None = None) -> Manifest:
    """The newest checkpoint of the job in a folder. store: its URL, where it is elsewhere."""
    manifest = CheckpointCatalog(open_location(store or str(folder / "kept"))).newest_intact()
    assert manifest is not None
    return manifest


def counts(folder: Path, plan: Plan, manifest: Manifest, store: str | None = None) -> Counter[int]:
    """The weights of a checkpoint, by fid. store: see newest()."""
    found: Counter[int] = Counter()
    for name, rows in _tables(folder, plan, manifest, store):
        if name not in manifest.description.state_tables:
            _add(found, rows.fids, rows.weights[:, 0])
    return +found


def item_statistics(
    folder: Path, plan: Plan, manifest: Manifest, store: str | None = None
) -> tuple[Counter[int], Counter[int]]:
    """The views and clicks of items that the statistics of a checkpoint tell, by fid; of a job with STATISTICS_OF_ITEMS."""
    views: Counter[int] = Counter()
    clicks: Counter[int] = Counter()
    statistics = plan.examples.features.statistics
    assert statistics is not None
    begin = statistics.rule.layout.counts_at
    for name, rows in _tables(folder, plan, manifest, store):
        if name == statistics.table:
            of_items = rows.fids >> 48 == ITEM_SLOT
            fids, words = rows.fids[of_items], rows.weights[of_items].view(np.uint32)
            for outcome, found in enumerate((views, clicks)):
                panes = words[:, begin + 2 * outcome : begin + 2 * outcome + 2]
                _add(found, fids, panes.sum(axis=1))
    return +views, +clicks


def item_events(tables: Iterable[TableDelta]) -> Counter[int]:
    """Return each item's undecayed count from a recommender's @items table, after checking their total."""
    found: Counter[int] = Counter()
    for rows in tables:
        _add(found, rows.fids, as_float64(np.ascontiguousarray(rows.weights))[:, -1])
    for total, count in found.most_common(1):
        del found[total]
        assert count == found.total()
    return found


def recommender_events(folder: Path, plan: Plan, manifest: Manifest) -> tuple[Counter[int], ...]:
    """Return the events of each item and of each user, according to a recommender's state in a checkpoint."""
    tables = list(_tables(folder, plan, manifest, None))
    users: Counter[int] = Counter()
    for name, rows in tables:
        if name == USERS:
            _add(users, rows.fids, rows.weights.view(np.uint32)[:, HISTORY_EVENTS])
    return item_events(rows for name, rows in tables if name == ITEMS), users


def restored_client(folder: Path, plan: Plan, manifest: Manifest) -> RoutingClient:
    """Return a client of the restored shards of a checkpoint."""
    specs = plan.shard_specs(len(manifest.shards))
    return RoutingClient(restore_shards(open_location(str(folder / "kept")), manifest, specs))


def _tables(
    folder: Path, plan: Plan, manifest: Manifest, store: str | None
) -> Iterator[tuple[str, TableDelta]]:
    specs = plan.shard_specs(len(manifest.shards))
    for shard in restore_shards(open_location(store or str(folder / "kept")), manifest, specs):
        for spec in shard.spec.tables:
            yield spec.name, shard.table(spec.name).export()


def _add(found: Counter[int], fids: U64, numbers: np.ndarray) -> None:
    for key, number in zip(fids.tolist(), numbers.tolist(), strict=True):
        found[key] += number


class Occurrences:
    """How often fids occur in a plan's stream; what was read of it once is remembered."""

    def __init__(self, plan: Plan) -> None:
        self._source = plan.source
        # By partition, the ids of each column, chunk by chunk.
        self._read: dict[str, list[tuple[I64, ...]]] = {}

    def up_to(self, positions: Positions, skips: Skips | None = None) -> Counter[int]:
        """Of every fid, up to these positions, but for what is left out."""
        found: Counter[int] = Counter()
        for partition, end in positions.items():
            is_counted = np.ones(end, dtype=bool)
            for begin, beyond in union_ranges(skips or {}).get(partition, ()):
                is_counted[begin:beyond] = False
            columns = self._columns(partition, end)
            for slot, column in zip(COLUMNS.values(), columns, strict=False):
                _count(found, slot, column[:end][is_counted])
        return found

    def of_items(self, positions: Positions) -> tuple[Counter[int], Counter[int]]:
        """How often items were shown up to these positions, and how often clicked."""
        views: Counter[int] = Counter()
        clicks: Counter[int] = Counter()
        for partition, end in positions.items():
            _, items, clicked = (column[:end] for column in self._columns(partition, end))
            _count(views, ITEM_SLOT, items)
            _count(clicks, ITEM_SLOT, items[clicked > 0])
        return views, clicks

    def _columns(self, partition: str, end: int) -> list[I64]:
        parts = self._read.setdefault(partition, [])
        known = sum(len(part[0]) for part in parts)
        if known < end:
            for chunk in self._source.read(partition, known):
                names = [*COLUMNS, *{LABEL}.intersection(chunk.columns.schema.names)]
                parts.append(tuple(chunk.columns.column(name).to_numpy() for name in names))
                if chunk.span.end >= end:
                    break
        if not parts:
            return [np.zeros(0, np.int64) for _ in (*COLUMNS, LABEL)]
        return [np.concatenate(column) for column in zip(*parts, strict=True)]


def _count(found: Counter[int], slot: int, ids: I64) -> None:
    """Add the fids of ids of a feature."""
    some, times = np.unique(ids, return_counts=True)
    fids = integer_fids(slot_prefix("ids", slot), some)
    for key, count in zip(fids.tolist(), times.tolist(), strict=True):
        found[key] += count
