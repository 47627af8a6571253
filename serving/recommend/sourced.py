"""Top-k recommendations of the model kind `recommender`, from its candidate sources and its ranker."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.fids import IDENTITY_MASK, is_anonymous, slot_prefix
from trilith.model.models.recommender import Recommending
from trilith.model.recommender.guests import guest_items
from trilith.model.recommender.kernels.merges import HISTORY_HEAD
from trilith.model.recommender.ranker import RANKER, softmax
from trilith.model.recommender.requests import Requests
from trilith.model.recommender.tables import (
    ITEMS,
    USERS,
    AddToHistory,
    history_entries,
    joined_histories,
)
from trilith.model.recommender.vector_source import NearVectors
from trilith.ps.state.names import decoded_names
from trilith.serving.config import RecommendSettings
from trilith.serving.errors import BadRequestError
from trilith.serving.prediction import Prediction
from trilith.serving.recommend.factors import attributes_of_items
from trilith.serving.recommend.filters import availability, filters_of, values_of
from trilith.serving.recommend.keeper import read_rows, warm_up_catalog
from trilith.serving.recommend.keeper_thread import KeeperThread
from trilith.serving.recommend.messages import TopItems
from trilith.serving.recommend.recommender import DEFAULT_K, Recommender
from trilith.serving.recommend.sourced_filters import FilteredItems

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.base.clock import Clock
    from trilith.model.recommender.retrieval import Retrieved
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.predict.query import Query
    from trilith.serving.recommend.filters import AttributeFilter

_US = 1_000_000
# A model whose newest event is older than this is taken to hold a past log, and answers as of that event.
_PAST_US = 86_400 * _US
# A scan of the catalog gives the ranker this many more candidates than a request needs.
_SCANNED = 200
# The longest wait of a request for a catalog that is loaded on demand.
_LOADING_S = 2.0


def recommender_of(
    predictor: Predictor,
    settings: RecommendSettings | None,
    clock: Clock,
    most: int,
    random_share: float | None = None,
) -> Recommender | SourcedRecommender | None:
    """Return what answers a model's Recommend requests, or None if its job does not recommend."""
    if (item := predictor.spec.recommended) is None:
        return None
    settings = settings or RecommendSettings(item)
    if isinstance(model := predictor.make_model(), Recommending):
        return SourcedRecommender(predictor, model, settings, clock, most)
    return Recommender(predictor, settings, clock, most, random_share)


class SourcedRecommender:
    """A thread-safe recommender that reads only the rows of a request's candidates.

    It also keeps a catalog, which it scans if too few candidates are eligible, and searches by the items' vectors.
    It calls `before_scan` first. If items have no attributes, only the first scan loads the catalog.
    """

    def __init__(
        self,
        predictor: Predictor,
        model: Recommending,
        settings: RecommendSettings,
        clock: Clock,
        most: int,
    ) -> None:
        """Create the recommender, which uses `model` exclusively. `most` limits k and the lists of a request."""
        self._predictor, self._clock, self._most = predictor, clock, most
        self._retrieval, self._table = model.retrieval, model.table
        features = {one.name: one for one in predictor.spec.with_fids}
        self._user, self._item = features[model.options.user], features[model.options.item]
        self._guest = features[model.options.guest or model.options.user]
        self._lock = threading.Lock()
        self._available = availability(settings, predictor.spec)
        vectors = next(
            (one for one in self._retrieval.sources if isinstance(one, NearVectors)), None
        )
        self.filtered = FilteredItems(predictor, vectors, settings.exact_up_to)
        self._has_attributes = vectors is not None or bool(attributes_of_items(predictor.spec))
        self._thread = KeeperThread(self.filtered.keeper, clock)
        self.before_scan: Callable[[], None] = partial(self._thread.wait_loaded, _LOADING_S)

    def start(self) -> None:
        """Start the catalog thread if items have attributes. Idempotent."""
        if self._has_attributes:
            self._thread.start()

    def close(self) -> None:
        self._thread.close()

    def wait_loaded(self, timeout_s: float) -> None:
        """Wait for the catalog if items have attributes. Raises NotReadyError on timeout."""
        if self._has_attributes:
            self._thread.wait_loaded(timeout_s)

    def warm_up_model(self) -> None:
        """Call each kernel once, so that no request waits for compilation."""
        with self._lock:
            requests = self._requests(np.zeros(1, np.uint64), self._identities(["0"]), 0.0)
            self._retrieval.retrieve(requests, DEFAULT_K, self._predictor.pull)
        warm_up_catalog(self.filtered, self._predictor.spec)

    def recommend(self, request: pb.RecommendRequest, context: Query) -> TopItems:
        """Return the top-k items for a request, whose parsed context is `context`. Raises like predict()."""
        if request.HasField("explore"):
            raise BadRequestError(
                "the model kind recommender cannot explore; remove explore from the request, or use "
                "a model with a label and serve.recommend"
            )
        k = request.k or min(DEFAULT_K, self._most)
        for name, size in (("k", k), ("the length of exclude", len(request.exclude))):
            if size > self._most:
                raise BadRequestError(
                    f"{name} is {size}, but this server's limit is {self._most} (serve.max_candidates)"
                )
        filters = filters_of(request.where, self._predictor.spec) + self._available
        weights = self._predictor.weights.read({})
        now_us, newest_us = context.event_ts_us, weights.version.newest_event_ts_us
        if not request.HasField("event_ts_us") and now_us > newest_us + _PAST_US:
            now_us = newest_us
        users = self._users(context, request.guest)
        similar_to, session = map(self._identities, (request.similar_to, request.session))
        if len(similar_to):
            requests = self._requests(users[:0], similar_to, now_us / _US)
        else:
            requests = self._requests(users, session, now_us / _US)
        had = session[:0]
        if not (request.include_had or self._retrieval.state.repeats or len(similar_to)):
            # A session may be longer than a history, and retrieval checks only the first ID's seen items.
            had = np.append(session, self._guests_items(users[1:]))
        excluded = np.concatenate([self._identities(request.exclude), similar_to, had])[None]
        for found, passing in self._candidates(
            requests, users, k, filters, excluded, include_had=request.include_had
        ):
            scores = self._retrieval.ranker.scores(weights.dense[RANKER], found.x)
            order = self._by_similarity(found, scores) if len(similar_to) else np.argsort(-scores)
            best, names = self._named(found.listed.items, order[passing[order]], k)
            if len(names) == k:
                break
        prediction = Prediction(
            softmax(scores, found.listed.offsets)[best],
            weights.version,
            weights.version.staleness_s(self._clock.now_us()),
            {},
            model=self._predictor.name,
        )
        reasons = self._reasons(found, best, is_similar=bool(len(similar_to)))
        shown = pa.RecordBatch.from_pydict({self._item.columns[0]: pa.array(names, pa.string())})
        among = sum(map(len, self._predictor.replica.readers(ITEMS))) - 1
        return TopItems(
            names, replace(context, candidates=shown), prediction, max(among, 0), reasons
        )

    def _candidates(
        self,
        requests: Requests,
        users: U64,
        k: int,
        filters: Sequence[AttributeFilter],
        excluded: I64,
        *,
        include_had: bool,
    ) -> Iterator[tuple[Retrieved, Bool]]:
        """Yield ever more candidates, with a mask of those that pass the filters and that no user has hidden."""
        pull, extra, scanned = self._predictor.pull, np.empty(0, np.int64), 0
        near = extra
        if self.filtered.dim:
            self.before_scan()
            near = self.filtered.nearest(requests, k, filters)
        while True:
            more = np.append(near, extra)[None]
            with self._lock:
                found = self._retrieval.retrieve(
                    requests, k, pull, excluded=excluded, extra=more, include_had=include_had
                )
            fids = self._retrieval.state.item_fids(found.listed.items)
            passing = self.filtered.pass_filters(fids, filters) & ~is_anonymous(fids)
            for user in users[users != requests.users, None] if self._retrieval.state.hides else ():
                passing &= ~self._retrieval.are_hidden(user, found.listed.items, pull)
            yield found, passing
            if len(extra) < scanned:
                return
            self.before_scan()
            scanned = 4 * scanned or _SCANNED + k + excluded.size
            extra = self.filtered.scan(scanned, filters)

    def _users(self, context: Query, guest: str) -> U64:
        """Return the distinct feature IDs of a request's user and guests, in that order, without placeholders."""
        columns = self._predictor.batch_of(context).columns
        users = np.append(columns[self._user.name].fids, columns[self._guest.name].fids)
        if guest:
            given = values_of(self._guest, [guest], self._predictor.spec).astype(np.uint64)
            users = np.append(users, given | slot_prefix(self._guest.name, self._guest.slot))
        return np.array([*dict.fromkeys(users[~is_anonymous(users)].tolist())], np.uint64)

    def _guests_items(self, guests: U64) -> I64:
        """Return the items that guests have had, if the model lists them."""
        state, pull = self._retrieval.state, self._predictor.pull
        if state.guest_slot is None or not len(guests):
            return np.empty(0, np.int64)
        return guest_items(state, guests, pull({USERS: guests})[USERS], pull)[1]

    def _requests(self, users: U64, session: I64, now_s: float) -> Requests:
        """Return a request whose history joins those of `users`, followed by the items of the session."""
        users = users[~is_anonymous(users)]
        history = np.zeros((1, self._retrieval.state.history_width), np.float32)
        if len(users):
            stored = self._predictor.pull({USERS: users})[USERS]
            history = joined_histories(stored)
        if len(session):
            # The times of a session's items are not known, so they are taken to be a minute apart.
            times_s = int(now_s) - 60 * np.arange(len(session), 0, -1)
            times_s = np.maximum(times_s, int(history.view(np.uint32)[0, HISTORY_HEAD]))
            entries = history_entries(session, times_s, np.ones(len(session), np.float32))
            AddToHistory().add(history, np.zeros(len(session), np.int64), entries)
        return Requests.of(np.append(users, np.uint64(0))[:1], np.array([now_s]), history)

    def _by_similarity(self, found: Retrieved, scores: F32) -> I64:
        """Order candidates by the sum of their likeness in each source, relative to that source's highest.

        By default, likeness is a source's support over the root of the popularity, as in a cosine similarity.
        """
        total, root = np.zeros(len(scores)), np.sqrt(found.supports[0].strength)
        for source, support in zip(self._retrieval.sources, found.supports, strict=True):
            if source.relates_items:
                own = support.strength / root if support.likeness is None else support.likeness
                total += own / own.max(initial=1e-9)
        return np.lexsort((-scores, -total))

    def _named(self, items: I64, order: I64, k: int) -> tuple[I64, list[str]]:
        """Return the first k of the ordered candidates whose names are stored, and those names."""
        count = k
        while True:
            names, whole = self._names(items[order[:count]])
            there = np.flatnonzero(whole)[:k]
            if len(there) == k or count >= len(order):
                return order[there], [names[at] for at in there.tolist()]
            count *= 4

    def _reasons(self, found: Retrieved, best: I64, *, is_similar: bool) -> list[str]:
        sources, supports = self._retrieval.sources, found.supports
        strengths = np.array([one.strength[best] for one in supports])
        if is_similar:
            strengths[[source.relates_items for source in sources]] *= 1e9
        strongest = strengths.argmax(axis=0).tolist()
        causes = [
            0 if (own := supports[source].causes) is None else int(own[at]) & IDENTITY_MASK
            for source, at in zip(strongest, best.tolist(), strict=True)
        ]
        distinct = [*{*causes}]
        names = dict(zip(distinct, self._names(np.array(distinct, np.int64))[0], strict=True))
        templates = [
            "similar to {}" if is_similar and one.relates_items else one.reason for one in sources
        ]
        return [
            templates[source].format(names[cause] or "an earlier item")
            for source, cause in zip(strongest, causes, strict=True)
        ]

    def _names(self, identities: I64) -> tuple[list[str], list[bool]]:
        fids = self._retrieval.state.item_fids(identities)
        return decoded_names(fids, partial(read_rows, self._predictor.weights))

    def _identities(self, names: Sequence[str]) -> I64:
        return values_of(self._item, names, self._predictor.spec).astype(np.int64)
