"""Find the rows that combine a deleted ID with other values: crosses, statistics of pairs and pair counts.

The key of such a row is a hash, which cannot be reversed. So each deleted ID is hashed with every value that the model
knows for the other members, and the results are *candidates*, most of which have no row (docs/design/state.md#deletions).
"""

from __future__ import annotations

import math
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.deleted_ids import deleted_fids, label_count_keys
from trilith.model.features.cross import Cross
from trilith.model.features.pair_counts import Ids
from trilith.model.features.statistics import PAIR_SLOT, Statistics
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK, MISSING_IDENTITY
from trilith.model.kernels.fids import cross_fids
from trilith.ps.state.label_counts import PAIRS
from trilith.ps.store.formats.rows import mix64

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.model.features import FeatureSpec
    from trilith.model.features.pair_counts import Buckets, Member, PairCounts

    # Returns each shard's keys that some tables have in one slot.
    ListFids = Callable[[Collection[str], int], Iterable[U64]]

# A key with one other member is always searched, because the search is then linear in the size of the model. With
# more members, it is searched only if their values have at most this many combinations, which take about a second.
_MOST_COMBINATIONS = 1 << 26
# Candidates are produced in chunks, which bounds their memory.
_CHUNK_KEYS = 1 << 18
# The bucket of a missing number, as in model.features.kernels.pair_counts.
_MISSING_BUCKET = 1 << 32
_FLOAT_BITS = 32


def combined_steps(
    features: FeatureSpec, ids: Mapping[str, U64], list_fids: ListFids
) -> Iterator[tuple[Collection[str], Iterable[U64]]]:
    """Yield tables, and chunks of the candidate keys to remove from them, like PurgeRule.steps().

    ids: The deleted identities, by column.
    """
    search = _Search(features, deleted_fids(features, ids), list_fids)
    crosses = [
        feature
        for feature in features.features
        if isinstance(feature, Cross) and search.has_deleted(feature.of)
    ]

    if features.pair_counts is not None and search.has_deleted(features.pair_counts.key_features):
        # A cross has pair counts of its own, like any other ID.
        of_crosses = map(label_count_keys, chain.from_iterable(map(search.cross_keys, crosses)))
        yield [PAIRS], chain(search.pair_count_keys(features.pair_counts), of_crosses)

    counted = features.statistics.counted if features.statistics else ()
    # A key with `after` consists of two items.
    pairs = [key.of for key in counted if len(key.of) > 1 and not key.after]
    pairs = [names for names in pairs if search.has_deleted(names)]
    if pairs:
        yield [Statistics.table], chain.from_iterable(map(search.statistics_keys, pairs))

    if crosses:
        tables = {Statistics.table, *(cross.table for cross in crosses)}
        yield tables, chain.from_iterable(map(search.cross_keys, crosses))


class _Search:
    """A generator of candidate keys, which lists the known IDs of a feature when it first needs them."""

    def __init__(self, features: FeatureSpec, deleted: U64, list_fids: ListFids) -> None:
        self._features = {feature.name: feature for feature in features.fid_features}
        self._deleted = deleted
        self._list_fids = list_fids
        self._known: dict[str, U64] = {}

    def has_deleted(self, names: Iterable[str]) -> bool:
        """Return whether any of these features has a deleted ID."""
        return any(len(self._deleted_fids(name)) for name in names)

    def cross_keys(self, cross: Cross) -> Iterator[U64]:
        for values in self._combinations(cross.of, self._member_values(cross.of)):
            columns = dict(zip(cross.of, map(FidColumn, values), strict=True))
            yield cross.cross_fids(columns).fids

    def statistics_keys(self, names: Sequence[str]) -> Iterator[U64]:
        for keys, *others in self._combinations(names, self._member_values(names)):
            for other in others:
                cross_fids(keys, other, np.uint64(PAIR_SLOT << IDENTITY_BITS), keys)
            yield keys

    def pair_count_keys(self, counts: PairCounts) -> Iterator[U64]:
        """Yield the keys of the pairs, hashed as in write_pair_keys(). Those of single IDs are own rows."""
        prefixes = counts.key_rules.prefixes[1:]  # the first key counts all examples
        for members, prefix in zip(counts.counted, prefixes, strict=True):
            if len(members) < 2:
                continue
            names = [member.name for member in members]
            codes = [partial(self._codes, member) for member in members]
            for first, second in self._combinations(names, codes):
                yield prefix | (mix64(mix64(first) ^ second) & np.uint64(IDENTITY_MASK))

    def _combinations(
        self, names: Sequence[str], list_values: Sequence[Callable[[], U64]]
    ) -> Iterator[list[U64]]:
        """Yield chunks of the combinations in which a member has a deleted ID, as one array for each member."""
        for place, name in enumerate(names):
            deleted = self._deleted_fids(name)
            if not len(deleted):
                continue

            others = [values() for index, values in enumerate(list_values) if index != place]
            if len(others) == 1 or math.prod(map(len, others)) <= _MOST_COMBINATIONS:
                yield from _product([*others[:place], deleted, *others[place:]])

    def _member_values(self, names: Sequence[str]) -> list[Callable[[], U64]]:
        return [partial(self._known_fids, name) for name in names]

    def _codes(self, member: Member) -> U64:
        return self._known_fids(member.name) if isinstance(member, Ids) else _bucket_codes(member)

    def _deleted_fids(self, name: str) -> U64:
        if name not in self._features:  # a number
            return self._deleted[:0]
        is_in_slot = self._deleted >> np.uint64(IDENTITY_BITS) == self._features[name].slot
        fids: U64 = self._deleted[is_in_slot]
        return fids

    def _known_fids(self, name: str) -> U64:
        """Return the IDs of a feature that have an embedding or statistics, are deleted, or stand for no value."""
        if name not in self._known:
            feature = self._features[name]
            stored = self._list_fids([feature.table, Statistics.table], feature.slot)
            missing = np.array([feature.slot << IDENTITY_BITS | MISSING_IDENTITY], np.uint64)
            parts = [*stored, self._deleted_fids(name), missing]
            self._known[name] = np.unique(np.concatenate(parts))
        return self._known[name]


def _bucket_codes(buckets: Buckets) -> U64:
    """Return the code of every bucket that a number can have."""
    if buckets.ignored_bits:
        count = 1 << (_FLOAT_BITS - buckets.ignored_bits)
    else:
        count = len(buckets.edges) + 1
    indexes = np.append(np.arange(count), _MISSING_BUCKET)
    return indexes.astype(np.uint64) + np.uint64(buckets.salt)


def _product(members: Sequence[U64]) -> Iterator[list[U64]]:
    """Yield the Cartesian product in chunks, as one new array for each member."""
    shape = [len(values) for values in members]
    size = math.prod(shape)
    for first in range(0, size, _CHUNK_KEYS):
        indexes = np.unravel_index(np.arange(first, min(first + _CHUNK_KEYS, size)), shape)
        yield [values[index] for values, index in zip(members, indexes, strict=True)]
