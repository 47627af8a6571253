"""Impression logging: the items shown, with their features as the model saw them, to be joined with actions.

The server must log the features at prediction time, because counts and prices can change afterward.
"""

from __future__ import annotations

import logging
import threading
import uuid
from collections import defaultdict, deque
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.types as pt
import xxhash

from trilith.base.clock import SystemClock
from trilith.base.errors import PartlyWrittenError, TrilithError
from trilith.base.stopwatch import Stopwatch
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.packed import pack_column, packed_statistic_names
from trilith.model.features.slates import LEAST_MEAN_SIZE
from trilith.serving.errors import TooLateError
from trilith.serving.predict.cells import WireRequest, cells_to_columns
from trilith.serving.predict.context import Context, contexts_to_columns
from trilith.serving.predict.query import Query
from trilith.serving.prediction import ServedFeatures
from trilith.serving.receipts import LONGEST_RECEIPT, RECEIPT_KEY, RECEIPT_PAUSE_S, AwaitedReceipts
from trilith.serving.server.request_counts import INVALID, QUEUE_FULL, TOO_LARGE, WRITE_FAILED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.base.clock import Clock
    from trilith.model.columns.arrow import Column
    from trilith.serving.config import ImpressionSettings
    from trilith.serving.prediction import Prediction
    from trilith.serving.server.caller import Caller
    from trilith.serving.server.metrics import ServingMetrics

    LoggedQuery = Query | WireRequest | Context

logger = logging.getLogger(__name__)
_CHECKED_REQUESTS = 200

# The non-feature columns of an impression. A feature named like POSITION takes precedence, unless the
# server chose the slate and the feature has `in_requests`.
REQUEST, ITEM, POSITION, SHOWN_AT = "request_id", "item", "position", "event_ts_us"
SCORE, MODEL, VERSION, PROPENSITY = "score", "model_name", "model_version", "propensity"
# Columns for exploration: the score that won the position, whether the item had the best prediction among the
# remaining candidates, and that best prediction.
SAMPLED, GREEDY, GREEDY_SCORE = "sampled_score", "greedy", "greedy_score"
# With serve.random_share: 1 for a uniformly random slate, 0 for another, and null if the server chose none.
SERVED_RANDOMLY = "served_randomly"
# With will_report: the position in the slate, or -1. The joiner holds such records until the client's report.
PLANNED = "position_before_report"
RESERVED = frozenset(
    {REQUEST, SHOWN_AT, SCORE, MODEL, VERSION, PROPENSITY, SAMPLED, GREEDY, GREEDY_SCORE}
)
# Limits on queued requests and the bytes of their records. The excess is dropped and counted. The shared
# context is written with every candidate.
_MOST_WAITING, _MOST_BYTES = 20_000, 256 << 20
# The size limit for one candidate with its context. The joiner and workers hold thousands at once.
_LONGEST_BYTES = 256 << 10
# The number of requests written per batch, and the shortest wait for a batch to fill.
_AT_ONCE, _GATHER_S = 2_000, 0.02
# The bytes at which a batch ends early. A backlog of wide requests would exceed the log's limit for one append.
_BATCH_BYTES = 16 << 20
# A batch of this many requests halves the next wait. Larger batches save little, and hold up requests.
_BUSY = 64
# How long shutdown waits for queued impressions.
_CLOSE_S = 5.0
# How often responses that wait for a receipt are checked for their timeout.
_POLL_S = 0.25
# A write that the disk rejects is repeated at this interval, for as long as clients retry their events.
_AGAIN_S, _RETRY_S = 0.5, 180.0
# A failed write is logged unless another failed within this time.
_QUIET_S = 600.0


@dataclass(frozen=True, slots=True)
class ImpressionSink:
    """The destination of impressions. append() writes records and may block.

    It is called again after an error that has an `errno`, which is a fault of the disk. Other errors are final.
    """

    settings: ImpressionSettings
    append: Callable[[pa.RecordBatch], None]


class _LoggedResponse(NamedTuple):
    request_id: str
    query: LoggedQuery
    prediction: Prediction
    size: int  # approximate bytes of its records
    will_report: bool
    more: Mapping[str, Any]
    known: tuple[ServedFeatures, ...]  # of all served models; the responding model is last
    records: int


class ImpressionLog:
    """A thread-safe impression logger that writes in the background, so requests only enqueue a reference.

    The impressions of a response that the client did not use are discarded (serving.receipts).
    """

    def __init__(
        self,
        sink: ImpressionSink,
        metrics: ServingMetrics,
        clock: Clock | None = None,
        gather_s: float = 0.0,
    ) -> None:
        """Start the writer thread, which writes a lone request at once, and otherwise every `gather_s`."""
        self._gather_s = self._interval_s = gather_s
        self._write_at_s = float("-inf")
        self._settings = sink.settings
        self._append = sink.append
        self._metrics = metrics
        self._queue: deque[_LoggedResponse] = deque()
        self._awaited_receipts = AwaitedReceipts[_LoggedResponse]()
        self._clock = clock or SystemClock()
        # A process that was paused has not yet read the receipts that arrived during the pause.
        self._stopwatch = Stopwatch(self._clock)
        self._is_failing = False
        self._failed_s = float("-inf")
        self._count_lock = threading.Lock()
        self._bytes = 0
        self._first_sizes: list[int] = []
        self._has_work = threading.Event()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._writer_loop, name="impressions", daemon=True)
        self._thread.start()

    def enqueue(
        self,
        query: LoggedQuery,
        prediction: Prediction,
        request_id: str,
        caller: Caller,
        *,
        will_report: bool = False,
        more: Mapping[str, Any] = MappingProxyType({}),
        others: Iterable[ServedFeatures] = (),
    ) -> str:
        """Queue a response's shown candidates for logging, subject to sampling, and return the request ID.

        will_report: Log all candidates, because the client will report which of them it showed.
        more: Further columns, each with a value for each candidate. NaN is missing, and a matrix is packed.
        others: The features that the other served models would have filled in. Read only for sampled requests.
        Raises TooLateError if the client has stopped waiting, so that no response is sent without being
        logged.
        """
        request_id = request_id or uuid.uuid4().hex
        if not self._is_in_sample(request_id):
            return request_id
        shown = self._shown_count(query, prediction)
        left_s = caller.time_remaining()
        if not caller.is_active() or (left_s is not None and left_s <= 0):
            self._metrics.impressions_unused.inc(shown)
            raise TooLateError
        receipt = _receipt_id(caller)
        context, candidates = query.sizes()
        known = (*others, *(() if prediction.known is None else (prediction.known,)))
        candidates += sum(getattr(value, "nbytes", 0) for value in (*known, *more.values()))
        context += len(request_id)
        records = query.size if will_report else shown
        size = candidates + context * records
        if candidates // query.size + context > _LONGEST_BYTES or size > _MOST_BYTES:
            self._metrics.observe_drop(TOO_LARGE, records)
            return request_id
        with self._count_lock:
            is_too_much = len(self._queue) + len(self._awaited_receipts) >= _MOST_WAITING
            is_too_much |= self._bytes + size > _MOST_BYTES
            if not is_too_much:
                self._bytes += size
                responded = _LoggedResponse(
                    request_id, query, prediction, size, will_report, more, known, records
                )
                if receipt is None:
                    self._queue.append(responded)
                else:
                    self._discard_unused(
                        self._awaited_receipts.hold(receipt, responded, self._stopwatch.elapsed_s())
                    )
        if is_too_much:
            self._metrics.observe_drop(WRITE_FAILED if self._is_failing else QUEUE_FULL, records)
            return request_id
        if not self._has_work.is_set():
            self._has_work.set()
        return request_id

    def apply_receipts(self, used: Iterable[str], unused: Iterable[str]) -> float:
        """Write the impressions of the responses that a client used, and discard the others.

        Return the seconds after which the client's next receipts would arrive just before a write.
        """
        for receipt in used:
            with self._count_lock:
                self._queue.extend(self._awaited_receipts.take(receipt, used=True))
        for receipt in unused:
            with self._count_lock:
                self._discard_unused(self._awaited_receipts.take(receipt, used=False))
        self._has_work.set()
        left_s = max(self._write_at_s - self._clock.monotonic_s(), 0.0) - _GATHER_S
        return left_s if left_s > RECEIPT_PAUSE_S else max(left_s + self._interval_s, 0.0)

    def close(self) -> None:
        """Flush queued impressions for up to a few seconds, then stop. Idempotent."""
        self._closed.set()
        self._has_work.set()
        self._thread.join(_CLOSE_S)
        if self._thread.is_alive() or self._is_failing:
            logger.warning("the server stops although its last impressions are not written")

    def _is_in_sample(self, request_id: str) -> bool:
        share = self._settings.sample
        return share >= 1.0 or xxhash.xxh3_64_intdigest(request_id.encode()) < share * 2.0**64

    def _shown_count(self, query: LoggedQuery, prediction: Prediction) -> int:
        if prediction.slate is not None:
            return len(prediction.slate.candidates)
        return min(query.size, self._settings.top or query.size)

    def _discard_unused(self, unused: Iterable[_LoggedResponse]) -> None:
        """Drop responses that the client did not use, and count them in the metrics. Requires the lock."""
        for response in unused:
            self._bytes -= response.size
            self._metrics.impressions_unused.inc(
                self._shown_count(response.query, response.prediction)
            )

    def _release_overdue_responses(self) -> None:
        with self._count_lock:
            held = self._awaited_receipts
            now_s = self._stopwatch.elapsed_s()
            excess_bytes = self._bytes - _MOST_BYTES // 2
            while held and (
                held.is_overdue(now_s)
                or len(held) > _MOST_WAITING // 2
                or excess_bytes > 0
                or self._closed.is_set()
            ):
                response = held.take_oldest()
                excess_bytes -= response.size
                self._queue.append(response)
                self._metrics.impressions_unconfirmed.inc(
                    self._shown_count(response.query, response.prediction)
                )

    def _writer_loop(self) -> None:
        while self._queue or self._awaited_receipts or not self._closed.is_set():
            if not self._queue:
                self._has_work.wait(_POLL_S if self._awaited_receipts else None)
            self._closed.wait(max(self._write_at_s - self._clock.monotonic_s(), _GATHER_S))
            self._has_work.clear()
            self._release_overdue_responses()
            if left := len(self._queue):
                self._interval_s = self._gather_s / (2 if left >= _BUSY else 1)
                self._write_at_s = self._clock.monotonic_s() + self._interval_s
            while left:
                responded: list[_LoggedResponse] = []
                n_bytes = 0
                while left and len(responded) < _AT_ONCE and n_bytes < _BATCH_BYTES:
                    responded.append(self._queue.popleft())
                    n_bytes += responded[-1].size
                    left -= 1
                self._write_all(responded)
                with self._count_lock:
                    self._bytes -= n_bytes

    def _write_all(self, responded: Sequence[_LoggedResponse]) -> None:
        left = sum(response.records for response in responded)
        try:
            self._check_slate_sizes(responded)
            for records in build_impressions(responded, self._settings):
                self._write_with_retries(records)
                left -= records.num_rows
        except Exception:
            # One bad request must not stop later impressions from being written.
            logger.exception("cannot build %d impressions; dropping them", left)
            self._metrics.observe_drop(INVALID, left)

    def _check_slate_sizes(self, responded: Sequence[_LoggedResponse]) -> None:
        """Warn once if the sizes of the first requests contradict the model's statistics."""
        known = responded and responded[0].prediction.known
        sizes = self._first_sizes
        statistics = known.spec.statistics if known and self._settings.infers_slates else None
        if statistics is None or len(sizes) >= _CHECKED_REQUESTS:
            return
        sizes += [response.query.size for response in responded]
        has_slates = np.mean(sizes) >= LEAST_MEAN_SIZE
        if len(sizes) >= _CHECKED_REQUESTS and has_slates != statistics.has_slate_statistics:
            logger.warning(
                "requests have several candidates, but the statistics do not compare them; set slates.items"
                if has_slates
                else "most requests have one candidate, but the statistics are for slates; set slates: off"
            )

    def _write_with_retries(self, records: pa.RecordBatch) -> None:
        """Write records, and retry while the disk fails. Later requests wait in the queue meanwhile."""
        until_s = self._clock.monotonic_s() + _RETRY_S
        while True:
            try:
                self._append(records)
            except Exception as error:  # noqa: BLE001  # it is logged and counted
                now_s = self._clock.monotonic_s()
                if now_s >= self._failed_s + _QUIET_S:
                    _log_failure(error)
                self._is_failing = True
                self._failed_s = now_s
                if not hasattr(error, "errno") or now_s >= until_s or self._closed.is_set():
                    lost = error.rejected if isinstance(error, PartlyWrittenError) else len(records)
                    self._metrics.observe_drop(WRITE_FAILED, lost)
                    self._metrics.impressions.inc(len(records) - lost)
                    return
                self._closed.wait(_AGAIN_S)
            else:
                self._is_failing = False
                self._metrics.impressions.inc(records.num_rows)
                return


def _log_failure(error: Exception) -> None:
    message = "cannot write impressions: %s. The job's status counts any that are lost"
    is_expected = isinstance(error, OSError | TrilithError)
    logger.error(message, error, exc_info=None if is_expected else error)


def _receipt_id(caller: Caller) -> str | None:
    """Return the ID that a gRPC client will send later to confirm that it used the response, if any."""
    metadata: Any = getattr(caller, "invocation_metadata", tuple)()
    receipt: str = next((value for key, value in metadata if key == RECEIPT_KEY), "")
    return receipt if 0 < len(receipt) <= LONGEST_RECEIPT else None


def build_impressions(
    responded: Sequence[_LoggedResponse], settings: ImpressionSettings
) -> Iterator[pa.RecordBatch]:
    """Yield a record for each shown candidate, best first, batching requests that have the same columns."""
    alike: dict[tuple[object, ...], list[_LoggedResponse]] = defaultdict(list)
    for response in responded:
        explores = response.prediction.slate is not None
        specs = (id(own.spec) for own in response.known)
        has_values = response.prediction.values is not None
        kind = explores, has_values, response.will_report, *specs, *response.more
        query = response.query
        if isinstance(query, WireRequest):
            alike[query.columns, kind].append(response)
        elif isinstance(query, Context):
            alike[query.item, *query.kinds.items(), kind].append(response)
        else:
            alike[query.context.schema, query.candidates.schema, kind].append(response)
    for several in alike.values():
        yield _impression_batch(several, settings)


def _impression_batch(
    responded: Sequence[_LoggedResponse], settings: ImpressionSettings
) -> pa.RecordBatch:
    sizes = np.array([response.query.size for response in responded])
    scores = np.concatenate([response.prediction.probabilities for response in responded])
    firsts = np.cumsum(sizes) - sizes
    slates = [
        response.prediction.slate for response in responded if response.prediction.slate is not None
    ]
    if slates:
        places = np.array([len(slate.candidates) for slate in slates])
        of = np.repeat(np.arange(len(slates)), places)
        order = firsts[of] + np.concatenate([slate.candidates for slate in slates])
        ranks = np.arange(len(of)) - (np.cumsum(places) - places)[of]
    else:
        # Sort by request, then by descending score. Ties go to the earlier candidate.
        requests = np.repeat(np.arange(len(responded)), sizes)
        order = np.arange(len(requests))
        if not isinstance(responded[0].query, Context):  # whose items are in display order
            ranking = np.concatenate([response.prediction.ranking_scores for response in responded])
            order = np.lexsort((-ranking, requests))
        ranks = np.arange(len(order)) - firsts[requests]
        if settings.top is not None:
            order = order[ranks < settings.top]
            ranks = ranks[ranks < settings.top]
        of = requests[order]
    chosen: dict[str, Any] = {POSITION: ranks, PROPENSITY: np.ones(len(of))}
    if slates:
        chosen |= {
            PROPENSITY: np.concatenate([slate.propensities for slate in slates]),
            SAMPLED: np.concatenate([slate.scores for slate in slates]),
            GREEDY: np.concatenate([slate.greedy for slate in slates]).astype(np.int8),
        }
        # Off-policy evaluation compares this column with SCORE, so it must not hold a value.
        if responded[0].prediction.values is None:
            chosen[GREEDY_SCORE] = np.concatenate([slate.greedy_scores for slate in slates])
    if responded[0].will_report:
        # Log all candidates. Those outside the slate get nulls.
        at = np.full(len(scores), -1)
        at[order] = np.arange(len(order))
        chosen = {name: take_rows(pa.array(values), at) for name, values in chosen.items()}
        chosen[PLANNED] = chosen[POSITION].fill_null(-1)
        of = np.repeat(np.arange(len(responded)), sizes)
        order = np.arange(len(scores))
    columns: dict[str, Any] = _request_columns(
        [response.query for response in responded], of, order, firsts
    )
    for known in zip(*(response.known for response in responded), strict=True):
        # Log the values that the model saw, which were computed over all candidates, shown or not.
        served = ServedFeatures.select_rows(known, order).columns()
        replaced = {member for name in served for member in packed_statistic_names(name)}
        columns = {
            name: column for name, column in columns.items() if name not in replaced
        } | served
    for name in responded[0].more:
        values = np.concatenate([response.more[name] for response in responded])[order]
        columns[name] = (
            pack_column(values) if values.ndim > 1 else pa.array(values, from_pandas=True)
        )
    items = columns.get(settings.item) if settings.item is not None else order - firsts[of]
    mine = {
        REQUEST: take_rows(pa.array([response.request_id for response in responded]), of),
        ITEM: pa.nulls(len(of)) if items is None else items,
        POSITION: chosen.pop(POSITION),
        SHOWN_AT: np.array([response.query.event_ts_us for response in responded])[of],
        SCORE: scores[order].astype(np.float64),
        MODEL: take_rows(pa.array([response.prediction.model for response in responded]), of),
        VERSION: take_rows(
            pa.array([_format_version(response.prediction) for response in responded]), of
        ),
        **chosen,
    }
    if settings.has_random_share:
        are_random = np.array([slate.is_random for slate in slates], np.int8)
        mine[SERVED_RANDOMLY] = are_random[of] if slates else pa.nulls(len(of), pa.int8())
    if POSITION in columns and not (slates and settings.ignores_position):
        del mine[POSITION]
    if settings.time_column is not None and settings.time_column not in {*columns, *mine}:
        # A timestamp is valid whatever the job's event_time.unit or format is.
        mine[settings.time_column] = pa.array(mine[SHOWN_AT], pa.timestamp("us", "UTC"))
    return pa.RecordBatch.from_pydict({**columns, **mine})


def _request_columns(
    queries: Sequence[LoggedQuery], of: I64, order: I64, firsts: I64
) -> dict[str, Column]:
    """Return the values that the requests gave, for the candidates `order` of the requests `of`."""
    if parsed := [query for query in queries if isinstance(query, WireRequest)]:
        return cells_to_columns(parsed, of, order - firsts[of])
    if contexts := [query for query in queries if isinstance(query, Context)]:
        items = [item for context in contexts for item in context.items]
        rows: Any = pa.array(of)
        given = {name: column.take(rows) for name, column in contexts_to_columns(contexts).items()}
        return given | {
            contexts[0].item: pa.array([items[at] for at in order.tolist()], pa.string())
        }
    own = [query for query in queries if isinstance(query, Query)]
    columns = {}
    for parts, rows in ([q.context for q in own], of), ([q.candidates for q in own], order):
        whole = pa.Table.from_batches(parts)
        for name in whole.column_names:
            column = whole.column(name)
            if not pt.is_null(column.type):
                columns[name] = take_rows(column.combine_chunks(), rows)
    return columns


def _format_version(prediction: Prediction) -> str:
    """Format the model version as one `generation.epoch` (fencing token, version) pair per shard."""
    return " ".join(f"{shard.generation}.{shard.epoch}" for shard in prediction.version.shards)
