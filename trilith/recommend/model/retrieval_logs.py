"""State that only top-k retrieval reads: the items that users have had, and the items' popularity (docs/design/retrieval.md#catalog).

No prediction depends on these tables, so digests leave them out.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.entries import fids_to_values
from trilith.model.features.history import History
from trilith.model.features.slates import DEFAULT_POOL
from trilith.model.fids import is_anonymous, missing_fid, slot_prefix
from trilith.ps.messages import StateUpdate
from trilith.ps.shard.digest import DRAWN, HAD
from trilith.recommend.model.kernels.merges import COUNTS, ENTRY, HISTORY_HEAD, LATEST
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.tables import (
    HALF_LIVES_S,
    AddDecayed,
    AddToHistory,
    as_float64,
    history_entries,
    pack_entries,
)

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec, FidFeature
    from trilith.model.features.enricher import Pull
    from trilith.ps.merge_rules import EntryRule

_US_PER_S = 1_000_000
# The count of an item without recent records, which keeps its logarithm finite.
_LEAST_COUNT = 0.1


class RetrievalLog(ABC):
    """A state table to which each batch adds its positive examples, without reading it.

    key_features: The features whose IDs are the table's keys, and whose TTL its rows have.
    """

    rule: EntryRule
    item: FidFeature

    @property
    @abstractmethod
    def table(self) -> str: ...

    @property
    @abstractmethod
    def width(self) -> int: ...

    @property
    @abstractmethod
    def key_features(self) -> tuple[str, ...]: ...

    @abstractmethod
    def update(self, batch: Batch, rows: I64) -> StateUpdate:
        """Return the entries for the positive examples `rows` of a batch."""


@dataclass(frozen=True)
class UserItemLog(RetrievalLog):
    """The latest distinct items of each user. A history feature holds fewer if the user repeats items."""

    item: FidFeature
    histories: tuple[History, ...]

    rule = AddToHistory()

    @property
    def table(self) -> str:
        # The name has the length, so that a job with another length starts a new table and needs no reset.
        return f"{HAD}-{max(history.last for history in self.histories)}"

    @classmethod
    def from_spec(cls, spec: FeatureSpec) -> UserItemLog | None:
        """Return the log for the histories of the recommended item, or None if there are none."""
        all_histories = (feature for feature in spec.features if isinstance(feature, History))
        histories = tuple(history for history in all_histories if history.of == spec.recommended)
        return cls(_item_feature(spec), histories) if histories else None

    @property
    def width(self) -> int:
        return HISTORY_HEAD + ENTRY * max(history.last for history in self.histories)

    @property
    def key_features(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(history.by for history in self.histories))

    def update(self, batch: Batch, rows: I64) -> StateUpdate:
        users = np.concatenate([batch.columns[name].fids[rows] for name in self.key_features])
        is_known = ~is_anonymous(users)
        rows = np.tile(rows, len(self.key_features))[is_known]
        items = fids_to_values(batch.columns[self.item.name].fids[rows])
        times_s = batch.event_ts_us[rows] // _US_PER_S
        entries = history_entries(items, times_s, np.ones(len(rows), np.float32))
        return StateUpdate(users[is_known], entries)

    def user_items(self, batch: Batch, row: int, pull: Pull) -> U64:
        """Return the feature IDs of the items that the user of one example has had."""
        users = np.array([batch.columns[history.by].fids[row] for history in self.histories])
        stored = np.ascontiguousarray(pull({self.table: users})[self.table])
        items = Requests.from_rows(users, np.zeros(len(users)), stored).items
        # `items` has one row for each history feature, newest first and padded with -1.
        pairs = zip(items, self.histories, strict=True)
        latest = np.concatenate([newest_first[: history.last] for newest_first, history in pairs])
        return latest[latest >= 0].astype(np.uint64) | slot_prefix(self.item.name, self.item.slot)


@dataclass(frozen=True)
class SamplingShares(RetrievalLog):
    """Decayed counts that estimate each item's share of the records from which negatives are drawn.

    A model that trains on such negatives learns log(P(item | user) / (per_record * share)).

    per_record, pool: The settings of negatives.draw. A job that draws no negatives has 0 and the default pool.
    """

    item: FidFeature
    per_record: int
    pool: int

    rule = AddDecayed()

    @property
    def table(self) -> str:
        return DRAWN

    @classmethod
    def from_spec(cls, spec: FeatureSpec) -> SamplingShares | None:
        """Return the log if recommendations need logit_offsets(). A retrieval loss corrects for sampling itself."""
        # `spec.drawn` is set if the job draws negatives, and `spec.stride` if it has a retrieval loss.
        return cls.of_positives(spec) if spec.drawn and spec.stride is None else None

    @classmethod
    def of_positives(cls, spec: FeatureSpec) -> SamplingShares:
        """Return the log of a job that draws negatives or has a retrieval loss."""
        per_record, pool = spec.drawn or (0, DEFAULT_POOL)
        return cls(_item_feature(spec), per_record, pool)

    @property
    def width(self) -> int:
        return 2 * (COUNTS + len(HALF_LIVES_S))

    @property
    def key_features(self) -> tuple[str, ...]:
        return (self.item.name,)

    @property
    def _all_items_key(self) -> np.uint64:
        """The key of the counts of all items."""
        return missing_fid(slot_prefix(self.item.name, self.item.slot))

    def update(self, batch: Batch, rows: I64) -> StateUpdate:
        entries = pack_entries(batch.event_ts_us[rows] / _US_PER_S, np.ones(len(rows)))
        keys = np.append(
            batch.columns[self.item.name].fids[rows], np.full(len(rows), self._all_items_key)
        )
        return StateUpdate(keys, np.concatenate([entries, entries]))

    def logit_offsets(self, items: U64, pull: Pull) -> F32:
        """Return the offset that turns each item's logit into its log probability of being the next item."""
        return np.log(self.per_record * self.estimate(items, pull, items[:0])).astype(np.float32)

    def estimate(self, items: U64, pull: Pull, recent: U64) -> F64:
        """Return each item's share of the positives. `recent` lists the items of those that are not counted yet."""
        # A row has one count for each half-life from column COUNTS on, as of the time in column LATEST. The last row
        # counts all items, so each item's counts are decayed to that row's time.
        stored = pull({self.table: np.append(items, self._all_items_key)})[self.table]
        rows = as_float64(np.ascontiguousarray(stored))
        totals = rows[-1, COUNTS:] + len(recent)
        if not totals[0]:
            # Nothing has been counted yet. With this share, logit_offsets() returns 0.
            return np.full(len(items), 1 / max(self.per_record, 1))

        recent = np.sort(recent)
        recent_counts = recent.searchsorted(items, "right") - recent.searchsorted(items)
        counts = recent_counts + _LEAST_COUNT
        ages_s = np.maximum(rows[-1, LATEST] - rows[:-1, LATEST], 0)
        decayed = rows[:-1, COUNTS:] * np.exp2(-ages_s[:, None] / HALF_LIVES_S)
        shares = (decayed + counts[:, None]) / totals  # [items, half-lives]

        # Decayed counts with a sum of pool / 2 have the mean age of the pool. Interpolate linearly between the
        # two half-lives whose sums are nearest to that.
        indexes = np.arange(len(totals))
        ideal_index = np.interp(np.log(self.pool / 2), np.log(totals), indexes)
        # For example, the ideal index 1.25 gives the weights [0, 0.75, 0.25, 0, 0].
        half_life_weights = np.maximum(1 - np.abs(indexes - ideal_index), 0)
        mixed: F64 = shares @ half_life_weights
        return mixed


def retrieval_logs(spec: FeatureSpec) -> tuple[RetrievalLog, ...]:
    """Return the logs that a job needs for its recommendations."""
    shares = SamplingShares.of_positives(spec) if spec.drawn or spec.stride else None
    return tuple(log for log in (UserItemLog.from_spec(spec), shares) if log is not None)


def retrieval_updates(logs: tuple[RetrievalLog, ...], batch: Batch) -> dict[str, StateUpdate]:
    """Return a training batch's updates of the logs, by table."""
    if not batch.size or batch.labels is None:
        return {}
    # If there are several labels, the first one decides.
    is_positive = batch.labels.reshape(batch.size, -1)[:, 0] > 0
    rows = np.flatnonzero(is_positive & ~is_anonymous(batch.columns[logs[0].item.name].fids))
    return {log.table: log.update(batch, rows) for log in logs} if len(rows) else {}


def _item_feature(spec: FeatureSpec) -> FidFeature:
    [item] = (feature for feature in spec.fid_features if feature.name == spec.recommended)
    return item
