"""The simulated site's past week, in which it showed its items in random order."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.base.machine import available_cpus
from trilith.demo.site import PLACES, SHOWN, USERS, regular_users

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import I64
    from trilith.demo.site import ClickModel

FILE = "history.arrow"
_COLUMN_TYPES: dict[str, pa.DataType] = {
    **dict.fromkeys(("event_ts_us", "user", "item"), pa.int64()),
    **dict.fromkeys(("segment", "device", "category", "position", "click"), pa.int8()),
    "price": pa.float32(),
}
_SCHEMA = pa.schema(_COLUMN_TYPES)
_DAYS = 7
_DAY_US = 86_400 * 10**6
# Of every _GROUP impressions, _NEW are of a new visitor, _RETURNING of one who comes back once, and the rest
# of regular users. A visitor returns after this share of the history, which is an hour.
_GROUP = 20
_NEW = 11
_RETURNING = 8
_RETURN_AFTER = 1 / (24 * _DAYS)
_CHUNK_ROWS = 16_384
# A fixed date, 2025-01-13, so that every run has the same history and the same new items.
_END_US = 1_736_726_400 * 10**6


@dataclass(frozen=True, slots=True)
class History:
    """A week of `events` impressions that ends just before the event time `end_us`."""

    events: int
    end_us: int = _END_US

    def draw_live_users(self, rng: np.random.Generator, at_us: I64) -> I64:
        """Draw a user for each live visit. Half are regulars, and the others are from the last day or new."""
        visitors = self.events // _GROUP * _NEW
        # The history numbered its visitors in order, up to USERS + visitors. Draw within one day's worth of IDs on
        # either side of that end: the lower ones are from the last day, and the higher ones are new.
        others = USERS + visitors * (1 + rng.uniform(-1, 1, len(at_us)) / _DAYS)
        is_regular = rng.uniform(size=len(at_us)) < 0.5
        return np.where(is_regular, regular_users(rng, at_us), others.astype(np.int64))


def write_history(history: History, taste: ClickModel, folder: Path) -> None:
    """Write the history's impressions and their clicks to FILE in `folder`, in event time order."""
    starts = range(0, history.events, _CHUNK_ROWS)
    with (
        ThreadPoolExecutor(available_cpus()) as threads,
        pa.ipc.new_file(str(folder / FILE), _SCHEMA) as writer,
    ):
        for chunk in threads.map(partial(_simulate_chunk, history, taste), starts):
            writer.write_batch(chunk)


def _simulate_chunk(history: History, taste: ClickModel, first: int) -> pa.RecordBatch:
    """Simulate up to _CHUNK_ROWS impressions from the offset `first`. Impressions are evenly spaced in time."""
    rng = np.random.default_rng([taste.seed, first])
    offsets = np.arange(first, min(first + _CHUNK_ROWS, history.events))
    at_us = history.end_us - (history.events - offsets) * (_DAYS * _DAY_US // history.events)

    # A group has its new visitors first, then its returning ones, and then regular users. New visitors are numbered
    # from USERS on. The returning ones are the first new visitors of the group an hour earlier, if there is one.
    group, index_in_group = np.divmod(offsets, _GROUP)
    earlier_group = group - round(history.events * _RETURN_AFTER / _GROUP)
    is_new = index_in_group < _NEW
    is_returning = ~is_new & (index_in_group < _NEW + _RETURNING) & (earlier_group >= 0)
    new_users = USERS + group * _NEW + index_in_group
    returning_users = USERS + earlier_group * _NEW + index_in_group - _NEW
    users = np.select(
        [is_new, is_returning], [new_users, returning_users], default=regular_users(rng, at_us)
    )

    items = taste.item_at(rng.integers(PLACES, size=len(offsets)), at_us)
    positions = rng.integers(SHOWN, size=len(offsets))
    liked = taste.probability(users, items, at_us) * taste.notice_probability(positions)
    clicks = (rng.uniform(size=len(offsets)) < liked).astype(np.int8)

    shown: dict[str, Any] = {"event_ts_us": at_us, "position": positions, "click": clicks}
    columns = shown | taste.user_features(users) | taste.item_features(items)
    return pa.RecordBatch.from_pydict(columns, schema=_SCHEMA)
