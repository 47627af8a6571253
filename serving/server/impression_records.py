"""Convert served responses to the records of the impression log, one for each shown candidate.

The candidates of a batch's responses are numbered consecutively. For example, responses with `sizes` [3, 2] have the
`starts` [0, 3], so candidate 1 of the second response has the index 4. A query is a WireRequest (Predict's fast
path), a Query (its general path) or a Context (Recommend).

A response has a *slate* if a policy on the server chose the items to show. Otherwise, its best candidates count as
shown. With `will_report`, all candidates are logged, because the client will report which of them it showed. `choices`
are the columns that describe how each record was chosen, such as its position and propensity.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.model.columns.arrow import take_rows
from trilith.model.columns.packed import pack_column, packed_statistic_names
from trilith.serving.predict.cells import WireRequest, cells_to_columns
from trilith.serving.predict.context import Context, contexts_to_columns
from trilith.serving.predict.query import Query
from trilith.serving.prediction import ServedFeatures
from trilith.serving.server.impression_columns import (
    GREEDY,
    GREEDY_SCORE,
    ITEM,
    MODEL,
    PLANNED,
    POSITION,
    PROPENSITY,
    REQUEST,
    SAMPLED,
    SCORE,
    SERVED_RANDOMLY,
    SHOWN_AT,
    VERSION,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.model.columns.arrow import Column
    from trilith.serving.config import ImpressionSettings
    from trilith.serving.exploration.policies import Slate
    from trilith.serving.prediction import Prediction

    LoggedQuery = Query | WireRequest | Context
    # NumPy or Arrow arrays by name, with a value for each record.
    _Columns = dict[str, Any]


class LoggedResponse(NamedTuple):
    """A response whose impressions are to be written. See ImpressionLog.enqueue() for its fields."""

    request_id: str
    query: LoggedQuery
    prediction: Prediction
    size: int  # approximate bytes of its records
    will_report: bool
    more: Mapping[str, Any]  # further columns, with a value for each candidate
    known: tuple[ServedFeatures, ...]  # of all served models; the responding model is last
    records: int  # the number of its impressions


def build_impressions(
    responses: Sequence[LoggedResponse], settings: ImpressionSettings
) -> Iterator[pa.RecordBatch]:
    """Yield a record for each shown candidate, best first, batching requests that have the same columns."""
    groups: dict[tuple[object, ...], list[LoggedResponse]] = defaultdict(list)
    for response in responses:
        # A group's key has everything that determines its columns: those that the server adds, and the request's.
        has_slate = response.prediction.slate is not None
        specs = (id(served.spec) for served in response.known)
        has_values = response.prediction.values is not None
        added_columns = has_slate, has_values, response.will_report, *specs, *response.more
        query = response.query
        if isinstance(query, WireRequest):
            groups[query.columns, added_columns].append(response)
        elif isinstance(query, Context):
            groups[query.item, *query.kinds.items(), added_columns].append(response)
        else:
            groups[query.context.schema, query.candidates.schema, added_columns].append(response)

    for group in groups.values():
        yield _impression_batch(group, settings)


class _Rows(NamedTuple):
    """The candidates that a batch logs. Each field is int64[records].

    requests: The index of the record's response.
    candidates: The index of its candidate, among the concatenated candidates of all responses.
    """

    requests: I64
    candidates: I64


def _impression_batch(
    responses: Sequence[LoggedResponse], settings: ImpressionSettings
) -> pa.RecordBatch:
    """Return the records of responses with the same columns. Either all of them have a slate, or none has."""
    predictions = [response.prediction for response in responses]
    slates = [prediction.slate for prediction in predictions if prediction.slate is not None]
    sizes = np.array([response.query.size for response in responses])
    starts = np.cumsum(sizes) - sizes  # of each request, among the concatenated candidates

    if slates:
        rows, choices = _shown_in_slates(
            slates, starts, has_values=predictions[0].values is not None
        )
    else:
        rows, choices = _shown_by_rank(responses, sizes, starts, settings.top)
    if responses[0].will_report:
        rows, choices = _include_all_candidates(rows, choices, sizes)

    features = _feature_columns(responses, rows, starts)
    if settings.item is None:  # an item is then identified by its index in the request
        items = rows.candidates - starts[rows.requests]
    else:
        items = features.get(settings.item, pa.nulls(len(rows.requests)))

    added = _response_columns(responses, rows, items, choices[POSITION]) | choices
    if settings.has_random_share:
        added[SERVED_RANDOMLY] = _served_randomly(slates, rows)
    # A position that the request gave is kept, unless the server chose the slate and the job ignores such positions.
    overrides_position = bool(slates) and settings.ignores_position
    if POSITION in features and not overrides_position:
        del added[POSITION]

    columns = features | added
    if settings.time_column is not None and settings.time_column not in columns:
        # A timestamp is valid whatever the job's event_time.unit or format is.
        columns[settings.time_column] = pa.array(added[SHOWN_AT], pa.timestamp("us", "UTC"))
    return pa.RecordBatch.from_pydict(columns)


def _shown_in_slates(
    slates: Sequence[Slate], starts: I64, *, has_values: bool
) -> tuple[_Rows, _Columns]:
    """Return the candidates of the slates that the server chose, and the columns that describe each choice."""
    lengths = np.array([len(slate.candidates) for slate in slates])
    requests = np.repeat(np.arange(len(slates)), lengths)
    candidates = starts[requests] + np.concatenate([slate.candidates for slate in slates])

    slate_starts = np.cumsum(lengths) - lengths
    choices = {
        POSITION: np.arange(len(requests)) - slate_starts[requests],
        PROPENSITY: np.concatenate([slate.propensities for slate in slates]),
        SAMPLED: np.concatenate([slate.scores for slate in slates]),
        GREEDY: np.concatenate([slate.greedy for slate in slates]).astype(np.int8),
    }
    # Off-policy evaluation compares this column with SCORE, so it must not hold an expected value.
    if not has_values:
        choices[GREEDY_SCORE] = np.concatenate([slate.greedy_scores for slate in slates])
    return _Rows(requests, candidates), choices


def _shown_by_rank(
    responses: Sequence[LoggedResponse], sizes: I64, starts: I64, top: int | None
) -> tuple[_Rows, _Columns]:
    """Return the `top` best candidates of each request, with their positions and a propensity of 1."""
    requests = np.repeat(np.arange(len(responses)), sizes)
    if isinstance(responses[0].query, Context):  # whose items are in display order
        candidates = np.arange(len(requests))
    else:
        # Sort by request, then by descending score. Ties go to the earlier candidate.
        scores = np.concatenate([response.prediction.ranking_scores for response in responses])
        candidates = np.lexsort((-scores, requests))

    # Each request's candidates stay in its own range, so `requests` also applies to the sorted order.
    positions = np.arange(len(candidates)) - starts[requests]
    if top is not None:
        is_shown = positions < top
        candidates = candidates[is_shown]
        positions = positions[is_shown]

    choices = {POSITION: positions, PROPENSITY: np.ones(len(candidates))}
    return _Rows(requests[candidates], candidates), choices


def _include_all_candidates(shown: _Rows, choices: _Columns, sizes: I64) -> tuple[_Rows, _Columns]:
    """Return all candidates in request order.

    Those outside the slate get nulls in the columns `choices`, and -1 in the added column of planned positions.
    """
    requests = np.repeat(np.arange(len(sizes)), sizes)
    # Each candidate's row in `choices`. take_rows() turns -1 into null.
    choice_rows = np.full(len(requests), -1)
    choice_rows[shown.candidates] = np.arange(len(shown.candidates))

    choices = {name: take_rows(pa.array(values), choice_rows) for name, values in choices.items()}
    choices[PLANNED] = choices[POSITION].fill_null(-1)
    return _Rows(requests, np.arange(len(requests))), choices


def _feature_columns(responses: Sequence[LoggedResponse], rows: _Rows, starts: I64) -> _Columns:
    """Return the values that the requests gave, the features that the server filled in, and the columns `more`."""
    columns: _Columns = _request_columns([response.query for response in responses], rows, starts)

    # Each response has one entry in `known` for each model, so zip() regroups them by model.
    for of_one_model in zip(*(response.known for response in responses), strict=True):
        # Log the values that the model saw, which were computed over all candidates, shown or not.
        served = ServedFeatures.select_rows(of_one_model, rows.candidates).columns()
        # A served column may pack several statistics. It replaces the request's own columns for them.
        for name in served:
            for statistic in packed_statistic_names(name):
                columns.pop(statistic, None)
        columns |= served

    for name in responses[0].more:
        values = np.concatenate([response.more[name] for response in responses])[rows.candidates]
        if values.ndim > 1:
            columns[name] = pack_column(values)
        else:
            columns[name] = pa.array(values, from_pandas=True)
    return columns


def _request_columns(queries: Sequence[LoggedQuery], rows: _Rows, starts: I64) -> dict[str, Column]:
    """Return the values that the requests gave. All queries have the same type."""
    if wire_requests := [query for query in queries if isinstance(query, WireRequest)]:
        return cells_to_columns(
            wire_requests, rows.requests, rows.candidates - starts[rows.requests]
        )
    if contexts := [query for query in queries if isinstance(query, Context)]:
        return _context_columns(contexts, rows)

    general = [query for query in queries if isinstance(query, Query)]
    shared = _take_columns([query.context for query in general], rows.requests)
    return shared | _take_columns([query.candidates for query in general], rows.candidates)


def _context_columns(contexts: Sequence[Context], rows: _Rows) -> dict[str, Column]:
    """Return the contexts of Recommend requests, with the items that were recommended."""
    requests: Any = pa.array(rows.requests)
    columns = {
        name: column.take(requests) for name, column in contexts_to_columns(contexts).items()
    }

    items = [item for context in contexts for item in context.items]
    logged_items = [items[index] for index in rows.candidates.tolist()]
    columns[contexts[0].item] = pa.array(logged_items, pa.string())
    return columns


def _take_columns(batches: Sequence[pa.RecordBatch], indices: I64) -> dict[str, Column]:
    """Return some rows of the concatenated batches, without the columns that no request gave."""
    table = pa.Table.from_batches(batches)
    columns = {}
    for name in table.column_names:
        column = table.column(name)
        if not pt.is_null(column.type):
            columns[name] = take_rows(column.combine_chunks(), indices)
    return columns


def _response_columns(
    responses: Sequence[LoggedResponse], rows: _Rows, items: I64 | Column, positions: I64 | Column
) -> _Columns:
    """Return the columns that identify each impression and the prediction behind it."""
    request_ids = pa.array([response.request_id for response in responses])
    times_us = np.array([response.query.event_ts_us for response in responses])
    scores = np.concatenate([response.prediction.probabilities for response in responses])
    models = pa.array([response.prediction.model for response in responses])
    versions = pa.array([_format_version(response.prediction) for response in responses])
    return {
        REQUEST: take_rows(request_ids, rows.requests),
        ITEM: items,
        POSITION: positions,
        SHOWN_AT: times_us[rows.requests],
        SCORE: scores[rows.candidates].astype(np.float64),
        MODEL: take_rows(models, rows.requests),
        VERSION: take_rows(versions, rows.requests),
    }


def _served_randomly(slates: Sequence[Slate], rows: _Rows) -> Column:
    if not slates:
        return pa.nulls(len(rows.requests), pa.int8())
    are_random = np.array([slate.is_random for slate in slates], np.int8)
    column: Column = pa.array(are_random[rows.requests])
    return column


def _format_version(prediction: Prediction) -> str:
    """Format the model version as one `generation.epoch` (fencing token, version) pair per shard."""
    return " ".join(f"{shard.generation}.{shard.epoch}" for shard in prediction.version.shards)
