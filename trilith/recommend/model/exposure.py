"""State tables of views and clicks, which the rules for selecting a slate read (docs/design/retrieval.md#feed).

@views       the latest distinct items that a user was shown
@outcomes    an item's view counts and then its click counts, which decay over time
@arrivals    all items, numbered in order of first appearance and stored in small pages, so that a request can
             sample new items without scanning the catalog
@clicked     one row for each pair of a user and a clicked item. A feed uses its table @seen instead.

A @views row is laid out like a @users row, and an @outcomes row like two @items rows (recommend.model.tables).

Each half of an @outcomes row thus holds these float64 values: the first time plus 1 (FIRST, which is 0 in an empty
row), the latest time, and from COUNTS on, one count for each half-life. The last count does not decay.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.deleted_ids import VIEWS
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import IDENTITY_BITS, is_anonymous
from trilith.ps.merge_rules import ALL_FLOAT64, EntryRule, Overwrite
from trilith.ps.messages import StateUpdate
from trilith.ps.state.tables import state_table_spec
from trilith.recommend.model.kernels.merges import COUNTS, ENTRY, FIRST, HISTORY_HEAD
from trilith.recommend.model.kernels.page_keys import advance_to_bucket
from trilith.recommend.model.requests import Requests, matching_key_indices
from trilith.recommend.model.tables import (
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

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.model.features import FeatureSpec
    from trilith.model.features.enricher import Pull
    from trilith.model.selection import SelectionRules
    from trilith.ps.table.spec import TableSpec
    from trilith.recommend.model.tables import RecommenderState

OUTCOMES = "@outcomes"
ARRIVALS = "@arrivals"
CLICKED = "@clicked"

_US_PER_S = 1_000_000
_VIEWED_ITEMS = 128
# The TTL of a user's views, unless the user's feature has one.
_VIEWS_TTL_S = 365 * 86_400

# A new item is on trial, which means that it is explored, until it has had enough views. By default, that is the
# number of views in which an average item gets _TRIAL_CLICKS clicks, but at most _MOST_TRIAL_VIEWS.
_TRIAL_CLICKS = 0.3
_MOST_TRIAL_VIEWS = 10
# The overall click rate is smoothed with one imaginary click in this many views.
_PRIOR_VIEWS = 100
# The float64 words of an item's view counts, and of its click counts. The last word is the count without decay.
_COUNTS_WIDTH = COUNTS + len(HALF_LIVES_S)

# New items get consecutive numbers, and each page (row) of the table @arrivals lists the items of this many numbers.
# A page has space for twice as many, because earlier releases could give the same number to different items.
PAGE_ITEMS = 16
# Each page has a range of keys, which lacks a key in a given hash bucket with a probability of e^-64. The ranges lie
# above the consecutive keys that earlier releases gave their pages.
_FIRST_PAGE_KEY = 1 << 47
_KEYS_PER_PAGE = 1 << 16

# This field of an @outcomes row has the time, plus 1, of the record that created the row. Older records do not lower it.
# It takes the place of FIRST in the half with the clicks.
_ARRIVED = _COUNTS_WIDTH + FIRST

# A request samples one page of @arrivals per exponent. The page's age, from 0 (newest) to 1 (oldest), is a uniform
# random number raised to that exponent, which favors new items.
_POWERS = 4, 2, 1
# The most items that a request reads from @arrivals: those of the sampled pages and of the newest page.
ARRIVALS_READ = 2 * PAGE_ITEMS * (1 + len(_POWERS))
_TOTALS_SALT = np.array([0x5A17_0002], np.uint64)


@dataclass(frozen=True)
class AddOutcomes(EntryRule):
    """Adds views and clicks to decayed counts. An entry has a time, views and clicks, as float64."""

    name = "add views and clicks"
    entry_width = 6  # in float32 words
    summed_floats = ALL_FLOAT64

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        fields = as_float64(entries)
        times_s = fields[:, 0]
        views_and_clicks = fields[:, 1:]

        # AddDecayed may overwrite the time of arrival, so it is restored below.
        arrived = as_float64(rows)[:, _ARRIVED]  # a view into `rows`
        kept = np.where(arrived[places] > 0, arrived[places], times_s + 1)

        # To AddDecayed, row i is two rows: 2 i with the views, and 2 i + 1 with the clicks.
        half_rows = np.add.outer(2 * places, (0, 1)).reshape(-1)
        half_entries = pack_entries(times_s.repeat(2), views_and_clicks.reshape(-1))
        AddDecayed().add(rows, half_rows, half_entries)

        # In reverse order, a row's first entry is assigned last.
        arrived[places[::-1].copy()] = kept[::-1]


@dataclass(frozen=True)
class AppendArrivals(KeepBest):
    """Puts new items on the next pages. Entries have the key of the counter, which the same push must advance."""

    def destinations(self, fids: U64, read: Callable[[str, U64], F32]) -> U64:
        numbers = item_arrival_count(read(OUTCOMES, fids[:1])) + np.arange(len(fids))
        return _keys_beside_counter(fids[:1], numbers // PAGE_ITEMS)


class Shown(NamedTuple):
    """The views and clicks in a batch, with one entry per record. A record with neither only registers its item.

    users, items: Feature IDs. A user may be anonymous.
    views: The weight of each record's view, or 0 if it has none.
    """

    users: U64
    items: U64
    event_ts_us: I64
    views: F32
    clicks: F32

    def to_update_entries(self) -> F32:
        """Return each record's (time in seconds, views, clicks), packed as the merge rule AddOutcomes expects."""
        times_s = self.event_ts_us / _US_PER_S
        return np.column_stack([times_s, self.views, self.clicks]).view(np.float32)


class Outcomes(NamedTuple):
    """The decayed counts of n items. rows[i, 0] holds the view counts of item i, and rows[i, 1] its click counts."""

    rows: F64

    @classmethod
    def from_rows(cls, rows: F32) -> Outcomes:
        return cls(as_float64(np.ascontiguousarray(rows)).reshape(-1, 2, _COUNTS_WIDTH))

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
        """The smoothed click rate over all items. The last row must hold their totals."""
        all_views = self.rows.item(-1, 0, -1)
        all_clicks = self.rows.item(-1, 1, -1)
        return (all_clicks + 1) / (all_views + _PRIOR_VIEWS)

    @property
    def first_seen_s(self) -> F64:
        """The time of each item's first record, or -1."""
        return self.rows[:, 0, FIRST] - 1


class ExposureUpdates(NamedTuple):
    """The result of counting a batch's views and clicks.

    updates: The changes to push, by state table.
    items: The batch's distinct items.
    outcomes: The updated counts of each of `items`, followed by one row with the totals of all items.
    """

    updates: dict[str, StateUpdate]
    items: U64
    outcomes: Outcomes


def position_bias_weights(positions: F32 | I64) -> F32:
    """Return how much a view counts at each position, which is roughly the chance that the user noticed it."""
    return np.asarray((1 + positions) ** -0.5, np.float32)


@dataclass(frozen=True)
class Exposure:
    """Reads and updates the view and click counts that a job uses to select the items of a slate.

    user_slots: The slots of the features that identify users and guests, if any.
    keeps_clicks: Whether to store which items each user has clicked, in the table @clicked.
    """

    rules: SelectionRules
    item_slot: int
    user_slots: tuple[int, ...]
    keeps_clicks: bool

    @classmethod
    def from_spec(cls, spec: FeatureSpec) -> Exposure | None:
        """Create the Exposure of a supervised model, or return None if its job has no selection rules."""
        if (rules := spec.selection) is None:
            return None
        slots = {feature.name: feature.slot for feature in spec.fid_features}
        users = () if rules.user is None else (slots[rules.user],)
        return cls(rules, slots[str(spec.recommended)], users, keeps_clicks=True)

    @classmethod
    def from_feed_state(cls, state: RecommenderState) -> Exposure | None:
        """Create the Exposure of a feed. Return None for a plain recommender, which sees no impressions."""
        if state.selection is None:
            return None
        users = (
            (state.user_slot,) if state.guest_slot is None else (state.user_slot, state.guest_slot)
        )
        return cls(state.selection, state.item_slot, users, keeps_clicks=False)

    def user_ttls_s(self, ttl_s: Mapping[int, int | None]) -> dict[int, int]:
        """Return the TTL in seconds of the view histories, by user slot. `ttl_s` has each feature's TTL, by slot."""
        return {slot: ttl_s[slot] or _VIEWS_TTL_S for slot in self.user_slots}

    def table_specs(self, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
        """Return the state tables, given the TTL of each slot."""
        items = {self.item_slot: ttl_s[self.item_slot]}
        # Widths count float32 words. A page has 2 * PAGE_ITEMS entries of two float64.
        specs = [
            state_table_spec(OUTCOMES, 4 * _COUNTS_WIDTH, AddOutcomes(), items),
            state_table_spec(ARRIVALS, 8 * PAGE_ITEMS, AppendArrivals(), items),
        ]

        users = self.user_ttls_s(ttl_s)
        if users:
            has_guests = len(users) > 1
            rule = MoveHistories() if has_guests else AddToHistory()
            specs.append(state_table_spec(VIEWS, HISTORY_HEAD + ENTRY * _VIEWED_ITEMS, rule, users))
            if self.keeps_clicks:
                specs.append(state_table_spec(CLICKED, 1, Overwrite(), users))
        return specs

    @cached_property
    def global_counter_keys(self) -> U64:
        """The keys of two special rows of @outcomes: the totals of all items, and the counter that numbers new items.

        The counter reuses the row layout. Its `views` field holds the next free number, and its `clicks` field
        holds how many numbers earlier releases left unused.
        """
        return self.keys(_TOTALS_SALT, np.arange(2))

    @property
    def totals_key(self) -> U64:
        """The key of the row with the views and clicks of all items, as uint64[1]."""
        return self.global_counter_keys[:1]

    @property
    def arrival_counter_key(self) -> U64:
        """The key of the row that numbers new items, as uint64[1]."""
        return self.global_counter_keys[1:]

    def keys(self, salts: U64, values: I64) -> U64:
        """Return the keys of rows that belong to no single item."""
        return hash_id_pairs(salts, values) | np.uint64(self.item_slot << IDENTITY_BITS)

    def clicked_keys(self, users: U64, items: U64) -> U64:
        prefix = np.uint64(self.user_slots[0] << IDENTITY_BITS)
        return hash_id_pairs(users, fids_to_values(items)) | prefix

    def arrived_item_count(self, pull: Pull) -> float:
        """Return the number of items that have arrived so far."""
        counter = Outcomes.from_rows(pull({OUTCOMES: self.arrival_counter_key})[OUTCOMES])
        return float(counter.views[0] - counter.clicks[0])

    def count_impressions(self, shown: Shown, pull: Pull) -> ExposureUpdates:
        """Count the views and clicks of a nonempty batch, and list its new items. Return the updates to push."""
        items, first, places = np.unique(shown.items, return_index=True, return_inverse=True)
        rows = pull({OUTCOMES: np.append(items, self.totals_key)})[OUTCOMES]
        entries = shown.to_update_entries()
        first_times_s = shown.event_ts_us[first] / _US_PER_S

        # After a failure, a batch may be repeated although the item's shard has already applied it. So an item also
        # counts as new if one of these records has the time of the record that created its row.
        arrived = as_float64(rows)[:-1, _ARRIVED]
        is_new = arrived == 0
        created_its_row = arrived[places] == shown.event_ts_us / _US_PER_S + 1
        is_new[places[created_its_row]] = True
        new = np.flatnonzero(is_new & ~is_anonymous(items))

        # New items are listed in order of appearance. A page stores each identity plus 1, because 0 marks an unused
        # entry.
        new = new[np.argsort(first[new])]
        listed = pack_entries(fids_to_values(items[new]) + 1, first_times_s[new])

        # Each record counts for its item and for the totals. The last entry advances the arrival counter, by adding
        # the number of new items as its views.
        counter_entry = np.array([[first_times_s.max(), len(new), 0]]).view(np.float32)
        keys = np.concatenate(
            [shown.items, self.totals_key.repeat(len(entries)), self.arrival_counter_key]
        )
        added = np.concatenate([entries, entries, counter_entry])
        updates = {
            OUTCOMES: StateUpdate(keys, added),
            ARRIVALS: StateUpdate(self.arrival_counter_key.repeat(len(new)), listed),
        }
        updates |= self._user_state_updates(shown)

        # Apply the same entries, except the counter's, to the pulled copies, whose last row has the totals.
        totals_places = np.full(len(places), len(items))
        AddOutcomes().add(rows, np.append(places, totals_places), added[:-1])
        return ExposureUpdates(updates, items, Outcomes.from_rows(rows))

    def _user_state_updates(self, shown: Shown) -> dict[str, StateUpdate]:
        if not self.user_slots:
            return {}

        is_known = ~is_anonymous(shown.users)
        viewed = np.flatnonzero(is_known & (shown.views > 0))
        times_s = shown.event_ts_us[viewed] // _US_PER_S
        entries = history_entries(fids_to_values(shown.items[viewed]), times_s, shown.views[viewed])
        updates = {VIEWS: StateUpdate(shown.users[viewed], entries)}

        if self.keeps_clicks:
            clicked = np.flatnonzero(is_known & (shown.clicks > 0))
            keys = np.unique(self.clicked_keys(shown.users[clicked], shown.items[clicked]))
            updates[CLICKED] = StateUpdate(keys, np.ones((len(keys), 1), np.float32))
        return updates

    def sample_new_items(self, seeds: U64, count: int, pull: Pull) -> I64:
        """Return one row of sampled items per seed, favoring new items.

        count: The next free item number in the @arrivals table.
        Each item is the low 48 bits of its feature ID, and -1 pads the rows.
        """
        return self._read_pages(self.sampled_page_keys(seeds, count), pull).reshape(len(seeds), -1)

    def sampled_page_keys(self, seeds: U64, count: int) -> U64:
        """Return the keys of the pages that sample_new_items() reads."""
        newest_page = max(count - 1, 0) // PAGE_ITEMS
        pages = []
        for seed in seeds.tolist():
            pages.append(newest_page)
            for power in _POWERS:
                draw = xxh3_64_intdigest(seed.to_bytes(8), power) / 2**64  # uniform from 0 to 1
                pages.append(int(newest_page * (1 - draw**power)))
        return self.page_keys(np.array(pages))

    def arrivals_at_ages(self, ages: F64, count: int, pull: Pull) -> I64:
        """Return the items in one page of @arrivals per age, as the low 48 bits of their feature IDs.

        ages: From 0 for the newest page to 1 for the oldest. count: The next free item number in @arrivals.
        """
        newest_page = max(count - 1, 0) // PAGE_ITEMS
        pages = np.unique((newest_page * (1 - ages)).astype(np.int64))
        items = self._read_pages(self.page_keys(pages), pull)
        return items[items >= 0]

    def _read_pages(self, keys: U64, pull: Pull) -> I64:
        rows = as_float64(pull({ARRIVALS: keys})[ARRIVALS])
        return rows[:, ::2].astype(np.int64) - 1  # an entry has an identity plus 1, and a time

    def page_keys(self, pages: I64) -> U64:
        """Return two keys for each index of a page of @arrivals: that of earlier releases, and the current one."""
        first_legacy_key = (self.item_slot << IDENTITY_BITS) | 1
        keys = (pages + first_legacy_key).view(np.uint64).repeat(2)
        keys[1::2] = _keys_beside_counter(self.arrival_counter_key, pages)
        return keys

    def user_views_and_clicks(self, user: U64, items: U64, pull: Pull) -> tuple[F32, Bool]:
        """Return two arrays that describe one user's history with each of `items`.

        The first has the weighted number of views, or 0 if the user clicked the item. The second marks clicked items.
        """
        pulled = pull({VIEWS: user, CLICKED: self.clicked_keys(user, items)})
        viewed = Requests.from_rows(user, np.zeros(1), pulled[VIEWS])
        is_clicked = pulled[CLICKED][:, 0] > 0

        # items[matched[i]] is entry cells[i] of the user's history of views.
        matched, cells = matching_key_indices(viewed.items[0], fids_to_values(items))
        weighted_views = (viewed.counts * viewed.weights)[0, cells]
        ignored = np.zeros(len(items), np.float32)
        ignored[matched] = weighted_views * ~is_clicked[matched]
        return ignored, is_clicked

    def trial_views(self, overall_ctr: float) -> float:
        """Return the number of views after which a new item is no longer explored."""
        default = min(max(_TRIAL_CLICKS / overall_ctr, 1), _MOST_TRIAL_VIEWS)
        return float(self.rules.trial_views or default)

    def exploration_mask(self, outcomes: Outcomes) -> Bool:
        """Return a mask of the items that are still explored, because they have few views and no click.

        The last row of `outcomes` must hold the totals of all items. The mask has no entry for that row.
        """
        views = self.trial_views(outcomes.overall_ctr)
        is_explored: Bool = (outcomes.views[:-1] < views) & (outcomes.clicks[:-1] == 0)
        return is_explored


def _keys_beside_counter(counter: U64, pages: I64) -> U64:
    """Return keys for pages in the slot and hash bucket of `counter` (uint64[1]), so that one shard has them all."""
    # Start at the first key of each page's range. The kernel then advances each key to one in the counter's bucket.
    prefix = counter.item() >> IDENTITY_BITS << IDENTITY_BITS
    keys = (pages * _KEYS_PER_PAGE).astype(np.uint64) + np.uint64(prefix | _FIRST_PAGE_KEY)
    advance_to_bucket(keys, counter.copy())
    return keys


def item_arrival_count(row: F32) -> int:
    """Return the number that the next new item gets, given the counter's row (see Exposure.global_counter_keys)."""
    return int(as_float64(row)[0, _COUNTS_WIDTH - 1])
