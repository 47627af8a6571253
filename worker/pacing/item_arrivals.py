"""Keep new items reachable when workers take turns, and when a worker repeats batches after a shard failure.

A feed finds new items to explore in the table @arrivals. Each new item takes the next number from a shared counter,
and that number selects a page, which is a row of limited capacity. An item that is on no page is never explored. This
module chooses other pages in the two cases in which the counter misleads a worker (docs/design/retrieval.md#feed):

- Workers that take turns read the counter at the same time, and would overfill one page.
- A shard that was restored from a checkpoint lags behind the others, so workers repeat the batches that it lost. Their
  items get other numbers than the first time. Only the lagging shards apply a repeated batch, so an item whose page
  was lost could get a page on a shard that ignores the push.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.entries import fids_to_values
from trilith.model.fids import is_anonymous
from trilith.model.recommender.exposure import ARRIVALS, OUTCOMES, PAGE_ITEMS, item_arrival_count
from trilith.model.recommender.kernels.merges import FIRST
from trilith.model.recommender.tables import as_float64, pack_entries
from trilith.model.recommender.updates import concat_updates
from trilith.ps.client import RoutingClient
from trilith.ps.messages import StateUpdate
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.worker.pacing.turn_client import TurnTakingClient

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.model.recommender.exposure import Exposure
    from trilith.ps.stream import Positions, Spans
    from trilith.worker.pacing.turn_client import StateUpdates

# A scan reads about this many pages from each shard at once. It ends at the first such range that is past the
# counter and empty, so the range must be too large to fall on lagging shards alone by chance.
_PAGES_PER_SHARD = 512


class ItemArrivals:
    """Corrects the updates of @arrivals that Exposure.count_impressions() computes from the counter."""

    def __init__(self, client: RoutingClient, exposure: Exposure, share: float) -> None:
        """Create the object for a learner's client. If the workers take turns, install a hook in that client.

        share: The fraction of the job's partitions that this worker reads.
        """
        self._learner_client, self._client = client, RoutingClient(client.shards)
        self._exposure = exposure
        # The fraction of a page's free places that this worker may fill. The rest is for other workers and later items.
        self._quota = min(share / client.workers, 0.5)
        # The shards that lagged at the latest scan of the pages, and the sorted items that the scan found.
        self._scanned_for: list[int] = []
        self._listed = np.empty(0)
        # The page key of each free place on those shards, best first, and how many of the places have been used.
        self._free_places = np.empty(0, np.uint64)
        self._used_places = 0
        if isinstance(client, TurnTakingClient):
            client.revise = self._renumber_in_turn

    def relist(
        self, spans: Spans, items: U64, event_ts_us: I64, updates: dict[str, StateUpdate]
    ) -> dict[str, StateUpdate]:
        """Return a batch's updates. If it is repeated, put its unlisted new items into free places on lagging shards.

        items, event_ts_us: The item and the time of each of the batch's records.
        """
        if not (lagging := self._lagging_shards(spans)):
            return updates
        # FIRST holds the time of an item's first record plus 1, or 0 if the shard has not seen the item. So an item is
        # new if a lagging shard has not seen it, or if another shard first saw it at the time of one of these records.
        first_seen = as_float64(self._client.pull({OUTCOMES: items})[OUTCOMES])[:, FIRST]
        times_s = event_ts_us / 1e6
        is_new = first_seen == np.where(self._is_on(lagging, items), 0, times_s + 1)
        rows = np.flatnonzero(is_new & ~is_anonymous(items))
        new, first = np.unique(fids_to_values(items[rows]) + 1.0, return_index=True)
        times_s = times_s[rows[first]]
        if len(new) and lagging != self._scanned_for:
            self._scan_pages(lagging, times_s.min())
        is_lost = self._listed.searchsorted(new) == self._listed.searchsorted(new, "right")
        keys = self._free_places.take(self._used_places + np.arange(is_lost.sum()), mode="wrap")
        self._used_places += len(keys)
        if (uncounted := len(new) - len(updates[ARRIVALS].fids)) > 0:
            # count_impressions() misses repeated items whose records are out of order. A lagging counter needs them.
            entry = np.array([[times_s.max(), uncounted, 0]]).view(np.float32)
            counted = StateUpdate(self._exposure.global_counter_keys[1:], entry)
            updates = concat_updates(updates, {OUTCOMES: counted})
        return updates | {ARRIVALS: StateUpdate(keys, pack_entries(new[is_lost], times_s[is_lost]))}

    def is_counted(self, spans: Spans) -> bool:
        """Return whether a batch is repeated, and the counter already includes its new items."""
        lagging = self._lagging_shards(spans)
        return bool(lagging) and not self._is_on(lagging, self._exposure.global_counter_keys)[1]

    def _scan_pages(self, lagging: list[int], since_s: float) -> None:
        """Find the listed items, and order the lagging shards' free places for items first seen at `since_s` or later."""
        count, size = self._read_counter(self._client), _PAGES_PER_SHARD * len(self._client.shards)
        # If the counter's own shard lags, the other shards have pages beyond the count.
        parts = [self._read_pages(np.arange(size))]
        while parts[-1].any() or len(parts) * size * PAGE_ITEMS <= count:
            parts.append(self._read_pages(np.arange(size) + len(parts) * size))
        stored = np.concatenate(parts)
        items, latest_s = stored[:, ::2], stored[:, 1::2].max(axis=1)
        used = np.flatnonzero(items[:, 0])
        last = used.max(initial=max(count - 1, 0) // PAGE_ITEMS)
        first_recent = used[latest_s[used] < since_s].max(initial=0)
        keys = self._exposure.page_keys(np.arange(len(stored)))
        pages, places = np.nonzero((items == 0) & self._is_on(lagging, keys)[:, None])
        filled = np.count_nonzero(items, axis=1)[pages]
        is_over_quota = places - filled >= (2 * PAGE_ITEMS - filled) * self._quota
        # Prefer pages that requests can sample, then places within the quota, then the pages written since `since_s`,
        # then the emptiest page, and then the newest. lexsort() takes these criteria in reverse order.
        order = np.lexsort(
            (-pages, places, pages < first_recent, is_over_quota, np.maximum(pages, last))
        )
        self._listed, self._free_places = np.sort(items[items > 0]), keys[pages[order]]
        self._scanned_for, self._used_places = lagging, 0

    def _renumber_in_turn(self, spans: Spans, updates: StateUpdates) -> StateUpdates:
        """Wait for all earlier batches, and then renumber a push's new items. Leave a repeated batch to relist()."""
        client, arrivals = self._learner_client, updates.get(ARRIVALS)
        # Renumbering must wait for the other workers, so skip it if their new items fit into a row's PAGE_ITEMS spare
        # places. Assume that each of those workers has as many new items as this batch.
        if arrivals is None or len(arrivals.fids) * (client.workers - 1) <= PAGE_ITEMS:
            return updates
        if self._lagging_shards(spans):
            return updates
        client.wait_for_others()
        numbers = self._read_counter(client) + np.arange(len(arrivals.fids))
        keys = self._exposure.page_keys(numbers // PAGE_ITEMS)
        return {**updates, ARRIVALS: StateUpdate(keys, arrivals.rows)}

    @cached_property
    def _offsets_at_start(self) -> tuple[Positions, ...]:
        return self._client.positions_by_shard()

    def _lagging_shards(self, spans: Spans) -> list[int]:
        """Return the shards that lack a batch if some other shard has applied it, and otherwise none."""
        lagging = [
            shard
            for shard, offsets in enumerate(self._offsets_at_start)
            if any(span.end > offsets.get(span.partition, 0) for span in spans)
        ]
        return lagging if len(lagging) < len(self._client.shards) else []

    def _is_on(self, shards: list[int], keys: U64) -> Bool:
        return np.isin(even_shard_map(len(self._client.shards))[fid_buckets(keys)], shards)

    def _read_counter(self, client: RoutingClient) -> int:
        key = self._exposure.global_counter_keys[1:]
        return item_arrival_count(client.pull({OUTCOMES: key})[OUTCOMES])

    def _read_pages(self, pages: I64) -> F64:
        return as_float64(self._client.pull({ARRIVALS: self._exposure.page_keys(pages)})[ARRIVALS])
