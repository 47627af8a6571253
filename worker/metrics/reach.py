"""Measure a feed's catalog coverage, the wait of its new items, and its clicks by candidate source.

The server logs three columns with each impression: the catalog's size (CATALOG), the candidate source of the item
(SOURCE), and for a new item the seconds since it was listed (WAIT).
"""

from __future__ import annotations

import math
import re
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.ingest.joiner.keys import hash_column
from trilith.ingest.joiner.records import AFTER_ALL, event_times
from trilith.ingest.joiner.spec import ITEM
from trilith.model.columns.arrow import dictionary_encode, to_string_list
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings
from trilith.model.logged_columns import CATALOG, SOURCE, WAIT

if TYPE_CHECKING:
    from collections.abc import Mapping

    import pyarrow as pa

    from trilith.base.arrays import F64, Bool
    from trilith.worker.metrics.spec import LoopSpec

# Coverage is exact up to this many shown items. Beyond that, its standard error is about 1.6 %.
_SAMPLED = 4_096
# The quantiles of the wait cover this many of the latest new items.
_NEW_ITEMS = 1_000
# Further sources count as "other".
_MOST_SOURCES = 16
_MOST_NAME_CHARACTERS = 32
# The columns of the tables of items. Reach._shown has only the first two.
_HASH, _SHOWN_S, _WAIT_S = range(3)


class _Catalog(NamedTuple):
    """The catalog as an impression describes it. Of two instances, the later one is the greater."""

    time_s: float
    size: float
    item_ttl_s: float


class Reach:
    """Mergeable counts of the columns that model.logged_columns names. Not thread-safe.

    An item is identified by a hash in [0, 1). Shown items are sampled by keeping the hashes below a limit (a
    theta sketch, Dasgupta et al. 2016). Unlike HyperLogLog, such a sample can drop the items that have expired.
    """

    def __init__(self) -> None:
        self._latest = _Catalog(time_s=-math.inf, size=0.0, item_ttl_s=math.inf)
        # The time of the first impression, if a log of past events precedes it.
        self._first_s = math.inf
        # `_shown` has every unexpired shown item whose hash is below this limit.
        self._limit = 1.0
        self._shown: F64 = np.zeros((0, 2))  # hash, time of the last impression
        self._waits: F64 = np.zeros((0, 3))  # hash, time of the first impression, wait
        self._sources: dict[str, tuple[float, float]] = {}  # impressions, clicks

    def __bool__(self) -> bool:
        """Return whether any record had the columns."""
        return self._latest.size > 0

    @property
    def live_since_s(self) -> float:
        """The event time before which everything belongs to the job's history, or minus infinity."""
        return self._first_s if self._first_s < math.inf else -math.inf

    def update(
        self, records: pa.RecordBatch, is_impression: Bool, clicks: F64, spec: LoopSpec
    ) -> None:
        """Count the records that have a catalog size. All records must have an event time."""
        size = numeric_column(records, CATALOG)
        is_logged = np.isfinite(size) & (size >= 1)
        if not is_logged.any():
            return

        is_shown = is_logged & is_impression
        if SOURCE in records.schema.names:
            self._count_sources(records, is_shown, clicks * is_logged)

        shown_s = event_times(records, AFTER_ALL - 1)[0] / 1e6
        last_s = shown_s[is_logged].max()
        last_size = size[is_logged & (shown_s == last_s)].max()
        latest = _Catalog(float(last_s), float(last_size), spec.item_ttl_s or math.inf)
        self._latest = max(self._latest, latest)
        if spec.starts_from_log:
            self._first_s = min(self._first_s, float(shown_s[is_logged].min()))

        if spec.names_items:
            hashes, has_item = hash_column(records, ITEM)
            rows = np.column_stack([hashes[:, 0] / 2.0**64, shown_s, numeric_column(records, WAIT)])
            rows = rows[is_shown & has_item]
            waits = rows[np.isfinite(rows[:, _WAIT_S])]
            waits[:, _WAIT_S] = waits[:, _WAIT_S].clip(0)  # clocks may differ
            self._add_shown_items(rows[:, :_WAIT_S])
            self._add_waits(waits)

    def _count_sources(self, records: pa.RecordBatch, is_shown: Bool, clicks: F64) -> None:
        names, codes = dictionary_encode(as_strings(records[SOURCE])[0])
        # A null has the code -1. It is counted in bin 0, which is dropped.
        n_bins = len(names) + 1
        shown_counts = np.bincount(codes + 1, is_shown, n_bins)[1:].tolist()
        click_counts = np.bincount(codes + 1, clicks, n_bins)[1:].tolist()

        for name, shown, clicked in zip(
            to_string_list(names), shown_counts, click_counts, strict=True
        ):
            if name and (shown or clicked):
                metric_name = re.sub(r"[^a-z0-9]+", "_", name[:_MOST_NAME_CHARACTERS].lower())
                self._add_source_counts(metric_name, shown, clicked)

    def _add_source_counts(self, name: str, impressions: float, clicks: float) -> None:
        if name not in self._sources and len(self._sources) >= _MOST_SOURCES:
            name = "other"
        earlier_impressions, earlier_clicks = self._sources.get(name, (0.0, 0.0))
        self._sources[name] = earlier_impressions + impressions, earlier_clicks + clicks

    def _add_shown_items(self, shown: F64) -> None:
        """Keep the last impression of each sampled, unexpired item. Lower the limit if the sample overflows."""
        shown = np.concatenate([self._shown, shown])
        is_sampled = shown[:, _HASH] < self._limit
        is_unexpired = shown[:, _SHOWN_S] >= self._latest.time_s - self._latest.item_ttl_s
        shown = shown[is_sampled & is_unexpired]

        newest_first = shown[np.argsort(-shown[:, _SHOWN_S])]
        shown = _first_row_per_item(newest_first)  # ordered by hash
        if len(shown) > _SAMPLED:
            self._limit = float(shown[_SAMPLED, _HASH])
        self._shown = shown[:_SAMPLED]

    def _add_waits(self, waits: F64) -> None:
        """Keep the first impression of each of the latest new items."""
        waits = np.concatenate([self._waits, waits])
        # Sort by time, and equal times by wait, so that the result does not depend on the order of arrival.
        oldest_first = waits[np.lexsort((waits[:, _WAIT_S], waits[:, _SHOWN_S]))]
        waits = _first_row_per_item(oldest_first)
        self._waits = waits[np.argsort(waits[:, _SHOWN_S], kind="stable")[-_NEW_ITEMS:]]

    def metrics(self) -> dict[str, float | None]:
        """Return the metrics as loop_NAME. There are none unless records had the columns."""
        if not self:
            return {}

        size = self._latest.size
        # The hashes are uniform, so the sample holds the fraction `_limit` of all shown items.
        shown = len(self._shown) / self._limit
        # An item that was listed during the job's history is not new.
        listed_s = self._waits[:, _SHOWN_S] - self._waits[:, _WAIT_S]
        waits = self._waits[listed_s >= self.live_since_s, _WAIT_S]

        metrics: dict[str, float | None] = {"loop_catalog_items": size}
        metrics["loop_coverage"] = min(shown / size, 1.0) if shown else None
        for percent in (50, 90):
            wait_s = float(np.percentile(waits, percent)) if len(waits) else None
            metrics[f"loop_new_item_wait_p{percent}_s"] = wait_s
        for name, (impressions, clicks) in sorted(self._sources.items()):
            metrics[f"loop_impressions_from_{name}"] = impressions
            metrics[f"loop_clicks_from_{name}"] = clicks
        return metrics

    def merge(self, other: Reach) -> None:
        self._latest = max(self._latest, other._latest)
        self._limit = min(self._limit, other._limit)
        self._first_s = min(self._first_s, other._first_s)
        self._add_shown_items(other._shown)
        self._add_waits(other._waits)
        for name, counts in other._sources.items():
            self._add_source_counts(name, *counts)

    def to_dict(self) -> dict[str, Any]:
        return {
            "latest": [*self._latest],
            "first_s": self._first_s,
            "limit": self._limit,
            "shown": self._shown.tobytes(),
            "waits": self._waits.tobytes(),
            "sources": {name: [*counts] for name, counts in self._sources.items()},
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore a result of to_dict(). Raises KeyError, TypeError or ValueError."""
        at_s, size, ttl_s = map(float, state["latest"])
        self._latest = _Catalog(at_s, size, ttl_s)
        self._limit = float(state["limit"])
        self._first_s = float(state.get("first_s", math.inf))
        self._shown = np.frombuffer(state["shown"]).reshape(-1, 2)
        self._waits = np.frombuffer(state["waits"]).reshape(-1, 3)
        for name, (impressions, clicks) in dict(state["sources"]).items():
            self._add_source_counts(name, impressions, clicks)


def _first_row_per_item(rows: F64) -> F64:
    """Return the first row of each hash, ordered by hash."""
    _, first_rows = np.unique(rows[:, _HASH], return_index=True)
    return rows[first_rows]


def numeric_column(records: pa.RecordBatch, name: str) -> F64:
    """Return a column as float64[n], with NaN for missing values or a missing column."""
    if name not in records.schema.names:
        return np.full(records.num_rows, np.nan)
    return parse_numbers(records[name]).values
