"""Train a recommender: update its state with every event, and train its ranker on a sample of them (ADR 0091)."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.fids import is_anonymous
from trilith.model.recommender.guests import logins_of
from trilith.model.recommender.ranker import RANKER, STEP_REQUESTS
from trilith.model.recommender.tables import HALF_LIVES_S
from trilith.model.recommender.updates import changes_of, hidden_in
from trilith.ps.messages import Origin, RowGradients
from trilith.worker.learners import ForwardingLearner, Outcome, SynchronousLearner
from trilith.worker.metrics.retrieval import RetrievalSample
from trilith.worker.step import BatchState, empty_step, names_of

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import Batch
    from trilith.model.models.recommender import Recommending
    from trilith.model.recommender.retrieval import Retrieved
    from trilith.model.recommender.updates import Changes
    from trilith.ps.client import RoutingClient
    from trilith.ps.messages import StateUpdate
    from trilith.worker.learners import Learner, Ready
    from trilith.worker.stages import Stages
    from trilith.worker.step import BatchResult, TrainingStep

# A request costs as much as counting ten events. The share of events that become requests is 1 for this many
# events, and then falls in inverse proportion, down to the first _LEAST_REQUESTS events of each batch.
_ALL_EVENTS, _LEAST_REQUESTS = 8_000, 16
# Concurrent changes of the ranker add up to this many steps, and are averaged beyond that.
_ADDED_STEPS = 16


class _Planned(NamedTuple):
    step: TrainingStep
    updates: dict[str, StateUpdate]
    sample: RetrievalSample | None


class RecommenderLearner(SynchronousLearner):
    """A learner that pushes what planning() computes. Planning reads state, so it must precede the alignment."""

    needs_lookups = False

    def __init__(
        self, model: Recommending, client: RoutingClient, generation: int, stages: Stages, k: int
    ) -> None:
        """Create the learner, which uses `model` exclusively. The metrics are those of the top `k`."""
        super().__init__(generation, stages)
        self._options, self._retrieval, self._table = model.options, model.retrieval, model.table
        self._client, self._k = client, k
        self._popular_hits = np.zeros(len(HALF_LIVES_S), np.int64)
        self._planned: deque[_Planned] = deque()

    def planning(self, learner: Learner) -> Learner:
        """Wrap this learner, or a wrapper of it, so that each batch is planned when it is offered."""
        return _Planning(learner, self)

    def plan(self, ready: Ready) -> None:
        """Read the state that a batch needs, and compute its push."""
        batch = ready.prepared.batch
        if not batch.size:
            self._planned.append(_Planned(empty_step(batch), {}, None))
            return
        with self._stages.spent_on("compute"):
            self._planned.append(self._plan(batch))

    def _plan(self, batch: Batch) -> _Planned:
        users, items = (
            batch.columns[name].fids for name in (self._options.user, self._options.item)
        )
        pulled = self._client.begin_pull({}, dense=True).result()
        trained = self._retrieval.events(self._client.pull)
        sampled = max(_LEAST_REQUESTS, math.ceil(batch.size * _ALL_EVENTS / max(trained, 1)))
        state, pull, guest = self._retrieval.state, self._client.pull, self._options.guest
        guests = None if guest is None else batch.columns[guest].fids
        others = [hidden_in(state, batch, users, guests, items, pull)] if state.hides else []
        if guests is None:
            changes = changes_of(self._retrieval, batch, users, items, sampled, pull)
        else:
            others.append(logins := logins_of(state, batch, users, guests, items, pull))
            users, moved = logins.owners, logins.applied(pull)
            changes = changes_of(self._retrieval, batch, users, items, sampled, moved)
        for one in others:
            changes = changes._replace(updates=one.before(changes.updates))
        fids, counts = np.unique(np.append(users[~is_anonymous(users)], items), return_counts=True)
        counted = RowGradients(fids, -counts[:, None].astype(np.float32), counts.astype(np.uint32))
        step = replace(
            empty_step(batch),
            probabilities=np.zeros(batch.size, np.float32),
            rows={self._table: counted},
            names=names_of(batch),
        )
        if not len(changes.rows):
            return _Planned(step, changes.updates, None)
        before = pulled.dense[RANKER]
        after = before.copy()
        sample = self._train(after, batch, changes, items)
        weight = min(len(changes.rows) / (STEP_REQUESTS * _ADDED_STEPS), 1.0)
        change = {RANKER: (before - after) / np.float32(weight)}
        step = replace(step, dense=change, origin=Origin(pulled.versions, weight, 1))
        return _Planned(step, changes.updates, sample)

    def _train(self, ranker: F32, batch: Batch, changes: Changes, items: U64) -> RetrievalSample:
        """Train the ranker in place on the batch's requests, and return what it would have recommended."""
        assert batch.labels is not None  # noqa: S101  # it is a training batch
        retrieval, requests, wanted = self._retrieval, changes.requests, changes.wanted
        found = retrieval.retrieve(requests, self._k, self._client.pull)
        listed, targets = found.listed, np.full(len(requests), -1)
        hits = np.flatnonzero(listed.items == wanted[listed.requests])
        targets[listed.requests[hits]] = hits
        weights = batch.labels[changes.rows]
        scores = retrieval.ranker.train(ranker, found.x, listed.offsets, targets, weights)
        top, popular = self._top(found, scores), self._popular(found, targets)
        own = changes.are_tests
        rows = changes.rows[own]
        return RetrievalSample(rows, items[rows], top[own], popular[own], changes.weight, items)

    def _popular(self, found: Retrieved, targets: I64) -> U64:
        """Return the baseline's top k: the most popular items at the half-life that has had the most hits."""
        shares, offsets = found.popularity, found.listed.offsets
        top = self._top(found, shares[self._popular_hits.argmax()])
        if (is_found := targets >= 0).any():
            wanted = np.repeat(shares[:, targets], np.diff(offsets), axis=1)
            ahead = np.cumsum(shares >= wanted, axis=1, dtype=np.int32)
            ahead = np.diff(np.pad(ahead, ((0, 0), (1, 0)))[:, offsets], axis=1)
            self._popular_hits += (ahead[:, is_found] <= self._k).sum(axis=1)
        return top

    def _top(self, found: Retrieved, scores: F32) -> U64:
        """Return the feature IDs of each request's k candidates with the highest scores, padded with 0."""
        listed, k = found.listed, self._k
        lengths = np.diff(listed.offsets)
        padded = np.full((len(lengths), max(int(lengths.max()), k + 1)), np.inf, np.float32)
        padded[np.arange(padded.shape[1]) < lengths[:, None]] = -scores
        best = np.argpartition(padded, k, axis=1)[:, :k]
        each = np.arange(len(lengths))[:, None]
        best = best[each, np.argsort(padded[each, best], axis=1, kind="stable")]
        is_there = np.isfinite(padded[each, best])
        top = np.zeros(best.shape, np.uint64)
        at = (listed.offsets[:-1, None] + best)[is_there]
        top[is_there] = self._retrieval.state.item_fids(listed.items[at])
        return top

    def _learn(self, ready: Ready) -> BatchResult:
        step, updates, sample = self._planned.popleft()
        state = BatchState({**ready.state.updates, **updates}, ready.state.event_ts_us)
        result = replace(step.learned(applied=True), retrieval=sample, gradients=None)
        # Even if the call fails, it may have reached some shards.
        self._in_doubt = Outcome(ready.prepared, result)
        with self._stages.spent_on("push"):
            receipt = self._client.push(step.push(self._generation, state))
        return result if receipt.applied else step.learned(applied=False)


class _Planning(ForwardingLearner):
    def __init__(self, learner: Learner, planner: RecommenderLearner) -> None:
        super().__init__(learner)
        self._planner = planner

    def offer(self, ready: Ready) -> None:
        self._planner.plan(ready)
        self._learner.offer(ready)
