"""Count a batch's views and clicks for the selection rules, and train a feed's click model (docs/design/retrieval.md#feed).

`seen` (CountedExamples) holds a batch's records that read or update state, which may differ from its training examples.
`seen.training_rows[i]` is the row in `seen` of training example i, or -1 if it has none.

Impressions.inputs is [record, input of the click model], with NaN for values that were not logged. The inputs from
retrieval come first, and the scorer's logits start at `clicks.scorer_inputs`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.deleted_ids import USERS, VIEWS
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import is_anonymous
from trilith.model.record_kinds import Effect
from trilith.recommend.model.clicks import CLICKS
from trilith.recommend.model.contexts import context_fids
from trilith.recommend.model.exposure import Shown, position_bias_weights
from trilith.recommend.model.feed_sources import Feedback, FeedSource
from trilith.recommend.model.guests import guest_history_transfers
from trilith.recommend.model.kernels.merges import HISTORY_USED
from trilith.recommend.model.ranker import RANKER
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.updates import concat_updates

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.features.enricher import Pull
    from trilith.ps.client import RoutingClient
    from trilith.ps.messages import StateUpdate
    from trilith.recommend.model.exposure import Exposure
    from trilith.recommend.model.retrieval import Retrieval
    from trilith.recommend.training.batch_reads import Reading
    from trilith.worker.learning.learners import Ready
    from trilith.worker.stream.counted import CountedExamples
    from trilith.worker.stream.preparation import PreparedBatch

_US = 1_000_000


def extract_exposures(seen: CountedExamples, users: U64, items: U64) -> Shown:
    """Return the views and clicks that each record adds. A joiner sends a view and its click as separate records."""
    batch = seen.batch
    assert batch.labels is not None  # noqa: S101  # it is a training batch
    assert batch.impressions is not None  # noqa: S101  # the job has selection rules
    is_impression = batch.has_effect(Effect.IS_IMPRESSION)
    is_view = is_impression & batch.has_effect(Effect.COUNTS_VIEW)
    views = np.where(is_view, position_bias_weights(batch.impressions.positions), np.float32(0))
    is_click = is_impression & (batch.labels.reshape(batch.size, -1)[:, 0] > 0)
    return Shown(users, items, batch.event_ts_us, views, is_click.astype(np.float32))


class ViewCountStep:
    """The step that counts views and clicks for the selection rules, in a supervised job with serve.recommend."""

    def __init__(self, client: RoutingClient, exposure: Exposure, item: str) -> None:
        self._pull = client.pull
        self._exposure = exposure
        self._item = item

    def __call__(self, ready: Ready) -> Ready:
        seen = ready.prepared.seen
        if seen is None or not seen.batch.size:
            return ready

        columns = seen.batch.columns
        users = columns[self._exposure.rules.user or self._item].fids
        shown = extract_exposures(seen, users, columns[self._item].fids)
        return ready.with_updates(self._exposure.count_impressions(shown, self._pull).updates)


def feed_updates(
    retrieval: Retrieval,
    seen: CountedExamples,
    users: U64,
    guests: U64 | None,
    items: U64,
    pull: Pull,
) -> dict[str, StateUpdate]:
    """Return the updates to a feed's own tables, such as view counts.

    users, guests, items: One ID per record of `seen`. `guests` is None unless the job has guest IDs.
    """
    assert retrieval.exposure is not None  # noqa: S101  # the caller has a feed
    shown = extract_exposures(seen, users, items)
    moves = {} if guests is None else _guest_transfers(retrieval, users, guests, pull)
    counted = retrieval.exposure.count_impressions(shown, pull)
    feedback = Feedback(seen.batch, shown, counted.items, counted.outcomes)
    sources = (source for source in retrieval.sources if isinstance(source, FeedSource))
    return concat_updates(
        moves, counted.updates, *(source.feedback_updates(feedback) for source in sources)
    )


def _guest_transfers(
    retrieval: Retrieval, users: U64, guests: U64, pull: Pull
) -> dict[str, StateUpdate]:
    """Return the updates that move each guest's views and label sums to the first user who logs in as that guest."""
    logins = np.flatnonzero((users != guests) & ~is_anonymous(guests))
    if not len(logins):
        return {}
    former_guests, first = np.unique(guests[logins], return_index=True)
    new_owners = users[logins[first]]

    views = pull({VIEWS: former_guests})[VIEWS].view(np.uint32)
    filled = np.flatnonzero(views[:, HISTORY_USED])  # the guests that have views
    moves = {
        VIEWS: guest_history_transfers(views[filled], former_guests[filled], new_owners[filled])
    }

    if retrieval.labels is not None:
        from trilith.recommend.model.label_sums import USER_LABELS, guest_sum_transfers

        sums = pull({USER_LABELS: former_guests})[USER_LABELS]
        moves[USER_LABELS] = guest_sum_transfers(sums, former_guests, new_owners)
    return moves


def click_model_step(
    retrieval: Retrieval,
    prepared: PreparedBatch,
    users: U64,
    items: U64,
    dense: Mapping[str, F32],
    pull: Pull,
) -> Reading[tuple[F32, dict[str, F32]]]:
    """Predict a batch's impressions. Return the predictions, and the dense updates that train the click model.

    If the server did not log the click model's inputs for an impression, they are computed from the current state.
    If that state may already include the impression's own click, it would leak the label, so the impression is
    skipped. The prediction is NaN for skipped impressions, and for records that are not impressions.

    users, items: One ID per training example.
    """
    batch = prepared.batch
    seen = prepared.seen
    clicks = retrieval.clicks
    assert batch.impressions is not None  # noqa: S101  # the caller has a feed
    assert clicks is not None  # noqa: S101

    labels = batch.impressions.clicks
    inputs = batch.impressions.inputs.copy()
    is_impression = batch.has_effect(Effect.IS_IMPRESSION)
    retrieval_inputs = inputs[:, : clicks.scorer_inputs.start]  # a view, so writes change `inputs`
    is_lacking = is_impression & np.isnan(retrieval_inputs).all(axis=1)
    if seen is not None:
        lacking = np.flatnonzero(is_lacking & (seen.training_rows >= 0))
        if len(lacking):
            current = yield from _recompute_inputs(
                retrieval, prepared, lacking, users, items, dense, pull
            )
            retrieval_inputs[lacking] = current[:, : clicks.scorer_inputs.start]

    # Predict and train on the impressions whose inputs are known.
    rows = np.flatnonzero(is_impression & ~np.isnan(retrieval_inputs).all(axis=1))
    predictions = np.full(batch.size, np.nan, np.float32)
    if not len(rows):
        return predictions, {}

    inputs = clicks.with_positions(inputs[rows], batch.impressions.positions[rows])
    predictions[rows] = clicks.probabilities(dense[CLICKS], inputs)
    weights = None if batch.weights is None else batch.weights[rows]
    return predictions, {CLICKS: clicks.training_samples(inputs, labels[rows], weights)}


def _recompute_inputs(
    retrieval: Retrieval,
    prepared: PreparedBatch,
    rows: I64,
    users: U64,
    items: U64,
    dense: Mapping[str, F32],
    pull: Pull,
) -> Reading[F32]:
    """Recompute the click model's inputs for some impressions by repeating retrieval.

    Returns one row of inputs for each of the training examples `rows`. Unknown inputs are NaN.
    """
    users = users[rows]
    wanted = fids_to_values(items[rows])
    times_us = prepared.batch.event_ts_us[rows]
    slates = prepared.records.slate_starts[rows]

    # Consecutive impressions of a user form one request if they share their time or their slate.
    has_new_user = users[1:] != users[:-1]
    has_new_time_and_slate = (np.diff(times_us) != 0) & (np.diff(slates) != 0)
    starts_request = has_new_user | has_new_time_and_slate  # for each impression but the first
    firsts = np.flatnonzero(np.append(True, starts_request))  # each request's first impression
    request_of_row = np.append(0, np.cumsum(starts_request))

    # Each request's shown items become extra candidates: int64[request, place], padded with -1.
    places = np.arange(len(rows)) - firsts[request_of_row]
    extra = np.full((len(firsts), places.max() + 1), -1)
    extra[request_of_row, places] = wanted

    request_users = users[firsts]
    requests = Requests.from_rows(
        request_users, times_us[firsts] / _US, pull({USERS: request_users})[USERS]
    )
    contexts = context_fids(retrieval.state, prepared.batch)[rows[firsts]]
    yield retrieval.request_keys(requests, pull)
    requests = retrieval.with_feed_inputs(requests, contexts, pull)
    proposals = retrieval.propose(requests, extra.shape[1], pull, extra=extra)
    yield retrieval.candidate_keys(proposals)

    retrieved = retrieval.evaluate(proposals, pull)
    inputs = retrieval.click_inputs(retrieved, retrieval.ranker.scores(dense[RANKER], retrieved.x))
    # `matched` indexes the impressions whose items were retrieved, and `candidates` their rows in `inputs`.
    matched, candidates = retrieved.listed.find(request_of_row, wanted)

    # Skip an impression if the user's history has later events, because they may include its click.
    newest_event_s = requests.times_s[:, 0]  # a history lists its newest event first
    in_time = (newest_event_s <= requests.now_s)[request_of_row[matched]]
    current = np.full((len(rows), inputs.shape[1]), np.nan, np.float32)
    current[matched[in_time]] = inputs[candidates[in_time]]
    return current
