"""A recommender's sources, filters and caps in plain NumPy. install() puts them in place of the compiled ones."""
# ruff: noqa: ARG002

import math
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.features.attribute_lists import AttributeLists, read_stored_lists
from trilith.model.features.attributes import Attributes
from trilith.model.features.entries import fids_to_values, is_missing
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY, is_anonymous
from trilith.ps.messages import StateUpdate
from trilith.recommend.model import (
    attribute_source,
    feed_sources,
    ranker,
    retrieval,
    sources,
    value_lists,
    vector_source,
)
from trilith.recommend.model.attribute_source import (
    distinct_values_per_row,
    example_index_per_value,
)
from trilith.recommend.model.candidates import CandidatePool, Candidates, SourceSupport
from trilith.recommend.model.contexts import MOST_VALUES, context_fids, counted_values
from trilith.recommend.model.exposure import OUTCOMES, Outcomes
from trilith.recommend.model.kernels.candidates import LARGEST, VOTES
from trilith.recommend.model.kernels.feed import SMOOTHING
from trilith.recommend.model.kernels.merges import COUNTS, FIRST, LATEST, LIST_TOTAL, LIST_UNIT
from trilith.recommend.model.tables import (
    BEST,
    HALF_LIVES_S,
    ITEMS,
    SEEN,
    ItemAttribute,
    as_float64,
)
from trilith.recommend.model.value_lists import _BY_RANK, _LIMIT, SPANS
from trilith.recommend.model.vector_source import (
    _DIRECTIONS,
    _HASHES,
    _hash_to_buckets,
    read_item_vectors,
    vector_buckets,
)
from trilith.recommend.serving import selection, sourced_filters
from trilith.recommend.serving.factors import NO_VALUE, build_item_batch, extract_item_attributes
from trilith.recommend.serving.filters import AttributeFilter

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64

RECENT, ALL = 1, 2
_FADING = np.array([0, 0.7, 0.97], np.float32)
_LATEST_ITEMS, _VALUES, _GROUP_SMOOTHING, _LONG_S = 50, 4, 3.0, 1e8


def install(monkeypatch):
    """Replace the methods of the product's classes with those of the classes here."""
    replaced = {
        value_lists: [ValueSource],
        attribute_source: [SharedAttributes],
        vector_source: [NearVectors],
        sources: [OwnItems, Neighbors],
        feed_sources: [HighCtrItems, Affinities, Groups],
        retrieval: [Retrieval],
        sourced_filters: [FilteredItems],
        selection: [AttributeCaps],
    }
    for module, references in replaced.items():
        for reference in references:
            for name, method in vars(reference).items():
                if callable(method):
                    target = getattr(module, reference.__name__)
                    monkeypatch.setattr(target, name, method, raising=not name.startswith("ref_"))
    monkeypatch.setattr(selection.NO_CAPS, "_limits", {}, raising=False)
    monkeypatch.setattr(ranker, "shift_and_divide", shift_and_divide)


def shift_and_divide(x, shifts, divisors):
    x[:] = (x + shifts[:, None]) / divisors[:, None]


class LikedValues(NamedTuple):
    """Some values of an attribute, each with the index of a request that likes it, and how much it does."""

    attribute: ItemAttribute
    requests: I64
    values: I64
    weights: F32


def history_weights(requests, most):
    """Return the weights of the users' latest items in each of SPANS, as float32[3, r, <= most] with sums of 1."""
    own = (requests.weights * (requests.items >= 0))[:, :most]
    found = np.asarray(own * _FADING[:, None, None] ** np.arange(own.shape[1]), np.float32)
    found /= np.maximum(found.sum(axis=2, keepdims=True), 1e-09)
    return found


def _rank_by_votes(offered, votes):
    """Return each row's distinct items by falling sum of votes, padded with -1."""
    size, most = offered.shape
    distinct = CandidatePool(size, most, offered[:, :0])
    numbers = distinct.add(offered, most)
    cells = numbers + most * np.arange(size)[:, None]
    sums = np.bincount(cells[numbers >= 0], votes[numbers >= 0], size * most).reshape(size, most)
    order = np.argsort(-sums[:, : distinct.counts.max()], kind="stable")
    items = np.take_along_axis(distinct.items, order, axis=1)
    return np.where(order < distinct.counts[:, None], items, -1)


class ValueSource:
    def _add_top_candidates(self, liked, k, pool, pull):
        """Add the items that rank highest in the lists of the values that each request likes most."""
        size = len(pool.counts)
        keys = np.full((size, len(liked), _VALUES, 2), -1)
        weights = np.zeros(keys.shape[:3])
        for at, likes in enumerate(liked):
            order = np.lexsort((-likes.weights, likes.requests))
            ranks = np.arange(len(order)) - np.searchsorted(
                likes.requests[order], likes.requests[order]
            )
            top, ranks = (order[ranks < _VALUES], ranks[ranks < _VALUES])
            keys[likes.requests[top], at, ranks] = self._item_list_ids(
                likes.attribute, likes.values[top]
            )
            weights[likes.requests[top], at, ranks] = likes.weights[top]
        if not weights.any():
            return
        lists, places = np.unique(keys, return_inverse=True)
        rows = as_float64(pull({BEST: self.state.item_fids(np.maximum(lists, 0))})[BEST])
        rows[lists < 0] = 0
        order = np.argsort(np.where(rows[:, ::2] > 0, -rows[:, 1::2], np.inf), kind="stable")
        items = np.take_along_axis(rows[:, ::2], order, axis=1).astype(np.int64) - 1
        votes = (weights[..., None] * _BY_RANK).reshape(size, -1)
        for own in places.reshape(-1, 2).T:
            pool.add(_rank_by_votes(items[own].reshape(size, -1), votes), max(_LIMIT, k))

    def _candidate_support(self, listed, recent, likeness, causes):
        """Return the support of candidates, given their likeness to the recent items and to all items."""
        shares = listed.counts[:, -1] / (listed.totals[-1] + 10)
        strength = recent * (2 * shares.astype(np.float32)[listed.places] + np.float32(0.005))
        return SourceSupport(strength, causes, likeness)


class _HistoryValues(NamedTuple):
    """The values of one attribute in the histories of some requests.

    values: The distinct values, sorted. cells: For each pair, its request * len(values) + its value's index, sorted.
    weights: Each pair's weight in each of SPANS, float32[3, pairs]. latest: Its first place in the history.
    """

    values: I64
    cells: I64
    weights: F32
    latest: I64


def read_attribute_values(state, attribute, items, pull):
    """Return the distinct stored values of one attribute of some items."""
    table = AttributeLists.table if attribute.has_many else Attributes.table
    rows = pull({table: state.item_fids(items ^ attribute.salt)})[table]
    if attribute.has_many:
        return distinct_values_per_row(read_stored_lists(rows, np.uint64(0)))
    ticks, low, high = rows.view(np.uint32)[:, :3].astype(np.uint64).T
    values = high << np.uint64(24) | low
    return FidColumn(values, np.arange(len(rows) + 1)).filter_ids((ticks > 0) & ~is_missing(values))


def _find_sorted(ascending, wanted):
    """Return the index of each wanted number in a sorted array that is not empty, or -1."""
    at = np.minimum(np.searchsorted(ascending, wanted), len(ascending) - 1)
    return np.where(ascending[at] == wanted, at, -1)


class SharedAttributes:
    def propose(self, requests, k, pool, pull):
        weights = history_weights(requests, _LATEST_ITEMS)
        owners, ages = np.nonzero(requests.items[:, :_LATEST_ITEMS] >= 0)
        items, places = np.unique(requests.items[owners, ages], return_inverse=True)
        tastes, liked = ([], [])
        for attribute, stored in zip(
            self._attributes, self.ref_read_attributes(items, pull), strict=True
        ):
            values, numbers = np.unique(fids_to_values(stored.fids), return_inverse=True)
            own = FidColumn(numbers.view(np.uint64), stored.offsets).take(places)
            at = example_index_per_value(own)
            pairs = owners[at] * len(values) + own.fids.view(np.int64)
            cells, first, groups = np.unique(pairs, return_index=True, return_inverse=True)
            added = weights[:, owners[at], ages[at]] / np.sqrt(own.lengths[at])
            sums = np.array([np.bincount(groups, row, len(cells)) for row in added], np.float32)
            tastes.append(_HistoryValues(values, cells, sums, ages[at[first]]))
            liked.append(
                LikedValues(attribute, owners[at[first]], values[cells % len(values)], sums[RECENT])
            )
        self._add_top_candidates(liked, k, pool, pull)
        return (tastes, pull)

    def write_features(self, requests, listed, proposed, out):
        tastes, pull = proposed
        size = len(listed.items)
        overlaps = out.reshape(len(tastes), len(SPANS), size)
        overlaps[:] = 0
        latest = np.full(size, min(requests.items.shape[1], _LATEST_ITEMS) - 1)
        for own, stored, overlap in zip(
            tastes, self.ref_read_attributes(listed.distinct, pull), overlaps, strict=True
        ):
            if not len(own.cells):
                continue
            numbers = _find_sorted(own.values, fids_to_values(stored.fids))
            known = FidColumn(numbers.view(np.uint64), stored.offsets).filter_ids(numbers >= 0)
            values = known.take(listed.places)
            at = example_index_per_value(values)
            pairs = listed.requests[at] * len(own.values) + values.fids.view(np.int64)
            groups = _find_sorted(own.cells, pairs)
            at, groups = (at[groups >= 0], groups[groups >= 0])
            lengths = np.sqrt(np.maximum(stored.lengths, 1))[listed.places]
            for row, weights in zip(overlap, own.weights, strict=True):
                row[:] = np.bincount(at, weights[groups], size) / lengths
            np.minimum.at(latest, at, own.latest[groups])
        means = overlaps.mean(axis=0)
        return self._candidate_support(listed, means[RECENT], means[ALL], latest)

    def ref_read_attributes(self, items, pull):
        """Return the distinct stored values of some items, for each attribute."""
        return [
            read_attribute_values(self.state, attribute, items, pull)
            for attribute in self._attributes
        ]


class NearVectors:
    def propose(self, requests, k, pool, pull):
        latest = requests.items[:, :20]
        items, places = np.unique(latest, return_inverse=True)
        places, recent = (places.reshape(latest.shape), history_weights(requests, 20)[RECENT])
        stored, liked, count = (
            self.vectors(np.maximum(items, 0), pull),
            [],
            2 * _DIRECTIONS * _HASHES,
        )
        for attribute, vectors, directions in zip(
            self.attributes, stored, self._directions, strict=True
        ):
            vectors[items < 0] = 0
            cells = (
                _hash_to_buckets(vectors, directions)[places]
                + count * np.arange(len(places))[:, None, None]
            )
            weights = (recent * np.asarray(vectors.any(axis=1))[places]).repeat(_HASHES)
            sums = np.bincount(cells.ravel(), weights).astype(np.float32)
            used = np.flatnonzero(sums)
            liked.append(LikedValues(attribute, used // count, used % count, sums[used]))
        self._add_top_candidates(liked, k, pool, pull)
        return (stored, places, pull)


class OwnItems:
    def write_features(self, requests, listed, proposed, out):
        out[:4] = 0 if proposed is None else proposed[:, listed.cells]
        last_s, before_s = requests.times_s.T[:2]
        own = np.array(
            [requests.now_s - last_s, last_s - before_s, np.minimum(requests.events, 200)]
        )
        own[:2][requests.items.T[:2] < 0] = _LONG_S
        np.maximum(own, 0, dtype=np.float32).take(listed.requests, axis=1, out=out[4:], mode="clip")
        return SourceSupport(out[1].copy())


class Neighbors:
    def write_features(self, requests, listed, proposed, out):
        sums, causes, rows, places = proposed
        evidence = np.append(rows[::2, LIST_TOTAL] / rows[::2, LIST_UNIT].clip(min=1), 0)
        out[:-1] = sums[listed.cells, : VOTES + 1].T
        out[-1] = evidence[places[listed.requests, 0]]
        return SourceSupport(4 * sums[listed.cells, LARGEST], causes[listed.cells])


class HighCtrItems:
    def write_features(self, requests, listed, proposed, out):
        rows, mean = listed.outcomes.rows[listed.places], listed.outcomes.overall_ctr
        halvings = (
            listed.outcomes.rows[-1, :, LATEST].max() - rows[..., LATEST, None]
        ) / HALF_LIVES_S
        decayed = rows[..., COUNTS:] * np.exp2(-halvings.clip(0, 41)) * (halvings <= 40)
        views, clicks = decayed.transpose(1, 2, 0)
        out[0] = math.log(mean)
        out[2:7] = np.log((clicks + SMOOTHING) / (mean * views + SMOOTHING))
        out[7:] = np.log1p(mean * views)
        out[1] = out[6] * np.minimum((clicks[-1] + 1) / (listed.events + 1), 1)
        is_promising = (out[6] > math.log(2)) & (out[-1] < 1)
        return SourceSupport(is_promising * np.float32(4 / (listed.totals[-1] + 10)))


class Groups:
    def means(self, values):
        parts = zip(
            np.split(self.pairs, self.ends[:-1]), np.split(values, self.ends[:-1]), strict=True
        )
        size = self.ends[0]
        return np.array(
            [
                np.bincount(pairs, part, size) / np.bincount(pairs, None, size).clip(min=1)
                for pairs, part in parts
            ]
        )


class _RateRows(NamedTuple):
    """The rows behind one input: their keys, with the example and the index of the attribute's value of each."""

    keys: U64
    examples: I64
    values: I64 | slice


class Affinities:
    def ref_input_row_keys(self, values, contexts):
        """Return the rows of each input. `values` has the item and its attributes."""
        salts = [0, *(attribute.salt for attribute in self.attributes)]
        columns = [
            (np.uint64(salt), example_index_per_value(column), fids_to_values(column.fids))
            for column, salt in zip(values, salts, strict=True)
        ]
        singles = len(self.state.contexts)
        rows = [
            _RateRows(self.exposure.keys(context[owners] ^ salt, ids), owners, slice(None))
            for context in (np.zeros(len(contexts), np.uint64), *contexts.T[:singles])
            for salt, owners, ids in columns
        ]
        for number in range(len(self.state.context_lists)):
            padded = contexts[:, singles + number * MOST_VALUES :][:, :MOST_VALUES]
            for salt, owners, ids in columns:
                at, cells = np.nonzero(padded[owners])
                keys = self.exposure.keys(padded[owners[at], cells] ^ salt, ids[at])
                rows.append(_RateRows(keys, owners[at], at))
        return rows[1:]

    def feedback_updates(self, feedback):
        batch, shown = (feedback.batch, feedback.shown)
        at = np.flatnonzero((shown.views + shown.clicks > 0) & ~is_anonymous(shown.items))
        values = [counted_values(batch, attribute).take(at) for attribute in self.attributes]
        rows = self.ref_input_row_keys(
            [FidColumn(shown.items[at]), *values], context_fids(self.state, batch)[at]
        )
        if not rows:
            return {}
        keys = np.concatenate([part.keys for part in rows])
        owners = np.concatenate([part.examples for part in rows])
        return {OUTCOMES: StateUpdate(keys, shown.to_update_entries()[at[owners]])}

    def write_features(self, requests, listed, proposed, out):
        pull, rates = (proposed, len(out) - len(self.state.numbers))
        if self.state.numbers:
            out[rates:] = 4 * np.arcsinh(self.stored_numbers(listed.items, pull))
        if rates:
            values = self.ref_stored_values(listed, pull)
            rows = self.ref_input_row_keys(values, requests.feed.contexts[listed.requests])
            out[:rates] = self.ref_log_click_lifts(listed, rows, len(values), pull)
        return SourceSupport(np.zeros(len(listed.items), np.float32))

    def stored_numbers(self, items, pull):
        """Return the numeric attributes of some identities as float32[any, n], with NaN for missing ones."""
        numbers = np.empty((len(self.state.numbers), len(items)), np.float32)
        for row, attribute in zip(numbers, self.state.numbers, strict=True):
            stored = pull({Attributes.table: self.state.item_fids(items ^ attribute.salt)})
            ticks, low, high = stored[Attributes.table].view(np.uint32)[:, :3].T
            row[:] = np.where(ticks, (high << 24 | low).view(np.float32), np.nan)
        return numbers

    def ref_stored_values(self, listed, pull):
        """Return the candidates' items, followed by their values of each of `attributes`."""
        stored = (
            vector_buckets(read_item_vectors(self.state, attribute, listed.distinct, pull))
            if attribute.span
            else read_attribute_values(self.state, attribute, listed.distinct, pull)
            for attribute in self.attributes
        )
        items = FidColumn(listed.items.view(np.uint64))
        return [items, *(column.take(listed.places) for column in stored)]

    def ref_log_click_lifts(self, listed, rows, per_context, pull):
        """Return the logarithm of clicks over expected clicks for each input. Each context has `per_context` of them."""
        own, mean, size = (listed.outcomes, listed.outcomes.overall_ctr, len(listed.items))
        pulled = Outcomes.from_rows(
            pull({OUTCOMES: np.concatenate([part.keys for part in rows])})[OUTCOMES]
        )
        rates = [((own.clicks + SMOOTHING) / (own.views + SMOOTHING / mean))[listed.places]]
        found, begin = ([], 0)
        for number, (_, owners, values) in enumerate(rows, 1):
            part = slice(begin, (begin := (begin + len(owners))))
            expected = pulled.views[part] * (
                mean if number < per_context else rates[number % per_context][values]
            )
            lifts = (pulled.clicks[part] + _GROUP_SMOOTHING) / (expected + _GROUP_SMOOTHING)
            if number < per_context:
                rates.append(mean * lifts)
            counts = np.maximum(np.bincount(owners, minlength=size), 1)
            found.append(np.bincount(owners, np.log(lifts), size) / counts)
        return found

    def candidate_groups(self, requests, listed, pull):
        rows = self.ref_input_row_keys(
            self.ref_stored_values(listed, pull), requests.feed.contexts[listed.requests]
        )
        keys = [self.state.item_fids(listed.items), *(part.keys for part in rows)]
        pairs = np.concatenate([np.arange(len(listed.items)), *(part.examples for part in rows)])
        return feed_sources.Groups(
            np.concatenate(keys), pairs, pairs[:0], np.cumsum([*map(len, keys)])
        )


class Retrieval:
    def _eligible_candidates(self, requests, pool, pull, *, include_had):
        """Flatten the pool, without the items that are expired, hidden, or seen before the users' histories."""
        most = pool.items.shape[1]
        [cells] = (np.arange(most) < pool.counts[:, None]).ravel().nonzero()
        items, owners = (pool.items.take(cells), cells // most)
        fids, places = LookupBuilder({}).unique(self.state.item_fids(items))
        wanted = {ITEMS: np.concatenate([fids, self._totals_key])}
        if (exposure := self.exposure) is not None:
            wanted[OUTCOMES] = np.concatenate([fids, exposure.global_counter_keys[:1]])
        doubtful = cells[:0]
        if not (include_had or self.state.repeats) and (has_more := (requests.forgotten > 0)).any():
            doubtful = np.flatnonzero(has_more[owners])
            wanted[SEEN] = self.state.seen_item_keys(
                requests.users[owners[doubtful]], items[doubtful]
            )
        pulled = pull(wanted)
        counts = as_float64(pulled[ITEMS])
        is_kept = (counts[:, FIRST] > 0)[places]
        if len(doubtful):
            is_kept[doubtful] &= pulled[SEEN][:, 0] == 0
        if self.state.hides:
            is_kept &= ~self.hidden_mask(requests.users[owners], items, pull)
        if not is_kept.all():
            items, owners, cells, places = (
                array[is_kept] for array in (items, owners, cells, places)
            )
        offsets = owners.searchsorted(np.arange(len(requests) + 1))
        distinct = (fids & np.uint64(IDENTITY_MASK)).astype(np.int64)
        outcomes = None if exposure is None else Outcomes.from_rows(pulled[OUTCOMES])
        return Candidates(
            items,
            owners,
            cells,
            offsets,
            distinct,
            places,
            counts[:-1],
            counts[-1],
            counts[places, -1],
            None,
            outcomes,
        )

    def uncertainty(self, listed):
        outcomes = listed.outcomes.take(listed.places)
        unseen = 0.56 * max(math.log(0.25 / listed.outcomes.overall_ctr), 0)
        deviations = 0.5 / np.sqrt(SMOOTHING + listed.events) + unseen / np.sqrt(
            1 + outcomes.views / 5
        )
        on_trial = self.exposure.exploration_mask(listed.outcomes)[listed.places]
        return outcomes, deviations, on_trial & (listed.events == 0)


class FilteredItems:
    def attributes(self, names, fids, stored, places):
        unknown = np.full(self._predictor.spec.dense_width, np.nan, np.float32)
        return extract_item_attributes(
            self._predictor, build_item_batch(self._predictor, fids, unknown)
        )


class AttributeCaps:
    def __init__(self, limits, attributes):
        self._limits = limits
        self._values: list[set[tuple[str, float]]] = [set() for _ in attributes[min(limits)]]
        for name in limits.keys() & attributes.keys():
            rows = attributes[name].reshape(len(self._values), -1).tolist()
            for own, row in zip(self._values, rows, strict=True):
                own.update(
                    (name, value) for value in row if value not in (NO_VALUE, MISSING_IDENTITY)
                )

    def within_caps(self, order):
        """Return the candidates that fit beside those before them in `order`."""
        if not self._limits:
            return order
        counts, kept = (Counter[tuple[str, float]](), [])
        for at in order.tolist():
            if all(counts[key] < self._limits[key[0]] for key in self._values[at]):
                counts.update(self._values[at])
                kept.append(at)
        return np.array(kept, np.int64)

    def filters_for_full_caps(self, best):
        """Return filters against the values of which the selected candidates have as many as they may."""
        counts = Counter(key for at in best.tolist() if self._limits for key in self._values[at])
        unset, filters = (np.empty(0), [])
        for name, most in self._limits.items():
            if full := [value for (of, value), n in counts.items() if of == name and n >= most]:
                filters.append(AttributeFilter(name, unset, np.sort(full), unset, unset))
        return filters
