"""The impressions and clicks of each user, which the selection rules of all models read (docs/design/retrieval.md#feed).

@views       the latest distinct items that a user was shown, in the layout of @users
@outcomes    an item's decayed views and then its decayed clicks, each in the layout of @items
@arrivals    all items in the order of their arrival, in small pages, so that no request scans the catalog
@clicked     one row for each pair of a user and a clicked item, unless the model has @seen
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.features.entries import fids_to_values
from trilith.model.fids import IDENTITY_BITS, is_anonymous
from trilith.model.recommender.kernels.merges import COUNTS, ENTRY, FIRST, HISTORY_HEAD
from trilith.model.recommender.requests import Requests, matching_key_indices
from trilith.model.recommender.tables import (
    HALF_LIVES_S,
    AddDecayed,
    AddToHistory,
    KeepBest,
    MoveHistories,
    as_float64,
    hash_id_pairs,
    history_entries,
    pack_entries,
)
from trilith.ps.merge_rules import EntryRule, Overwrite
from trilith.ps.messages import StateUpdate
from trilith.ps.state.tables import state_table_spec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.tables import RecommenderState
    from trilith.model.selection import SelectionRules
    from trilith.ps.table.spec import TableSpec

VIEWS, OUTCOMES, ARRIVALS, CLICKED = "@views", "@outcomes", "@arrivals", "@clicked"
_US = 1_000_000
_VIEWED_ITEMS = 128
# The TTL of a user's views, unless the user's feature has one.
_VIEWS_TTL_S = 365 * 86_400
# By default, a new item is on trial for the views in which an average item gets _TRIAL_CLICKS clicks, but for at most
# _MOST_TRIAL_VIEWS views.
_TRIAL_CLICKS, _MOST_TRIAL_VIEWS = 0.3, 10
_PART = COUNTS + len(HALF_LIVES_S)
# A page covers this many arrival numbers. It has space for twice as many items, because workers that read the
# counter at the same time give their items the same numbers.
PAGE_ITEMS = 16
# A request samples one page of @arrivals per exponent. The page's age, from 0 (newest) to 1 (oldest), is a uniform
# random number raised to that exponent, which favors new items.
_POWERS = 4, 2, 1
# The most items that a request reads from @arrivals: those of the sampled pages and of the newest page.
ARRIVALS_READ = 2 * PAGE_ITEMS * (1 + len(_POWERS))
_TOTALS_SALT = np.array([0x5A17_0002], np.uint64)


@dataclass(frozen=True)
class AddOutcomes(EntryRule):
    """Adds views and clicks to decayed counts. An entry has a time, views and clicks, as float64."""

    name, entry_width = "add views and clicks", 6

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        given = as_float64(entries)
        both = pack_entries(given[:, 0].repeat(2), given[:, 1:].reshape(-1))
        AddDecayed().add(rows, np.add.outer(2 * places, (0, 1)).reshape(-1), both)


class Shown(NamedTuple):
    """The records of a batch, as the exposure counts them. A record with no view or click only lists its item.

    users, items: Feature IDs. A user may be anonymous. views: The weight of each record's view, or 0.
    """

    users: U64
    items: U64
    event_ts_us: I64
    views: F32
    clicks: F32

    def to_update_entries(self) -> F32:
        """Return the entries for AddOutcomes."""
        return np.column_stack([self.event_ts_us / _US, self.views, self.clicks]).view(np.float32)


class Outcomes(NamedTuple):
    """Rows of the @outcomes table, as float64[n, 2, any]."""

    rows: F64

    @classmethod
    def from_rows(cls, rows: F32) -> Outcomes:
        return cls(as_float64(np.ascontiguousarray(rows)).reshape(-1, 2, _PART))

    def take(self, places: I64) -> Outcomes:
        return Outcomes(self.rows.take(places, axis=0))

    @property
    def views(self) -> F64:
        return self.rows[:, 0, -1]

    @property
    def clicks(self) -> F64:
        return self.rows[:, 1, -1]

    @property
    def overall_ctr(self) -> float:
        """The smoothed clicks per view of the last row, which must be that of all items."""
        return (self.rows.item(-1, 1, -1) + 1) / (self.rows.item(-1, 0, -1) + 100)

    @property
    def first_seen_s(self) -> F64:
        """The time of each item's first record, or -1."""
        return self.rows[:, 0, FIRST] - 1


class ExposureUpdates(NamedTuple):
    """The result of counting a batch.

    items, outcomes: Its distinct items, and their new outcomes, followed by those of all items.
    arrivals: The next free arrival number after the batch.
    """

    updates: dict[str, StateUpdate]
    items: U64
    outcomes: Outcomes
    arrivals: int


def position_bias_weights(positions: F32 | I64) -> F32:
    """Return how much a view counts at each position, which is roughly the chance that the user noticed it."""
    return np.asarray((1 + positions) ** -0.5, np.float32)


@dataclass(frozen=True)
class Exposure:
    """The state behind a job's selection rules.

    user_slots: The slots of the features that identify users and guests, if any. keeps_clicks: Whether to have @clicked.
    """

    rules: SelectionRules
    item_slot: int
    user_slots: tuple[int, ...]
    keeps_clicks: bool

    @classmethod
    def from_spec(cls, spec: FeatureSpec) -> Exposure | None:
        """Return the exposure of a model with embeddings, or None if its job has no selection rules."""
        if (rules := spec.selection) is None:
            return None
        slots = {feature.name: feature.slot for feature in spec.fid_features}
        users = () if rules.user is None else (slots[rules.user],)
        return cls(rules, slots[str(spec.recommended)], users, keeps_clicks=True)

    @classmethod
    def from_feed_state(cls, state: RecommenderState) -> Exposure | None:
        """Return the exposure of a recommender, or None if it has no label."""
        if state.selection is None:
            return None
        users = (
            (state.user_slot,) if state.guest_slot is None else (state.user_slot, state.guest_slot)
        )
        return cls(state.selection, state.item_slot, users, keeps_clicks=False)

    def user_ttls_s(self, ttl_s: Mapping[int, int | None]) -> dict[int, int]:
        """Return the TTL of the rows of users and guests, given that of each slot."""
        return {slot: ttl_s[slot] or _VIEWS_TTL_S for slot in self.user_slots}

    def table_specs(self, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
        """Return the state tables, given the TTL of each slot."""
        items = {self.item_slot: ttl_s[self.item_slot]}
        users = self.user_ttls_s(ttl_s)
        width = HISTORY_HEAD + ENTRY * _VIEWED_ITEMS
        rule = MoveHistories() if len(users) > 1 else AddToHistory()
        return [
            state_table_spec(OUTCOMES, 4 * _PART, AddOutcomes(), items),
            state_table_spec(ARRIVALS, 8 * PAGE_ITEMS, KeepBest(), items),
            *([state_table_spec(VIEWS, width, rule, users)] if users else []),
            *(
                [state_table_spec(CLICKED, 1, Overwrite(), users)]
                if users and self.keeps_clicks
                else []
            ),
        ]

    @cached_property
    def global_counter_keys(self) -> U64:
        """The keys of two rows of @outcomes: the totals of all items, and the counter of arrivals.

        The counter's views are the next free arrival number, and its clicks are the numbers that were skipped.
        """
        return self.keys(_TOTALS_SALT, np.arange(2))

    def keys(self, salts: U64, values: I64) -> U64:
        """Return the keys of rows that belong to no single item."""
        return hash_id_pairs(salts, values) | np.uint64(self.item_slot << IDENTITY_BITS)

    def clicked_keys(self, users: U64, items: U64) -> U64:
        prefix = np.uint64(self.user_slots[0] << IDENTITY_BITS)
        return hash_id_pairs(users, fids_to_values(items)) | prefix

    def arrived_item_count(self, pull: Pull) -> float:
        """Return the number of items that have arrived so far."""
        counter = Outcomes.from_rows(pull({OUTCOMES: self.global_counter_keys[1:]})[OUTCOMES])
        return float(counter.views[0] - counter.clicks[0])

    def count_impressions(
        self, shown: Shown, pull: Pull, earlier: int = 0, share: float = 1.0
    ) -> ExposureUpdates:
        """Count a batch that is not empty.

        earlier: The lowest arrival number that its new items may get.
        share: This worker's share of the job's partitions. The other workers may number items at the same time.
        """
        items, first, places = np.unique(shown.items, return_index=True, return_inverse=True)
        rows = pull({OUTCOMES: np.append(items, self.global_counter_keys)})[OUTCOMES]
        outcomes, entries = Outcomes.from_rows(rows), shown.to_update_entries()
        times_s = shown.event_ts_us[first] / _US
        # A batch that is repeated after a failure may already be applied on the item's shard. The item is then still
        # new, and its first time is this batch's time.
        is_new = (outcomes.first_seen_s[:-2] < 0) | (outcomes.rows[:-2, 0, FIRST] == times_s + 1)
        new = np.flatnonzero(is_new & ~is_anonymous(items))
        new = new[np.argsort(first[new])]
        earlier = max(earlier, int(outcomes.views[-1]))
        spacing = _arrival_spacing(len(new), share)
        pages = (earlier + spacing * np.arange(len(new))) // PAGE_ITEMS
        numbers = spacing * len(new)
        listed = pack_entries(fids_to_values(items[new]) + 1, times_s[new])
        arrivals = np.array([[times_s.max(), numbers, numbers - len(new)]]).view(np.float32)
        keys = np.concatenate([shown.items, self.global_counter_keys.repeat([len(entries), 1])])
        added = np.concatenate([entries, entries, arrivals])
        AddOutcomes().add(rows, np.append(places, np.full(len(places), len(items))), added[:-1])
        updates = {
            OUTCOMES: StateUpdate(keys, added),
            ARRIVALS: StateUpdate(self._new_item_block_keys(pages), listed),
        }
        updates |= self._user_state_updates(shown)
        return ExposureUpdates(updates, items, Outcomes.from_rows(rows[:-1]), earlier + numbers)

    def _user_state_updates(self, shown: Shown) -> dict[str, StateUpdate]:
        if not self.user_slots:
            return {}
        is_known = ~is_anonymous(shown.users)
        at = np.flatnonzero(is_known & (shown.views > 0))
        viewed = fids_to_values(shown.items[at]), shown.event_ts_us[at] // _US, shown.views[at]
        updates = {VIEWS: StateUpdate(shown.users[at], history_entries(*viewed))}
        if self.keeps_clicks:
            at = np.flatnonzero(is_known & (shown.clicks > 0))
            keys = np.unique(self.clicked_keys(shown.users[at], shown.items[at]))
            updates[CLICKED] = StateUpdate(keys, np.ones((len(keys), 1), np.float32))
        return updates

    def sample_new_items(self, seeds: U64, count: int, pull: Pull) -> I64:
        """Return a sample of the `count` arrivals for each seed, as identities or -1. It favors new items."""
        return self._read_pages(self.sampled_page_keys(seeds, count), pull).reshape(len(seeds), -1)

    def sampled_page_keys(self, seeds: U64, count: int) -> U64:
        """Return the keys of the pages that sample_new_items() reads."""
        last, keys = max(count - 1, 0) // PAGE_ITEMS, []
        for seed in seeds.tolist():
            keys.append(last)
            for power in _POWERS:
                draw = xxh3_64_intdigest(seed.to_bytes(8), power) / 2**64
                keys.append(int(last * (1 - draw**power)))
        return self._new_item_block_keys(np.array(keys))

    def arrivals_at_ages(self, ages: F64, count: int, pull: Pull) -> I64:
        """Return the identities in some pages of the `count` arrivals. An age is 0 for the newest, and 1 for the oldest."""
        last = max(count - 1, 0) // PAGE_ITEMS
        pages = np.unique((last * (1 - ages)).astype(np.int64))
        items = self._read_pages(self._new_item_block_keys(pages), pull)
        return items[items >= 0]

    def _read_pages(self, keys: U64, pull: Pull) -> I64:
        rows = as_float64(pull({ARRIVALS: keys})[ARRIVALS])
        return rows[:, ::2].astype(np.int64) - 1

    def _new_item_block_keys(self, pages: I64) -> U64:
        return (pages + (self.item_slot << IDENTITY_BITS | 1)).view(np.uint64)

    def user_views_and_clicks(self, user: U64, items: U64, pull: Pull) -> tuple[F32, Bool]:
        """Return the weight of one user's views of each item without a click, and a mask of the clicked items."""
        pulled = pull({VIEWS: user, CLICKED: self.clicked_keys(user, items)})
        viewed, is_clicked = (
            Requests.from_rows(user, np.zeros(1), pulled[VIEWS]),
            pulled[CLICKED][:, 0] > 0,
        )
        at, cells = matching_key_indices(viewed.items[0], fids_to_values(items))
        ignored = np.zeros(len(items), np.float32)
        ignored[at] = (viewed.counts * viewed.weights)[0, cells] * ~is_clicked[at]
        return ignored, is_clicked

    def trial_views(self, overall_ctr: float) -> float:
        """Return the views after which an item's trial ends."""
        default = min(max(_TRIAL_CLICKS / overall_ctr, 1), _MOST_TRIAL_VIEWS)
        return float(self.rules.trial_views or default)

    def exploration_mask(self, outcomes: Outcomes) -> Bool:
        """Return a mask of the items on trial. The last row must be that of all items, and is left out."""
        views = self.trial_views(outcomes.overall_ctr)
        found: Bool = (outcomes.views[:-1] < views) & (outcomes.clicks[:-1] == 0)
        return found


def _arrival_spacing(items: int, share: float) -> int:
    """Return the spacing of the arrival numbers of a batch's new items, which leaves space for other workers' items.

    A few items need no gaps, because they fit into that share of a page's spare half.
    """
    if items <= PAGE_ITEMS * share:
        return 1
    return 1 << max(0, math.ceil(-math.log2(2 * share)))


def item_arrival_count(row: F32) -> int:
    """Return the next free arrival number, given the second row of Exposure.global_counter_keys."""
    return int(as_float64(row)[0, _PART - 1])
