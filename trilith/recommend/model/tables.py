"""A recommender's state tables, with their keys, row layouts and merge rules.

@users       a user's latest distinct items, and with `keeps_habits` also frequent older ones
@seen        one row for each pair of a user and an item, if users do not repeat items
@neighbors   two lists for an item: the items that users had after it, and before it
@items       an item's decayed counts, and one row with the counts of all items
@best        short lists of the items with the highest scores, such as the most popular ones

A feed also has the tables of recommend.model.exposure, and:

@promising   short lists of the items with the highest click rates, and with the most of each further label per view

With model.guest, guests have rows in @users and @seen too, and there are two more tables:

@trails      one row for each event of a guest, because the rows of @seen cannot be listed
@logins      the history that a guest's latest login moved, after a tag of its batch

The items that a user has hidden are stored as the history and seen items of a second ID: see hidden_item_fids().

Items are stored as identities, the low 48 bits of their feature IDs. recommend.model.kernels.merges defines the
layouts.

A history, which is a row of @users, has uint32 words: the number of events (HISTORY_EVENTS), the number of entries
(HISTORY_USED), and from HISTORY_HEAD on, the entries, newest first. A merge rule's add(rows, places, entries) merges
entry i into rows[places[i]]. Both arrays are typed float32, whatever their words hold.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.model.deleted_ids import USERS
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK, is_anonymous
from trilith.ps.merge_rules import ALL_FLOAT32, ALL_FLOAT64, EntryRule, Overwrite, as_uint32
from trilith.ps.state.tables import state_table_spec
from trilith.recommend.model.kernels import merges
from trilith.recommend.model.kernels.attributes import MULTIPLIERS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U32, U64
    from trilith.model.selection import SelectionRules
    from trilith.ps.table.spec import TableSpec
    from trilith.recommend.model.further_labels import FurtherLabel

SEEN = "@seen"
NEIGHBORS = "@neighbors"
ITEMS = "@items"
BEST = "@best"
TRAILS = "@trails"
LOGINS = "@logins"
PROMISING = "@promising"

_DAY_S = 86_400.0
HALF_LIVES_S = np.array([600.0, 7_200.0, _DAY_S, 14 * _DAY_S, np.inf])
HALF_LIFE_NAMES = ("10m", "2h", "1d", "14d", "ever")
# The imaginary events in the denominator of an item's share of all events, as in kernels.inputs.write_shares().
PRIOR_EVENTS = 10
# The entries of a list in @best or @promising.
BEST_ITEMS = 128
# With `keeps_habits`, a history has this many older items for each latest one. On a grocery log, a user's most frequent
# items among 50 latest and 100 older ones predicted as well as those of the user's whole past.
_OLDER_PER_LATEST = 2
# If users repeat items, a pause of this length ends a visit, as is the convention of web analytics.
VISIT_GAP_S = 1_800

# The uint32 words of a history's entry: the time in seconds, the identity's low word, and a word that packs the
# identity's high bits with the count and the weight's code.
TIME_WORD, LOW_WORD, PACKED_WORD = range(merges.ENTRY)
# A row of @logins begins with a 64-bit tag of its batch.
LOGIN_TAG_WORDS = 2

# Arbitrary bits, which derive the key of an item's "before" list and the ID of a user's hidden items.
_BEFORE_SALT = 0x9E37_79B9_7F4B
_HIDING_SALT = np.uint64(0xC2B2_AE3D_27D4)


@dataclass(frozen=True)
class AddNeighbors(EntryRule):
    """Adds weights to the entries of a list that fades with its own updates. A full list drops its lightest."""

    name = "add neighbors"
    entry_width = 3  # the two words of an identity, and a weight
    summed_floats = ALL_FLOAT32._replace(first=2, step=3)

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        flat = entries.reshape(-1)
        width = rows.shape[1]
        merges.add_neighbors(
            as_uint32(rows), rows.reshape(-1), width, places, as_uint32(entries), flat
        )


@dataclass(frozen=True)
class AddToHistory(EntryRule):
    """Keeps a user's latest distinct items, each with its latest time, its count and its largest weight.

    latest: If set, only this many items are the latest, and the rest of the row keeps frequent older items.
    """

    latest: int | None = None

    name = "add to history"
    entry_width = merges.ENTRY

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        width = rows.shape[1]
        latest = self.latest or (width - merges.HISTORY_HEAD) // merges.ENTRY
        merges.add_history_entries(as_uint32(rows), width, latest, places, as_uint32(entries))


@dataclass(frozen=True)
class MoveHistories(AddToHistory):
    """AddToHistory with two commands for logins, which apply before the ordinary entries of their push.

    A command takes the place of an entry's packed word, which is otherwise larger because it includes a count.
    COUNT adds its first word to the number of events. REMOVE takes an entry out, unless it has changed since.
    """

    COUNT = 0
    REMOVE = 1

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        histories = rows.view(np.uint32)
        words = entries.view(np.uint32)
        is_count = words[:, PACKED_WORD] == self.COUNT
        is_removal = words[:, PACKED_WORD] == self.REMOVE
        is_ordinary = ~(is_count | is_removal)

        if is_removal.any():
            _remove_history_entries(histories, places[is_removal], words[is_removal])
        np.add.at(histories[:, merges.HISTORY_EVENTS], places[is_count], words[is_count, 0])
        super().add(rows, places[is_ordinary], entries[is_ordinary])


def _remove_history_entries(histories: U32, places: I64, removals: U32) -> None:
    """Remove the entry with the time and low word of removals[i] from histories[places[i]], in place.

    The number of events of each of these histories becomes the sum of the counts of its remaining entries.
    """
    changed, row_of_removal = np.unique(places, return_inverse=True)
    entries = histories[changed, merges.HISTORY_HEAD :].reshape(len(changed), -1, merges.ENTRY)

    is_kept = np.arange(entries.shape[1]) < histories[changed, merges.HISTORY_USED, None]
    is_equal = entries[row_of_removal, :, :PACKED_WORD] == removals[:, None, :PACKED_WORD]
    matched, cells = np.nonzero(is_equal.all(axis=2))
    is_kept[row_of_removal[matched], cells] = False

    # Move the remaining entries to the front, in their order.
    entries[~is_kept] = 0
    order = np.argsort(~is_kept, kind="stable")[..., None]
    kept = np.take_along_axis(entries, order, axis=1)
    counts = (kept[:, :, PACKED_WORD] >> merges.COUNT_SHIFT) & merges.BYTE

    histories[changed, merges.HISTORY_HEAD :] = kept.reshape(len(changed), -1)
    histories[changed, merges.HISTORY_USED] = is_kept.sum(axis=1)
    histories[changed, merges.HISTORY_EVENTS] = counts.sum(axis=1)


@dataclass(frozen=True)
class AddDecayed(EntryRule):
    """Adds events to counts that decay with each of HALF_LIVES_S."""

    name = "add decayed counts"
    entry_width = 4  # a time in seconds and a weight, as float64
    summed_floats = ALL_FLOAT64

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        merges.add_counts(
            as_float64(rows).reshape(-1), HALF_LIVES_S, places, as_float64(entries).reshape(-1)
        )


@dataclass(frozen=True)
class KeepBest(EntryRule):
    """Keeps the items with the highest scores, and each item's highest score.

    A row is a list of float64 pairs: an identity plus 1, or 0 if the entry is unused, and a score.
    """

    name = "keep best"
    entry_width = 4
    may_fall = False  # whether a lower score replaces an item's listed one

    def add(self, rows: F32, places: I64, entries: F32) -> None:
        flat = as_float64(rows).reshape(-1)
        width = rows.shape[1] // 2
        merges.keep_best(flat, width, places, as_float64(entries).reshape(-1), int(self.may_fall))


@dataclass(frozen=True)
class KeepBestLatest(KeepBest):
    """Keeps the items with the highest scores, and each item's latest score."""

    name = "keep best by latest score"
    may_fall = True


class ItemAttribute(NamedTuple):
    """A categorical, multi-valued or vector feature that is stored for each item.

    salt: The bits by which its rows' keys differ from the items' feature IDs.
    has_many: Whether an item can have several values.
    span: The first dense input of a vector or number, and the end of its inputs. It is None for a feature of IDs.
    """

    name: str
    salt: int
    has_many: bool = False
    span: tuple[int, int] | None = None

    @property
    def size(self) -> int:
        return 0 if self.span is None else self.span[1] - self.span[0]


@dataclass(frozen=True, slots=True)
class RecommenderState:
    """The slots and sizes of a recommender's state, which determine its keys and tables.

    repeats: Whether an item may be recommended to a user who has had it.
    neighbors, history: The entries of a list of neighbors, and the latest items in a user's history.
    keeps_habits: Whether histories also keep frequent older items, and the ranker is trained to recommend them at a
        user's next visit (docs/design/retrieval.md#habits).
    hides: Whether some type of event hides its item from its user.
    count_reloads: Whether an event counts toward popularity and neighbors if it only repeats one of its user's.
    selection, contexts, numbers: Only a feed has them: its selection rules, the names of its context features with
        one ID, and its numeric attributes, which only the click model reads.
    context_lists: Its other context features, described like attributes (recommend.model.contexts).
    rates_vectors: Whether it counts clicks by the buckets of the items' vectors.
    click_name, further_labels: If it has several labels, the name of the first, and the others.
    compresses_numbers: Whether its regressions get about the logarithms of the numeric attributes.
    """

    user_slot: int
    item_slot: int
    repeats: bool
    neighbors: int
    history: int
    guest_slot: int | None = None
    attributes: tuple[ItemAttribute, ...] = ()
    hides: bool = False
    selection: SelectionRules | None = None
    contexts: tuple[str, ...] = ()
    numbers: tuple[ItemAttribute, ...] = ()
    count_reloads: bool = False
    context_lists: tuple[ItemAttribute, ...] = ()
    rates_vectors: bool = False
    click_name: str = ""
    further_labels: tuple[FurtherLabel, ...] = ()
    compresses_numbers: bool = False
    keeps_habits: bool = False

    @property
    def history_width(self) -> int:
        older = _OLDER_PER_LATEST * self.history if self.keeps_habits else 0
        return merges.HISTORY_HEAD + merges.ENTRY * (self.history + older)

    @property
    def history_rule(self) -> AddToHistory:
        """The merge rule of the @users table."""
        rule = AddToHistory if self.guest_slot is None else MoveHistories
        return rule(self.history if self.keeps_habits else None)

    @property
    def high_ctr_list_keys(self) -> U64:
        """The keys of the two lists of promising items, which hold the even and the odd identities."""
        return np.array([self.item_slot << IDENTITY_BITS | number for number in (1, 2)], np.uint64)

    def table_specs(self, ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
        """Return the state tables. Rows expire with the TTL of their user or item, given by slot."""
        items = {self.item_slot: ttl_s[self.item_slot]}
        guests = {} if self.guest_slot is None else {self.guest_slot: ttl_s[self.guest_slot]}
        users = {self.user_slot: ttl_s[self.user_slot]} | guests
        has_seen = self.hides or not self.repeats

        # Widths count float32 words, so a 64-bit value takes two.
        specs = [state_table_spec(USERS, self.history_width, self.history_rule, users)]
        if guests:
            receipt_width = LOGIN_TAG_WORDS + self.history_width
            specs.append(state_table_spec(LOGINS, receipt_width, Overwrite(), guests))
        if guests and has_seen:
            specs.append(state_table_spec(TRAILS, 2, Overwrite(), guests))
        if has_seen:
            specs.append(state_table_spec(SEEN, 1, Overwrite(), users))

        neighbors_width = merges.LIST_HEAD + AddNeighbors.entry_width * self.neighbors
        counts_width = 2 * (merges.COUNTS + len(HALF_LIVES_S))
        list_width = KeepBest.entry_width * BEST_ITEMS
        specs.append(state_table_spec(NEIGHBORS, neighbors_width, AddNeighbors(), items))
        specs.append(state_table_spec(ITEMS, counts_width, AddDecayed(), items))
        specs.append(state_table_spec(BEST, list_width, KeepBest(), items))
        if self.selection:
            specs.append(state_table_spec(PROMISING, list_width, KeepBestLatest(), items))
        return specs

    def item_fids(self, identities: I64) -> U64:
        return identities.astype(np.uint64) | np.uint64(self.item_slot << IDENTITY_BITS)

    def neighbor_list_keys(self, lists: I64) -> U64:
        """Return the keys of lists, each given as twice its item's identity, plus 1 for the "before" list."""
        identities = lists >> 1
        is_before = lists & 1
        return self.item_fids(identities ^ (is_before * _BEFORE_SALT))

    def global_row_key(self, name: str) -> U64:
        """Return the key of a row that belongs to no item, such as the counts of all items, as uint64[1]."""
        return self.item_fids(np.array([xxh3_64_intdigest(f"\0{name}".encode()) & IDENTITY_MASK]))

    def seen_item_keys(self, users: U64, items: I64) -> U64:
        """Return the keys of pairs of a user's feature ID and an item's identity."""
        prefix = np.uint64(self.user_slot << IDENTITY_BITS)
        if self.guest_slot is None:
            return hash_id_pairs(users, items) | prefix

        # A guest's rows are in the guest's slot, so that they expire with its TTL.
        slot_bits = users & ~np.uint64(IDENTITY_MASK)
        is_guest = slot_bits == self.guest_slot << IDENTITY_BITS
        return hash_id_pairs(users, items) | np.where(is_guest, slot_bits, prefix)


def popularity_scores(counts: F64, latest_s: F64, half_lives_s: F64 | float) -> F64:
    """Return scores that order items by their decayed counts, given as of each item's latest event.

    The score is log2(count) + time / half-life. Decay leaves this sum constant, so only an event changes it.
    """
    scores: F64 = np.log2(counts + 1e-9) + latest_s / half_lives_s
    return scores


def admission_scores(lists: F64) -> F64:
    """Return the score that an item must exceed to enter each list of the rule KeepBest."""
    # Identities and scores alternate, so column -2 is the last entry's identity plus 1, or 0 if it is unused.
    is_full = lists[:, -2] > 0
    return np.where(is_full, lists[:, 1::2].min(axis=1), -np.inf)


def hidden_item_fids(users: U64) -> U64:
    """Return the feature IDs under which the hidden items of users or guests are stored."""
    return np.where(is_anonymous(users), users, users ^ _HIDING_SALT)


def hash_id_pairs(first: U64, second: I64) -> U64:
    """Return 48-bit hashes of pairs of numbers, by rounds of multiplication and xorshift."""
    mixed = first * MULTIPLIERS[0]
    mixed = (mixed ^ mixed >> np.uint64(29)) * MULTIPLIERS[1]
    mixed = mixed + second.astype(np.uint64) * MULTIPLIERS[2]
    mixed = (mixed ^ mixed >> np.uint64(32)) * MULTIPLIERS[0]
    identities: U64 = mixed >> np.uint64(64 - IDENTITY_BITS)
    return identities


def as_float64(rows: F32) -> F64:
    """Return a view of contiguous rows as float64."""
    return rows.view(np.float64)


def pack_entries(first: I64 | F64, second: F64 | F32) -> F32:
    """Return entries for AddDecayed (times and weights) or KeepBest (identities plus 1, and scores)."""
    entries = np.empty((len(first), 2))
    entries[:, 0] = first
    entries[:, 1] = second
    return entries.view(np.float32)


def history_entries(items: I64, times_s: I64, weights: F32) -> F32:
    """Return entries for AddToHistory, each for one event."""
    # A weight is stored in one byte on a log scale, on which the weight 1 has the code UNIT_CODE.
    steps = np.rint(np.log2(weights) * merges.CODES_PER_DOUBLING)
    codes = np.clip(steps + merges.UNIT_CODE, 0, merges.BYTE)

    high_bits = items >> 32
    count_of_one = 1 << merges.COUNT_SHIFT
    weight_bits = codes.astype(np.int64) << merges.WEIGHT_SHIFT

    entries = np.empty((len(items), merges.ENTRY), np.uint32)
    entries[:, TIME_WORD] = times_s
    entries[:, LOW_WORD] = items & 0xFFFF_FFFF
    entries[:, PACKED_WORD] = high_bits | count_of_one | weight_bits
    return entries.view(np.float32)


def merge_histories(rows: F32, rule: AddToHistory) -> F32:
    """Merge rows of the @users or @views table into the first, and return it as float32[1, width]."""
    for index in range(1, len(rows)):
        other = rows[index]
        used = int(other.view(np.uint32)[merges.HISTORY_USED])
        # A history lists its newest entry first, but entries must be added oldest first.
        entries = other[merges.HISTORY_HEAD :].reshape(-1, merges.ENTRY)[:used][::-1]
        rule.add(rows, np.zeros(used, np.int64), entries.copy())
    return rows[:1]


def decode_weights(codes: I64) -> F32:
    """Return the weights that history entries store as these codes."""
    return np.exp2((codes - merges.UNIT_CODE).astype(np.float32) / merges.CODES_PER_DOUBLING)
