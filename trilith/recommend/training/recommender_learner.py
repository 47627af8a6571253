"""Train a recommender: update its state with every event, and train its ranker on a sample of them (docs/design/retrieval.md#recommender).

A *feed* is a recommender that also has a click model (`retrieval.clicks`), and perhaps a scorer. A plain recommender
counts the events of the training batch. A feed trains its click model on that batch, but counts the events of `seen`,
the records that read or update state. `seen.learned[i]` is the row in `seen` of training example i, or -1 if it has
none. `seen.learned` is None if both have the same rows.

Each sampled event (`changes.rows`) becomes a *request*, whose *wanted* item is the event's item. The candidates of all
requests form one flat list, in which request i owns the range from `listed.offsets[i]` to `listed.offsets[i + 1]`.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.fids import IDENTITY_BITS, is_anonymous
from trilith.model.labeling.sample_weights import scale_sample_weights
from trilith.model.loss import LOGISTIC
from trilith.model.record_kinds import Effect, Kind
from trilith.ps.messages import Origin, RowGradients, StateUpdate
from trilith.ps.state.names import untruncated_name_mask
from trilith.recommend.model.clicks import CLICKS
from trilith.recommend.model.contexts import context_fids
from trilith.recommend.model.guests import event_owners, login_changes
from trilith.recommend.model.ranker import RANKER, STEP_REQUESTS
from trilith.recommend.model.tables import HALF_LIVES_S, NEIGHBORS
from trilith.recommend.model.updates import (
    compute_batch_changes,
    concat_updates,
    hidden_item_changes,
)
from trilith.recommend.training.batch_reads import BatchReads
from trilith.recommend.training.feed import click_model_step, feed_updates
from trilith.worker.learning.learners import PlannedPush, SynchronousLearner
from trilith.worker.learning.step import BatchState, empty_step, id_string_updates
from trilith.worker.metrics.retrieval import RetrievalSample

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.batch import Batch
    from trilith.model.features.enricher import Pull
    from trilith.ps.messages import PulledWeights
    from trilith.recommend.model.core import RecommenderCore
    from trilith.recommend.model.requests import Requests
    from trilith.recommend.model.retrieval import RetrievedCandidates
    from trilith.recommend.model.updates import BatchChanges
    from trilith.recommend.training.batch_reads import Reading
    from trilith.worker.learning.learners import Ready
    from trilith.worker.learning.step import TrainingStep
    from trilith.worker.learning.step_runner import StepContext
    from trilith.worker.stream.counted import CountedExamples
    from trilith.worker.stream.preparation import PreparedBatch

# To train the ranker, an event is turned into a request for recommendations. That takes as long as updating the counts
# for ten events, so only a sample is used. The sample has all of a model's first _ALL_EVENTS events, and after N events
# the fraction _ALL_EVENTS / N. It has at least _LEAST_REQUESTS events of each batch.
_ALL_EVENTS = 8_000
_LEAST_REQUESTS = 16
# The smallest fraction of a batch's events that trains the ranker. On a news log, 1/64 lowered the hit rate by 1%.
_LEAST_SHARE = 1 / 32
# Each worker trains its own copy of the ranker on a batch, and pushes the change in weights. Shards sum concurrent
# changes. If those total more gradient steps than this, the shards take a weighted average instead.
_ADDED_STEPS = 16
# The maximum number of items that a worker warns about because they are not in the catalog.
_MOST_UNLISTED = 20


class PushPlanner:
    """The steps that compute a recommender's push, which its learner then only sends."""

    def __init__(self, model: RecommenderCore, context: StepContext) -> None:
        """Create the planner, which uses `model` exclusively."""
        client = context.client
        enrichers = context.enrichers
        self._stages = context.stages
        self._id_rules = context.id_rules
        self._options = model.options
        self._retrieval = model.retrieval
        self._slots = {
            table: [field.slot for field in model.layout.fields if field.table == table]
            for table in model.layout.tables
        }

        self._scorer = None
        if model.scorer is not None and model.retrieval.clicks is not None:
            from trilith.recommend.training.feed_scorer import ScorerTraining

            self._scorer = ScorerTraining(model.scorer, model.retrieval.clicks, client, enrichers)

        self._client = client
        self._k = context.top_k
        # The top-k hits of the popularity baseline so far, for each half-life.
        self._popular_hits = np.zeros(len(HALF_LIVES_S), np.int64)
        # The names of the items that check_catalog() has warned about.
        self._unlisted: set[bytes] = set()

    def check_catalog(self, ready: Ready) -> Ready:
        """Add a warning to the batch for each item that has an event but is not in the catalog.

        With model.catalog_only, the item's name is also left out of the push. Servers do not recommend an item without
        a name, but its events still update the model.
        """
        prepared = ready.prepared
        options = self._options
        batch = prepared.batch
        if not (options.catalog_only or options.has_catalog) or batch.names is None:
            return ready

        users, _, items = self._user_guest_item_ids(batch)
        # A listing adds its item to the catalog, so only the other items need a check.
        is_listing = is_anonymous(users) & batch.is_kind(Kind.LISTING)
        event_items = np.setdiff1d(items, items[is_listing])
        is_listed = self._catalog_mask(event_items)
        # Before warning, wait for the other workers, whose earlier batches may add these items to the catalog.
        may_warn = not is_listed.all() and len(self._unlisted) < _MOST_UNLISTED
        if may_warn and self._client.wait_for_others():
            is_listed = self._catalog_mask(event_items)
        if is_listed.all():
            return ready

        effect = (
            "is not recommended; correct the ID, or add the item"
            if options.catalog_only
            else "may now be recommended; if that is wrong, withdraw it, and set model.catalog_only"
        )
        unlisted = batch.names.subset(event_items[~is_listed])
        notes = [*prepared.notes]
        for text in unlisted.texts[: _MOST_UNLISTED - len(self._unlisted)]:
            self._unlisted.add(text)
            name = text.decode(errors="replace")[:100]
            notes.append(f"item {name!r} has an event but is not in the catalog, and {effect}")

        if options.catalog_only:
            names = batch.names.subset(np.setdiff1d(batch.names.fids, unlisted.fids))
            batch = replace(batch, names=names)
        return ready._replace(prepared=replace(prepared, batch=batch, notes=tuple(notes)))

    def _catalog_mask(self, items: U64) -> Bool:
        """Return which items are in the catalog, which means that the shards have their names."""
        return untruncated_name_mask(
            items, lambda table, fids: self._client.pull({table: fids})[table]
        )

    def plan(self, ready: Ready) -> Ready:
        """Read the state that a batch needs, and return the batch with its push."""
        prepared = ready.prepared
        if prepared.updates is not None and prepared.seen is not None:
            # Remove the catalog updates. The enrichment step has stored their attributes, and they are not events.
            prepared = replace(prepared, seen=prepared.seen.without_kind(Kind.CATALOG_UPDATE))
        may_count_views = prepared.seen is not None and self._retrieval.clicks is not None
        if not prepared.batch.size and not may_count_views:
            return ready._replace(plan=PlannedPush(empty_step(prepared.batch), {}, sample=None))

        with self._stages.measure("compute"):
            planned = self._plan_step(prepared)
        if self._id_rules.filtered_slots and NEIGHBORS in planned.updates:
            planned.updates[NEIGHBORS] = self._of_admitted_items(planned.updates[NEIGHBORS])

        names = prepared.batch.names
        if names is not None:
            # Shards store a name only for an ID with an embedding. Events create embeddings only for users and items,
            # so create the embeddings of attribute values here.
            users, _, items = self._user_guest_item_ids(prepared.batch)
            # The bits above an ID's identity are its feature's slot, so one user and one item give both slots.
            bits = np.uint64(IDENTITY_BITS)
            user_and_item_slots = np.append(users[:1], items[:1]) >> bits
            attribute_fids = names.fids[~np.isin(names.fids >> bits, user_and_item_slots)]
            if len(attribute_fids):
                updates = concat_updates(planned.updates, self._renewals(attribute_fids))
                planned = planned._replace(updates=updates)
        return ready._replace(plan=planned)

    def _of_admitted_items(self, neighbors: StateUpdate) -> StateUpdate:
        """Return the entries for those lists of neighbors whose item has been admitted."""
        keys, places = np.unique(neighbors.fids, return_inverse=True)
        # A list's key is its item's ID with or without a salt, and only one of the two readings is a real ID.
        after_key, before_key = self._retrieval.state.neighbor_list_keys(np.arange(2))
        readings = np.append(keys, keys ^ after_key ^ before_key)
        is_admitted = self._id_rules.admitted_mask(readings, self._client.pull)
        is_kept = (is_admitted[: len(keys)] | is_admitted[len(keys) :])[places]
        return StateUpdate(neighbors.fids[is_kept], neighbors.rows[is_kept])

    def _renewals(self, fids: U64) -> dict[str, StateUpdate]:
        """Return the updates that create or renew the embeddings of some distinct IDs."""
        return {
            table: StateUpdate.for_ttl_renewal(fids[mask])
            for table, mask in self._split_by_table(fids)
        }

    def _split_by_table(self, fids: U64) -> Iterator[tuple[str, Bool]]:
        """Yield each embedding table to which some of `fids` belong, with a mask that selects these IDs."""
        slots = fids >> np.uint64(IDENTITY_BITS)
        for table, table_slots in self._slots.items():
            mask = np.isin(slots, table_slots)
            if mask.any():
                yield table, mask

    def _known_keys(self, prepared: PreparedBatch) -> Iterator[tuple[str, U64]]:
        """Yield the state tables and keys that a batch needs, as far as they are known without reading any state."""
        batch = prepared.batch
        counted = batch if prepared.seen is None else prepared.seen.batch
        users, items = self._owner_and_item_ids(counted)
        # Fetch the users of positive events, and those of impressions whose click inputs must be computed again.
        users = users[np.asarray(counted.labels) > 0]
        if self._retrieval.clicks is not None and batch.impressions is not None:
            lacks_inputs = np.isnan(batch.impressions.inputs[:, 0])
            example_users, _ = self._owner_and_item_ids(batch)
            users = np.append(users, example_users[lacks_inputs])
        yield from self._retrieval.batch_keys(users, items)

    def _plan_step(self, prepared: PreparedBatch) -> PlannedPush:
        """Compute a batch's push. `step` collects its gradients and dense updates, one model after another."""
        batch = prepared.batch
        seen = prepared.seen
        retrieval = self._retrieval

        reads = BatchReads(self._client, is_remote=self._client.is_remote)
        pulled = reads.prefetch(self._known_keys(prepared), dense="small")
        step = replace(
            empty_step(batch),
            probabilities=np.zeros(batch.size, np.float32),
            names=id_string_updates(batch),
        )
        if retrieval.clicks is None:
            return reads.run(
                self._count_and_train_ranker(step, batch, seen=None, pulled=pulled, reads=reads)
            )

        # A feed first trains its scorer and its click model on the impressions.
        users, items = self._owner_and_item_ids(batch)
        if self._scorer is not None:
            step = self._scorer.train(step, prepared)
        batch, histogram, unit = scale_sample_weights(batch, LOGISTIC, pulled.dense)
        if histogram:
            prepared = replace(prepared, batch=batch)
            step = replace(step, dense={**step.dense, **histogram}, metrics_unit=unit)
        clicking = click_model_step(retrieval, prepared, users, items, pulled.dense, reads.pull)
        if seen is None or not seen.batch.size:
            return PlannedPush(_with_clicks(step, *reads.run(clicking)), {}, sample=None)
        step = replace(step, event_ts_us=max(step.event_ts_us, int(seen.batch.event_ts_us.max())))

        # It counts the records as events. That does not depend on the click model, so both share their round trips.
        if retrieval.labels is None:
            counting = self._count_and_train_ranker(step, seen.batch, seen, pulled, reads)
            clicks, planned = reads.run_together(clicking, counting)
            return planned._replace(step=_with_clicks(planned.step, *clicks))
        return self._plan_with_labels(_with_clicks(step, *reads.run(clicking)), seen, pulled, reads)

    def _plan_with_labels(
        self, step: TrainingStep, seen: CountedExamples, pulled: PulledWeights, reads: BatchReads
    ) -> PlannedPush:
        """Train on a feed's labels after the click, and count the records that do not only deliver such a label."""
        from trilith.recommend.training.feed_labels import label_step

        users, guests, items = self._user_guest_item_ids(seen.batch)
        if guests is not None:
            users, _, _ = event_owners(users, guests)
        dense_updates, label_updates, seen = label_step(
            self._retrieval, seen, users, items, step.probabilities, pulled.dense, reads.pull
        )
        step = replace(step, dense={**step.dense, **dense_updates})
        if not seen.batch.size:
            return PlannedPush(step, label_updates, sample=None)

        planned = reads.run(self._count_and_train_ranker(step, seen.batch, seen, pulled, reads))
        return planned._replace(updates=concat_updates(planned.updates, label_updates))

    def _owner_and_item_ids(self, batch: Batch) -> tuple[U64, U64]:
        """Return the user ID and the item ID of each record. The guest ID stands in for a user who is not logged in."""
        users, guests, items = self._user_guest_item_ids(batch)
        owners = users if guests is None else np.where(is_anonymous(users), guests, users)
        return owners, items

    def _user_guest_item_ids(self, batch: Batch) -> tuple[U64, U64 | None, U64]:
        """Return each record's user ID, guest ID and item ID. The guest IDs are None unless model.guest is set."""
        columns = batch.columns
        options = self._options
        guests = None if options.guest is None else columns[options.guest].fids
        return columns[options.user].fids, guests, columns[options.item].fids

    def _count_and_train_ranker(
        self,
        step: TrainingStep,
        batch: Batch,
        seen: CountedExamples | None,
        pulled: PulledWeights,
        reads: BatchReads,
    ) -> Reading[PlannedPush]:
        """Plan a push that counts a batch's events and trains the ranker. A feed passes `seen` to count views too."""
        users, guests, items = self._user_guest_item_ids(batch)

        # Choose how many events become requests (see _ALL_EVENTS).
        earlier_events = self._retrieval.total_event_weight(reads.pull)
        least = max(_LEAST_REQUESTS, int(batch.size * _LEAST_SHARE))
        sample_size = max(least, math.ceil(batch.size * _ALL_EVENTS / max(earlier_events, 1)))

        # The changes from hidden items and logins come before those from the events.
        state = self._retrieval.state
        pull: Pull = reads.pull
        earlier_changes = (
            [hidden_item_changes(state, batch, users, guests, items, pull)] if state.hides else []
        )
        if guests is not None:
            logins = login_changes(state, batch, users, guests, items, pull)
            earlier_changes.append(logins)
            users = logins.owners
            pull = logins.wrap_pull(state, pull)
        changes = compute_batch_changes(self._retrieval, batch, users, items, sample_size, pull)
        updates = changes.updates
        for earlier in earlier_changes:
            updates = earlier.prepend_to(updates)
        if seen is not None:
            updates |= feed_updates(self._retrieval, seen, users, guests, items, reads.pull)

        # Create or renew the embeddings of the users and items. Without a scorer, they only count events, so
        # each gets the negated number of its events as its gradient.
        fids, counts = np.unique(np.append(users[~is_anonymous(users)], items), return_counts=True)
        if self._scorer is None:
            counted = {
                table: RowGradients(
                    fids[mask],
                    -counts[mask, None].astype(np.float32),
                    counts[mask].astype(np.uint32),
                )
                for table, mask in self._split_by_table(fids)
            }
            step = replace(step, rows=counted)
        else:
            updates |= self._renewals(fids)
        if not len(changes.rows):
            return PlannedPush(step, updates, sample=None)

        # Train a copy of the ranker, which _train_ranker() changes in place.
        before = pulled.dense[RANKER]
        after = before.copy()
        yield self._retrieval.request_keys(changes.requests, reads.pull)
        sample = yield from self._train_ranker(
            {**pulled.dense, RANKER: after}, batch, changes, items, reads.pull
        )
        if seen is not None and seen.learned is not None:
            # The sample refers to rows of `seen`, but the metrics need rows of the training batch.
            # List the training examples that have a row in `seen`, in the order of those rows.
            examples = np.flatnonzero(seen.learned >= 0)
            examples = examples[np.argsort(seen.learned[examples])]
            # subset() renumbers the sample's rows as indices into its ascending argument, and so into `examples`.
            sample = sample.subset(seen.learned[examples])
            sample = sample._replace(rows=examples[sample.rows])

        # Push the ranker's change in weights in place of a gradient (see _ADDED_STEPS).
        # The ranker takes one gradient step per STEP_REQUESTS requests. A scorer has already set the step's origin.
        weight = min(len(changes.rows) / (STEP_REQUESTS * _ADDED_STEPS), 1.0)
        origin = step.origin or Origin(pulled.versions, weight, fields=1)
        change = {**step.dense, RANKER: (before - after) / np.float32(origin.weight)}
        step = replace(step, dense=change, origin=origin)
        return PlannedPush(step, updates, sample)

    def _train_ranker(
        self, dense: Mapping[str, F32], batch: Batch, changes: BatchChanges, items: U64, pull: Pull
    ) -> Reading[RetrievalSample]:
        """Train the ranker in place on the batch's requests, and return what the model would have recommended."""
        assert batch.labels is not None  # noqa: S101  # it is a training batch
        retrieval = self._retrieval
        wanted = changes.wanted
        contexts = context_fids(retrieval.state, batch)[changes.rows]
        requests = retrieval.with_feed_inputs(changes.requests, contexts, pull)
        proposals = retrieval.propose(requests, self._k, pull)
        if retrieval.clicks is not None:  # only the click model has reads to share this round trip
            yield retrieval.candidate_keys(proposals)

        candidates = retrieval.evaluate(proposals, pull)
        listed = candidates.listed

        # A request's target is the index of its wanted item among all candidates, or -1 if it was not retrieved.
        targets = np.full(len(requests), -1)
        hits = np.flatnonzero(listed.items == wanted[listed.requests])
        targets[listed.requests[hits]] = hits
        weights = batch.labels[changes.rows]
        is_measured = changes.are_tests

        scores = retrieval.ranker.train(
            dense[RANKER], candidates.x, listed.offsets, targets, weights
        )
        if retrieval.clicks is not None and batch.impressions is not None:
            scores = retrieval.clicks.logits(
                dense[CLICKS], retrieval.click_inputs(candidates, scores)
            )
            # Leave impressions out of the top-k metrics: the feed chose their items, which would inflate the hit rate.
            is_measured = is_measured & ~batch.has_effect(Effect.IS_IMPRESSION)[changes.rows]

        top = self._model_top_k(candidates, scores)
        popular = self._popular_top_k(candidates, targets)
        own = None
        if retrieval.state.repeats and retrieval.clicks is None:
            own = self._own_top_k(candidates, requests)[is_measured]
        rows = changes.rows[is_measured]
        return RetrievalSample(
            rows, items[rows], top[is_measured], popular[is_measured], changes.weight, items, own
        )

    def _own_top_k(self, candidates: RetrievedCandidates, requests: Requests) -> U64:
        """Return each user's k most frequent items. Popularity over all time breaks ties, and fills a short list."""
        popularity = candidates.popularity[-1]
        # The tie-breaker lies between 0 and 1/2, so that it never outweighs an event.
        tie_breaker = 0.25 + np.arctan(popularity) / (2 * np.pi)
        scores = candidates.listed.own_counts(requests) + tie_breaker
        return self._model_top_k(candidates, scores.astype(np.float32))

    def _popular_top_k(self, candidates: RetrievedCandidates, targets: I64) -> U64:
        """Return each request's k most popular candidates, which are the baseline of the top-k metrics.

        Popularity is counted with several half-lives. This method uses the one with the most hits so far. A half-life
        scores a hit if its top k contains a request's target item. The method then adds this batch's hits.
        """
        shares = candidates.popularity  # [half-life, candidate]
        offsets = candidates.listed.offsets
        top = self._model_top_k(candidates, shares[self._popular_hits.argmax()])

        has_target = targets >= 0
        if has_target.any():
            # A target's rank is the number of its request's candidates that are at least as popular.
            # A request without a target gets a meaningless rank, which `has_target` leaves out.
            target_shares = np.repeat(shares[:, targets], np.diff(offsets), axis=1)
            running_counts = np.cumsum(shares >= target_shares, axis=1, dtype=np.int32)
            # With a leading 0, entry j counts the candidates before j, so differences give [half-life, request].
            counts_before = np.pad(running_counts, ((0, 0), (1, 0)))
            ranks = np.diff(counts_before[:, offsets], axis=1)
            self._popular_hits += (ranks[:, has_target] <= self._k).sum(axis=1)
        return top

    def _model_top_k(self, candidates: RetrievedCandidates, scores: F32) -> U64:
        """Return the feature IDs of each request's k candidates with the highest scores, padded with 0."""
        listed = candidates.listed
        k = self._k
        lengths = np.diff(listed.offsets)

        # Each request gets a row of negated scores, so that the best come first and the padding last.
        width = max(int(lengths.max()), k + 1)  # argpartition() needs more than k columns
        padded = np.full((len(lengths), width), np.inf, np.float32)
        padded[np.arange(width) < lengths[:, None]] = -scores

        # Find the columns of each request's k best candidates, and sort them by score.
        best = np.argpartition(padded, k, axis=1)[:, :k]
        request_rows = np.arange(len(lengths))[:, None]
        best = best[request_rows, np.argsort(padded[request_rows, best], axis=1, kind="stable")]

        # A column plus its request's offset is an index into the flat list of candidates.
        is_candidate = np.isfinite(padded[request_rows, best])
        top = np.zeros(best.shape, np.uint64)
        chosen = (listed.offsets[:-1, None] + best)[is_candidate]
        top[is_candidate] = self._retrieval.state.item_fids(listed.items[chosen])
        return top


def _with_clicks(
    step: TrainingStep, probabilities: F32, updates: Mapping[str, F32]
) -> TrainingStep:
    """Return the step with the click model's predictions and dense updates."""
    return replace(step, probabilities=probabilities, dense={**step.dense, **updates})


class RecommenderLearner(SynchronousLearner):
    """A learner that sends the pushes of a PushPlanner."""

    needs_lookups = False

    def _train_batch(self, ready: Ready) -> None:
        assert ready.plan is not None  # noqa: S101  # planning is the last step
        step, updates, sample = ready.plan
        state = BatchState({**ready.state.updates, **updates}, ready.state.event_ts_us)
        result = replace(step.to_result(applied=True), retrieval=sample, gradients=None)
        if (impressions := ready.prepared.batch.impressions) is not None:
            result = replace(result, labels=impressions.clicks)

        push = step.to_push(self._generation, ready.prepared, state)
        # A listing only adds an item to the catalog, so it does not count as an example.
        push.examples -= int(ready.prepared.batch.is_kind(Kind.LISTING)[: push.examples].sum())
        self._push(ready, push, result, if_duplicate=step.to_result(applied=False))
