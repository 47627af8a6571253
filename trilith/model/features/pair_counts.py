"""Pair counts: the labels that each value of a feature, or of a pair of features, has had so far (docs/design/state.md#pair-counts)."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import numpy as np
from xxhash import xxh3_64_intdigest

from trilith.base.section import Name, bounded, key, section
from trilith.model.features.counted import CountingEnricher
from trilith.model.features.enricher import Enriched, Keys
from trilith.model.features.kernels.pair_counts import read_and_count, write_pair_keys
from trilith.model.features.statistic import CounterKey, Statistic
from trilith.model.features.statistics import ALL_SLOT, PAIR_SLOT
from trilith.model.fids import IDENTITY_BITS
from trilith.ps.state.label_counts import PAIRS, LabelCounts
from trilith.ps.state.tables import state_table_spec

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.features.enricher import Examples, Pull
    from trilith.model.features.statistic import Measure
    from trilith.ps.table.spec import TableSpec

# The number of pairs that are chosen automatically.
MOST_PAIRS = 32
# Each key gives three inputs per label. For a binary label, they are its log odds relative to all examples, and whether
# it has had a positive and a negative.
_MEASURES: tuple[Measure, ...] = ("odds", "any positive", "any negative")
# A numeric label counts as a fraction of a positive, and has these inputs. The shrunk odds have a prior of _PRIOR examples.
_OF_NUMBERS: tuple[Measure, ...] = ("odds", "seen", "shrunk odds")
_PRIOR = 16.0
# A late action adds this much to a row's examples, because an update that starts with 0 counts as empty.
_NEARLY_ZERO = 2.0**-30
# The slots of the keys that have two ID features. Features are numbered from 1, so they rarely have one of these.
ID_PAIR_SLOTS = range(1 << 15, ALL_SLOT)
_Boundary = Annotated[float, bounded(ge=-1e30, le=1e30)]


@section
class PairsSection:
    """Label counts for each feature and for pairs of features, from which a regression corrects the model."""

    of: tuple[tuple[Name, ...], ...] | None = key(
        "Pairs of features that have one ID or number per example. `trilith init` selects them by their "
        f"gain. If null, the first {MOST_PAIRS} pairs are counted.",
        [["user", "category"], ["item", "price"]],
        max_length=4 * MOST_PAIRS,
        default=None,
    )
    boundaries: dict[str, tuple[_Boundary, ...]] | None = key(
        "Bucket boundaries of numeric features, by name. Other numbers get a bucket per power of two.",
        {"price": [5, 20, 100]},
        default=None,
    )
    max_rows: int = key(
        "Number of rows on all shards together, beyond which the least valuable are evicted.",
        20_000_000,
        ge=1_000,
        le=1 << 28,
        default=4_000_000,
    )


@section
class PairCount(Statistic):
    """A model input from pair counts."""

    kind = "pair count"


class Ids(NamedTuple):
    """A feature with one ID per example."""

    name: str
    slot: int


class Buckets(NamedTuple):
    """The buckets of a column of the dense inputs.

    If `ignored_bits` is set, two float32 values share a bucket if they differ only in that many low bits. Otherwise,
    `edges` are the boundaries of the buckets.
    """

    name: str
    column: int
    ignored_bits: int = 0
    edges: tuple[float, ...] = ()

    @property
    def salt(self) -> int:
        """The number that is added to a bucket's index to give its code.

        It depends on the feature and its bucketing, so different ones get different rows. The shift leaves 62 bits,
        so that the sum fits an int64.
        """
        return xxh3_64_intdigest(repr((self.name, self.ignored_bits, self.edges)).encode()) >> 2


Member = Ids | Buckets


class KeyRules(NamedTuple):
    """The constant arguments of write_pair_keys().

    That kernel gives each example a row of codes: one for each bucketed number, one for each ID feature, and a zero.
    A key is a hash of two codes. The first key has no member, and counts all examples.
    """

    ids: list[str]  # the names of the ID features
    buckets: I64  # [numbers, 3]: the dense column, the salt and the ignored bits
    edges: F32  # [numbers, any], padded with NaN
    members: I64  # [keys, 2]: indices of codes. An absent member has that of the zero.
    prefixes: U64  # [keys]: the bits of each key's slot


@dataclass(frozen=True)
class PairCounts(CountingEnricher):
    """A component that counts labels by key, where a key has one member or two.

    counted: The members of each key.
    labels: The column of each counted label in the batch's labels, by its name.
    first: The dense column of the first input.
    shares: Set if the model's only label is numeric (model.labeling.shares). Given the labels and the dense variables,
        it returns the fraction of a positive that each label counts as, and the fraction of the label 0.
    follows_ids: Whether a key expires with the shortest TTL of its ID features, instead of with that of the first.
    """

    counted: tuple[tuple[Member, ...], ...]
    labels: Mapping[str, int] = field(hash=False)
    first: int
    max_rows: int
    shares: Callable[[F32, Mapping[str, F32]], tuple[F32, F32]] | None = None
    follows_ids: bool = False

    table = PAIRS
    expires = False
    served_column_names = ()

    @property
    def rule(self) -> LabelCounts:
        return LabelCounts(self.max_rows)

    @property
    def width(self) -> int:
        """A row has the number of examples, and for each label the weight of its examples and of its positives."""
        return 1 + 2 * len(self.labels)

    @cached_property
    def features(self) -> tuple[PairCount, ...]:
        keys = [CounterKey(tuple(member.name for member in members)) for members in self.counted]
        # A key that is counted at several resolutions needs several names, so each repetition adds a "finer".
        finer = ["finer " * keys[:index].count(counter) for index, counter in enumerate(keys)]
        return tuple(
            PairCount(counter, measure, (resolution + label).rstrip(" "))
            for label in self.labels
            for counter, resolution in zip(keys, finer, strict=True)
            for measure in (_OF_NUMBERS if self.shares else _MEASURES)
        )

    @property
    def prior(self) -> float:
        """The number of imaginary examples that shrink the odds of a numeric label, or 0 for binary labels."""
        return _PRIOR if self.shares else 0.0

    @property
    def needs_dense_variables(self) -> bool:
        return self.shares is not None

    @cached_property
    def key_features(self) -> list[str]:
        return [*dict.fromkeys(member.name for members in self.counted for member in members)]

    @cached_property
    def key_owners(self) -> Sequence[tuple[str, ...]]:
        return [
            tuple(member.name for member in members if isinstance(member, Ids))
            for members in [(), *self.counted]
        ]

    def table_spec(self, ttl_s: Mapping[int, int | None], shards: int) -> TableSpec:
        """Return one shard's state table, given the TTLs of the features' slots."""
        longest_s = {PAIR_SLOT: math.inf}
        for members in self.counted:
            id_slots = self._id_slots(members)
            shortest_s = min((ttl_s[slot] or math.inf for slot in id_slots), default=math.inf)
            # If keys share a slot, none of them may expire early.
            slot = _key_slot(id_slots)
            longest_s[slot] = max(shortest_s, longest_s.get(slot, 0))

        ttls = {slot: None if ttl == math.inf else int(ttl) for slot, ttl in longest_s.items()}
        rule = LabelCounts(math.ceil(self.max_rows / shards))
        return state_table_spec(self.table, self.width, rule, ttls)

    def _id_slots(self, members: tuple[Member, ...]) -> set[int]:
        """Return the slots of the ID features whose TTLs apply to a key."""
        slots = [member.slot for member in members if isinstance(member, Ids)]
        return set(slots if self.follows_ids else slots[:1])

    @cached_property
    def key_rules(self) -> KeyRules:
        used = dict.fromkeys(member for members in self.counted for member in members)
        buckets = [member for member in used if isinstance(member, Buckets)]
        ids = [member for member in used if isinstance(member, Ids)]

        longest = max((len(bucket.edges) for bucket in buckets), default=0)
        edges = np.full((len(buckets), longest), np.nan, np.float32)
        for row, bucket in zip(edges, buckets, strict=True):
            row[: len(bucket.edges)] = bucket.edges
        rules = [(bucket.column, bucket.salt, bucket.ignored_bits) for bucket in buckets]

        # None stands for the code zero, which takes the place of an absent member. The empty key counts all examples.
        codes = [*buckets, *ids, None]
        member_codes = []
        prefixes = []
        for members in [(), *self.counted]:
            first, second, *_ = (*members, None, None)
            member_codes.append([codes.index(first), codes.index(second)])
            prefixes.append(_key_slot(self._id_slots(members)) << IDENTITY_BITS)

        return KeyRules(
            ids=[member.name for member in ids],
            buckets=np.array(rules, np.int64).reshape(-1, 3),
            edges=edges,
            members=np.array(member_codes),
            prefixes=np.array(prefixes, np.uint64),
        )

    def key_arguments(self, numbers: F32) -> tuple[U64, tuple[Any, ...]]:
        """Return a view into which to write the IDs of `key_rules.ids`, and the arguments of write_pair_keys()."""
        ids, buckets, edges, members, prefixes = self.key_rules
        codes = np.zeros((len(numbers), len(buckets) + len(ids) + 1), np.uint64)
        out = np.empty((len(numbers), len(members)), np.uint64)
        id_codes = codes[:, len(buckets) : -1]  # between the codes of the buckets and the zero
        return id_codes, (numbers, buckets, edges, codes, members, prefixes, out)

    def keys(self, examples: Examples) -> Keys:
        ids, arguments = self.key_arguments(np.ascontiguousarray(examples.dense))
        for index, name in enumerate(self.key_rules.ids):
            ids[:, index] = examples.columns[name].fids
        write_pair_keys(*arguments)

        keys = arguments[-1]  # [examples, keys]
        fids, places = examples.lookups.unique(keys.reshape(-1))
        return Keys(fids, places.reshape(keys.shape).T)

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched | None:  # noqa: ARG002
        batch = examples.batch
        out = examples.writable_dense()
        is_training = examples.ticks is not None
        # The kernel fills in only the inputs that are NaN, and scratch memory is uninitialized.
        if examples.is_scratch:
            self.dense_input_slice(out).fill(np.nan)

        slates = np.array([0, batch.size]) if examples.slates is None else examples.slates
        # Serving passes no amounts, so it only reads.
        amounts = self._increments(examples) if is_training else rows[:0]
        added = np.zeros_like(rows)
        read_and_count(keys.places.T, slates, amounts, rows, added, out, self.first, self.prior)
        return Enriched(keys.fids, rows, added) if is_training else None

    def _increments(self, examples: Examples) -> F32:
        """Return the amounts that each example adds to the rows of its keys, float32[n, width].

        An impression counts as a negative until its action arrives.
        """
        batch = examples.batch
        views = True if examples.views is None else examples.views[:, None]
        labels = np.asarray(batch.labels).reshape(batch.size, -1)[:, [*self.labels.values()]]
        weights = 1 if batch.weights is None else batch.weights[:, None]

        if self.shares is not None:
            # A view has already added `pending`, the share of the label 0, so its action adds only the rest.
            # If labels arrive later, a record counts in full once it has its label. Until then, NaN adds nothing.
            labels, pending = self.shares(labels, examples.variables)
            views = True if examples.awaits_labels else views
            labels = np.where(views, labels, labels - pending)

        # A row is [examples, weight of label 0, positives of label 0, weight of label 1, ...]. A view adds to the
        # examples and weights. A later action adds to the positives, because its view was already counted.
        amounts = np.zeros((batch.size, self.width), np.float32)
        amounts[:, 1::2] = weights * (views & ~np.isnan(labels))
        amounts[:, 2::2] = weights * np.nan_to_num(labels)
        amounts[:, :1] = amounts.any(axis=1, keepdims=True) * np.where(views, 1, _NEARLY_ZERO)
        return amounts

    def dense_input_slice(self, dense: F32) -> F32:
        return dense[:, self.first : self.first + len(self.features)]


def _key_slot(id_slots: set[int]) -> int:
    """Return the slot of a key whose ID features have these slots. It does not change with their TTLs."""
    if len(id_slots) < 2:
        return min(id_slots, default=PAIR_SLOT)
    # Number the pairs (0, 1), (0, 2), (1, 2), (0, 3) and so on. The numbers are distinct for slots up to 255.
    low, high = sorted(id_slots)
    return ID_PAIR_SLOTS[(high * (high - 1) // 2 + low) % len(ID_PAIR_SLOTS)]
