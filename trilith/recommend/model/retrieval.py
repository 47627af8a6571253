"""Collect the candidates of requests from all sources, with the ranker's inputs. Training and serving share this.

Items are given as identities, which are the low 48 bits of their feature IDs, and -1 pads arrays of them. A *feed* is
a recommender that also trains on impressions. Only a feed has `exposure` (its view and click counts) and `clicks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.model.deleted_ids import USERS, VIEWS
from trilith.recommend.model.attribute_source import AttributeReader
from trilith.recommend.model.candidates import CandidatePool, Candidates, distinct_ids
from trilith.recommend.model.clicks import ClickModel
from trilith.recommend.model.exposure import (
    ARRIVALS,
    OUTCOMES,
    Exposure,
    Outcomes,
    item_arrival_count,
)
from trilith.recommend.model.feed_sources import Affinities
from trilith.recommend.model.kernels.candidates import list_eligible
from trilith.recommend.model.kernels.feed import write_uncertainty
from trilith.recommend.model.ranker import Ranker
from trilith.recommend.model.requests import FeedRequests
from trilith.recommend.model.sources import SOURCES
from trilith.recommend.model.tables import (
    HALF_LIVES_S,
    ITEMS,
    PROMISING,
    SEEN,
    AddToHistory,
    as_float64,
    hash_id_pairs,
    hidden_item_fids,
    merge_histories,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.model.features.enricher import Pull
    from trilith.recommend.model.candidates import SourceSupport
    from trilith.recommend.model.label_model import LabelModel
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.tables import RecommenderState


class Proposals(NamedTuple):
    """The items that the sources have proposed for some requests, before the items' own rows are read.

    by_source: The result of each source's propose(), which its write_features() needs.
    """

    requests: Requests
    pool: CandidatePool
    by_source: list[Any]
    include_had: bool


class RetrievedCandidates(NamedTuple):
    """The candidates of some requests, with the ranker's scaled inputs `x` and each source's support.

    x: float32[1 + inputs, n]. Row 0 holds ones, and the shares of the source Popular come next.
    feed_x: The rows of `x`, which is a view of it, and then any inputs that only a feed's click model reads.
    related: In a feed, the result of ClickModel.heuristic_relevance(). Otherwise, it has no meaning.
    """

    listed: Candidates
    x: F32
    supports: list[SourceSupport]
    feed_x: F32
    related: F32

    @property
    def popularity(self) -> F32:
        """The candidates' scaled shares of all events, with one row for each half-life."""
        return self.x[1 : 1 + len(HALF_LIVES_S)]


class _SharedFeedState(NamedTuple):
    """The fields of FeedRequests that all requests of one model version share."""

    version: object
    promising: I64
    arrivals: int


class Retrieval:
    """A recommender's sources and ranker. They hold scratch memory, so this class is not thread-safe."""

    def __init__(self, state: RecommenderState, scored: Sequence[str] = ()) -> None:
        """Build the sources. `scored` names the labels for which a feed's scorer gives logits."""
        self.state = state
        sources = (source_class(state) for source_class in SOURCES)
        self.sources = [source for source in sources if source.inputs or source.click_inputs]
        inputs = [feature for source in self.sources for feature in source.inputs]
        self.ranker = Ranker(inputs)

        self.exposure = Exposure.from_feed_state(state)
        self.clicks = None if self.exposure is None else ClickModel(self.sources, scored)
        self.labels: LabelModel | None = None
        if state.further_labels:
            from trilith.recommend.model import label_model

            scores_further_labels = len(scored) > 1
            extra_inputs = ["logit"] if scores_further_labels else []
            self.labels = label_model.LabelModel(Affinities(state), extra_inputs)

        # The input matrix has a row of ones, the ranker's inputs, and then those that only the click model reads.
        # A source has only one kind of input, and `_rows` has the rows of each source.
        self._ranker_row_count = 1 + len(inputs)
        self._rows: list[slice] = []
        ranker_row = 1
        click_row = self._ranker_row_count
        for source in self.sources:
            if source.inputs:
                self._rows.append(slice(ranker_row, ranker_row + len(source.inputs)))
            else:
                self._rows.append(slice(click_row, click_row + len(source.click_inputs)))
            ranker_row += len(source.inputs)
            click_row += len(source.click_inputs)
        self._width = click_row

        self.attributes = AttributeReader(state)
        # This cache is one tuple, so that threads replace its fields together.
        self._shared = _SharedFeedState(None, np.empty(0, np.int64), 0)
        self._totals_key = state.global_row_key("all")

    def total_event_weight(self, pull: Pull) -> float:
        """Return the total weight of all events so far."""
        return float(as_float64(pull({ITEMS: self._totals_key})[ITEMS])[0, -1])

    def batch_keys(self, users: U64, items: U64) -> Iterator[tuple[str, U64]]:
        """Yield the tables and keys that a batch with these users and items is known to read."""
        yield from ((USERS, users), (ITEMS, items), (ITEMS, self._totals_key))
        for source in self.sources:
            yield from source.global_keys()
        if self.exposure is not None:
            yield OUTCOMES, np.append(items, self.exposure.global_counter_keys)
            yield PROMISING, self.state.high_ctr_list_keys

    def request_keys(self, requests: Requests, pull: Pull) -> Iterator[tuple[str, U64]]:
        """Yield the tables and keys that a batch's requests are known to read, given the rows of batch_keys()."""
        for source in self.sources:
            yield from source.request_keys(requests, pull)
        if (exposure := self.exposure) is not None:
            count = item_arrival_count(pull({OUTCOMES: exposure.arrival_counter_key})[OUTCOMES])
            yield ARRIVALS, exposure.sampled_page_keys(_seeds(requests.users, requests), count)
            yield VIEWS, requests.users

    def with_feed_inputs(
        self,
        requests: Requests,
        contexts: U64,
        pull: Pull,
        seeds: U64 | None = None,
        guests: U64 | None = None,
    ) -> Requests:
        """Set `requests.feed` if the job is a feed, and return the requests.

        seeds: The seed of each request. By default, it follows from the user and the time.
        guests: Further IDs of the user, whose views are merged with the user's. There must then be only one request.
        """
        if (exposure := self.exposure) is None:
            return requests

        has_guests = guests is not None and len(guests) > 0
        users = np.append(requests.users, np.asarray(guests)) if has_guests else requests.users
        wanted = {VIEWS: users}
        version, promising, arrivals = self._shared
        # Only serving sets a version. In training it is None, so each batch reads these rows again.
        is_cached = version is not None and version is requests.version
        if not is_cached:
            wanted[PROMISING] = self.state.high_ctr_list_keys
            wanted[OUTCOMES] = exposure.arrival_counter_key
        rows = pull(wanted)

        if not is_cached:
            promising = _items_by_score(rows[PROMISING])
            arrivals = item_arrival_count(rows[OUTCOMES])
            self._shared = _SharedFeedState(requests.version, promising, arrivals)

        views = merge_histories(rows[VIEWS], AddToHistory()) if has_guests else rows[VIEWS]
        if seeds is None:
            seeds = _seeds(users, requests)
        requests.feed = FeedRequests(views, contexts, seeds, promising, arrivals)
        return requests

    def retrieve(
        self,
        requests: Requests,
        k: int,
        pull: Pull,
        *,
        excluded: I64 | None = None,
        extra: I64 | None = None,
        include_had: bool = False,
    ) -> RetrievedCandidates:
        """Return the candidates for the top k of each request.

        excluded, extra: More items to leave out, and to consider: identities, int64[r, any], or -1.
        include_had: Whether to keep the items that the users have had.
        """
        proposals = self.propose(
            requests, k, pull, excluded=excluded, extra=extra, include_had=include_had
        )
        return self.evaluate(proposals, pull)

    def propose(
        self,
        requests: Requests,
        k: int,
        pull: Pull,
        *,
        excluded: I64 | None = None,
        extra: I64 | None = None,
        include_had: bool = False,
    ) -> Proposals:
        """Run the first half of retrieve(), which collects the sources' items."""
        no_items = np.empty((len(requests), 0), np.int64)
        barred = no_items if include_had else requests.excluded_items(self.state)
        if excluded is not None and excluded.size:
            barred = np.concatenate([barred, excluded], axis=1)
        if extra is None:
            extra = no_items

        most_proposed = sum(source.max_candidates(requests, k) for source in self.sources)
        capacity = extra.shape[1] + most_proposed
        pool = CandidatePool(len(requests), capacity, barred)
        if extra.size:
            pool.add(extra, extra.shape[1])
        proposed = [source.propose(requests, k, pool, pull) for source in self.sources]
        return Proposals(requests, pool, proposed, include_had)

    def candidate_keys(self, proposals: Proposals) -> Iterator[tuple[str, U64]]:
        """Yield the tables and keys that evaluate() reads first."""
        requests, pool, _, include_had = proposals
        distinct, places = distinct_ids(pool.items)
        wanted, _ = self._candidate_reads(requests, pool, distinct, places, include_had=include_had)
        yield from wanted.items()

    def evaluate(self, proposals: Proposals, pull: Pull) -> RetrievedCandidates:
        """Run the second half of retrieve(), which keeps the eligible items and computes their inputs."""
        requests, pool, proposed, include_had = proposals
        listed = self._eligible_candidates(requests, pool, pull, include_had=include_had)

        x = np.empty((self._width, len(listed.items)), np.float32)
        supports = [
            source.write_features(requests, listed, proposal, x[rows])
            for source, proposal, rows in zip(self.sources, proposed, self._rows, strict=True)
        ]

        ranked = x[: self._ranker_row_count]
        # Only a feed reads `related`. Other jobs get a placeholder.
        related = ranked[0] if self.clicks is None else self.clicks.heuristic_relevance(ranked[1:])
        self.ranker.scale(ranked)
        return RetrievedCandidates(listed, ranked, supports, x, related)

    def click_inputs(self, retrieved: RetrievedCandidates, next_event: F32) -> F32:
        """Return the click model's inputs for the candidates of a feed, given the ranker's scores."""
        assert self.clicks is not None  # noqa: S101  # the caller has a feed
        return self.clicks.inputs(retrieved.listed, retrieved.feed_x, retrieved.related, next_event)

    def uncertainty(self, listed: Candidates) -> tuple[Outcomes, F64, Bool]:
        """Return the outcomes of a feed's candidates, the deviations of their log odds, and which are on trial."""
        assert listed.outcomes is not None  # noqa: S101  # the caller has a feed
        assert self.exposure is not None  # noqa: S101
        outcomes = listed.outcomes.take(listed.places)
        mean = listed.outcomes.overall_ctr
        deviations = np.empty(len(listed.items))
        on_trial = np.empty(len(listed.items), np.bool_)
        views = self.exposure.trial_views(mean)
        write_uncertainty(outcomes.rows.ravel(), listed.events, mean, views, deviations, on_trial)
        return outcomes, deviations, on_trial

    def hidden_mask(self, users: U64, items: I64, pull: Pull) -> Bool:
        """Return whether each item was hidden by its user, or by the only given user. Needs `state.hides`."""
        keys = self.state.seen_item_keys(hidden_item_fids(users), items)
        return pull({SEEN: keys})[SEEN][:, 0] > 0

    def _candidate_reads(
        self,
        requests: Requests,
        pool: CandidatePool,
        distinct: I64,
        places: I64,
        *,
        include_had: bool,
    ) -> tuple[dict[str, U64], tuple[I64, ...]]:
        """Return the keys of the pool's items by table, and the cells of the pool that the keys in SEEN belong to."""
        fids = self.state.item_fids(distinct)
        wanted = {ITEMS: np.concatenate([fids, self._totals_key])}
        if (exposure := self.exposure) is not None:
            wanted[OUTCOMES] = np.concatenate([fids, exposure.totals_key])

        # The pool has excluded the items in the histories. Only users with older items need the @seen table.
        cells: tuple[I64, ...] = ()
        excludes_seen = not (include_had or self.state.repeats)
        if excludes_seen and max(requests.forgotten.tolist()) > 0:
            cells = ((places >= 0) & (requests.forgotten[:, None] > 0)).nonzero()
            wanted[SEEN] = self.state.seen_item_keys(requests.users[cells[0]], pool.items[cells])
        return wanted, cells

    def _eligible_candidates(
        self, requests: Requests, pool: CandidatePool, pull: Pull, *, include_had: bool
    ) -> Candidates:
        """Flatten the pool, without the items that are expired, hidden, or seen before the users' histories."""
        # `places` is [requests, capacity] like the pool, with each item's index in `distinct`, or -1 for an empty
        # cell.
        distinct, places = distinct_ids(pool.items)
        wanted, cells = self._candidate_reads(
            requests, pool, distinct, places, include_had=include_had
        )
        pulled = pull(wanted)

        is_barred = np.zeros(places.shape, np.bool_)
        if SEEN in wanted:
            is_barred[cells] = pulled[SEEN][:, 0]
        if self.state.hides:
            cells = (places >= 0).nonzero()
            is_barred[cells] |= self.hidden_mask(requests.users[cells[0]], pool.items[cells], pull)

        # The kernel keeps the n cells that are not barred and whose item still has a row in @items. The last row of
        # `counts` has the totals.
        counts = as_float64(pulled[ITEMS])
        events = np.empty(places.size)
        out = np.empty((4, places.size), np.int64)
        offsets = np.zeros(len(places) + 1, np.int64)
        n = list_eligible(pool.items, places, counts, is_barred.ravel(), out, offsets, events)
        return Candidates(
            items=out[0, :n],
            requests=out[1, :n],
            cells=out[2, :n],
            offsets=offsets,
            distinct=distinct,
            places=out[3, :n],
            counts=counts[:-1],
            totals=counts[-1],
            events=events[:n],
            values=self.attributes.read(distinct, pull),
            outcomes=None if self.exposure is None else Outcomes.from_rows(pulled[OUTCOMES]),
        )


def _items_by_score(lists: F32) -> I64:
    """Return the identities in some rows of the rule KeepBest, with the highest score first."""
    # An entry has an identity plus 1, or 0 if it is unused, and a score.
    entries = as_float64(lists).reshape(-1, 2)
    order = (-entries[:, 1]).argsort(kind="stable")
    stored_ids = entries[:, 0].take(order).astype(np.int64)
    return stored_ids[stored_ids > 0] - 1


def _seeds(users: U64, requests: Requests) -> U64:
    return hash_id_pairs(users, requests.now_s.astype(np.int64))
