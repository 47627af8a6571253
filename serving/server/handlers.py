"""Transport-independent request handling for one model, with status codes and request metrics.

decode() returns a WireRequest if the *fast path* can parse the bytes, and otherwise a protobuf message for the
*general path*. An `assignment` holds the impression columns that record a request's arm of an A/B test, and is empty
outside a test. An empty model name matches any model.

A server has one ModelHandlers for each model, and they share one *compute lock*, which limits how many predictions run
at once. register_models() may run during requests. It replaces attributes as a whole, and never modifies their values.
"""

from __future__ import annotations

import logging
import threading
import uuid
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trilith.base.allocator import keep_freed_memory
from trilith.base.rpc.undecodable import parse_message
from trilith.base.section import NO_KEYS
from trilith.model.models.external import NO_MODEL
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import (
    BadRequestError,
    ExplainBusyError,
    IncidentError,
    ServingError,
    TooLateError,
    WrongModelError,
)
from trilith.serving.exploration.messages import decode_exploration
from trilith.serving.exploration.policies import Explore, SlateRequest
from trilith.serving.predict.cells import WireRequest
from trilith.serving.predict.context import Context
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.inputs import TYPES
from trilith.serving.predict.query import build_query_rules, ensure_fields, read_query
from trilith.serving.predict.warm_up import allow_undefined_outputs
from trilith.serving.prediction import (
    ResponseWriter,
    ServedFeatures,
    encode_explanation,
    encode_version,
)
from trilith.serving.recommend_hook import build_recommender, parse_context_query
from trilith.serving.server.lookups import Lookups

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from prometheus_client import Counter

    from trilith.base.clock import Clock
    from trilith.model.batch import Batch
    from trilith.serving.config import RecommendSettings
    from trilith.serving.embeddings import Embeddings
    from trilith.serving.predict.cell_features import RequestFeatures
    from trilith.serving.predict.inputs import InputField
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.predict.query import Query
    from trilith.serving.replica.replica import Replica
    from trilith.serving.server.caller import Caller
    from trilith.serving.server.impression_records import LoggedQuery
    from trilith.serving.server.impressions import ImpressionLog
    from trilith.serving.server.metrics import ServingMetrics

    ComputeLock = threading.Lock | threading.BoundedSemaphore

logger = logging.getLogger(__name__)

# The longest time that a request without a deadline waits for the compute lock.
_LONGEST_WAIT_S = 60.0
# How long a request waits for the item catalog to load before the client must try another server.
_LOADING_S = 0.25
# How long start() waits for the item catalog.
_LONGEST_LOAD_S = 600.0

# The limit on running plus waiting explanations, each of which occupies a thread.
MOST_EXPLANATIONS = 64


class ModelHandlers:
    """The thread-safe request handlers of one model. Failures raise ServingError with a status `code`.

    never_waits: True if predictions run one at a time and never call other servers or user functions.
    """

    def __init__(
        self,
        predictor: Predictor,
        metrics: ServingMetrics,
        clock: Clock,
        max_candidates: int,
        max_ids: int | None = None,
        parallel_predictions: int = 1,
        impressions: ImpressionLog | None = None,
        lock: ComputeLock | None = None,
        recommend: RecommendSettings | None = None,
        random_share: float | None = None,
        lookup: Sequence[str] = (),
    ) -> None:
        """Create the handlers.

        impressions: Logs the shown items.
        lock: A compute lock shared with the server's other models.
        recommend: The settings of retrieval.
        random_share, lookup: See ServingConfig.
        """
        self._predictor = predictor
        self._metrics = metrics
        self._clock = clock
        self._rules = build_query_rules(predictor.spec, max_candidates, max_ids)
        self._fast_path = (
            FastPathReader(predictor.spec, max_candidates, max_ids)
            if FastPathReader.can_read(predictor.spec)
            else None
        )
        self._response_writer = ResponseWriter()
        self._random_share = random_share
        self._impressions = impressions
        max_lookup_ids = min(max_candidates, max_ids or max_candidates)
        self._lookups = Lookups(predictor, lookup, max_lookup_ids, clock)

        # Concurrent threads would pass the GIL back and forth at every kernel, so running them one at a time
        # gives lower latency.
        self.compute_lock: ComputeLock = lock or (
            threading.Lock()
            if parallel_predictions == 1
            else threading.BoundedSemaphore(parallel_predictions)
        )
        self.never_waits = (
            parallel_predictions == 1
            and predictor.weights is predictor.replica
            and not predictor.spec.computed
        )

        self._served_names = repr(predictor.name)  # for the error about an unknown model
        # The other served models that fill in features which this model lacks.
        self._other_models: list[ModelHandlers] = []
        self._has_warned = False
        self._response_counter: Counter | None = None  # not counted while there is only one model

        # An explanation takes as long as dozens of predictions, so it has a separate lock.
        self._explain_lock = threading.Lock()
        self._explain_permits = threading.BoundedSemaphore(MOST_EXPLANATIONS)
        self.recommender = build_recommender(
            predictor, recommend, clock, max_candidates, random_share
        )
        own_calls = ("Predict",) if predictor.has_model else ()
        self.calls = own_calls if self.recommender is None else self.recommender.calls

    def start(self, *, wait: bool = False) -> None:
        """Start background work once the replica is ready. With `wait`, block until retrieval works."""
        keep_freed_memory()  # or each request of a wide model faults in megabytes of new pages
        if self.recommender is not None:
            self.recommender.start()
            if wait:
                self.recommender.wait_loaded(_LONGEST_LOAD_S)

    def close(self) -> None:
        """Stop the background work that start() started."""
        if self.recommender is not None:
            self.recommender.close()

    @property
    def name(self) -> str:
        return self._predictor.name

    @property
    def replica(self) -> Replica:
        """The replica that holds the model's weights."""
        return self._predictor.replica

    @property
    def fingerprint(self) -> str:
        """The model's fingerprint, which changes with its features. Requests may use it as the model name."""
        return self._predictor.replica.model

    def register_models(self, models: Collection[ModelHandlers]) -> None:
        """Register all models on this server, so that a request may include any model's input columns."""
        all_rules = [model._rules for model in models]  # noqa: SLF001  # of this class
        columns = {name for rules in all_rules for name in (*rules.fields, *rules.also)}
        histories = frozenset(name for rules in all_rules for name in rules.histories)
        extra_columns = frozenset(columns - self._rules.fields.keys())
        # A name that another model reads as a column is not read as a history.
        removed = frozenset(name for rules in all_rules for name in rules.removed)
        self._rules = replace(
            self._rules,
            also=extra_columns,
            histories=histories - extra_columns,
            removed=removed - columns - histories,
        )
        if self._fast_path is not None:
            inputs = (field for rules in all_rules for field in rules.fields.values())
            self._fast_path.accept_columns(inputs, self._rules.removed)

        self._served_names = ", ".join(repr(model.name) for model in models)
        self._response_counter = (
            self._metrics.answers.labels(self.name) if len(models) > 1 else None
        )

        # Keep only the models that add a stateful feature which no earlier one logs.
        logged = self._logged_feature_names()
        others = []
        for model in models:
            names = model._logged_feature_names()  # noqa: SLF001
            if not names.issubset(logged):
                logged |= names
                others.append(model)
        self._other_models = others

    def _logged_feature_names(self) -> set[str]:
        """Return the names of the stateful features that this model logs."""
        if self.recommender is not None and not self.recommender.logs_features:
            return set()
        return {
            feature.name
            for enricher in self._predictor.spec.enrichers
            for feature in enricher.features
        }

    def _other_model_features(self, query: LoggedQuery) -> Iterator[ServedFeatures]:
        """Yield the features that other models would have filled in, because they train on the impressions too."""
        for other in self._other_models:
            try:
                batch = other._query_to_batch(query)  # noqa: SLF001
            except Exception as error:  # noqa: BLE001  # another model's fault must not fail the request
                if not self._has_warned:
                    message = "some impressions lack the stateful features of model %s: %s"
                    logger.warning(message, other.name, error)
                self._has_warned = True
            else:
                yield ServedFeatures(other._predictor.spec, batch.columns, batch.dense)  # noqa: SLF001

    def _query_to_batch(self, query: LoggedQuery) -> Batch:
        """Return this model's inputs for a request that another model has parsed."""
        predictor = self._predictor
        if isinstance(query, Context):
            query = query.to_query()
        if not isinstance(query, WireRequest):
            return predictor.build_batch(ensure_fields(query, predictor.fields))

        # Each model parses its own columns. for_log() has set the time, so it is never None here.
        request = self.decode(query.body)
        time_us = query.event_ts_us or 0
        if self._fast_path is not None and isinstance(request, WireRequest):
            features = self._fast_path.extract_features(request, time_us)
            if features is not None:
                return predictor.enrich_batch(features.to_batch())
        return predictor.build_batch(self._parse_query(request, time_us))

    def warm_up_model(self, *, once: bool = False) -> None:
        """Warm up every prediction path so that no request waits for compilation. Needs a ready replica.

        once: Only check one path, because this process already has the compiled code.
        Raises the same errors as Predictor.warm_up_model().
        """
        self._lookups.warm_up()
        predictor = self._predictor
        if not predictor.has_model:
            return

        bodies = self._fast_path.warm_up_requests() if self._fast_path else []
        wanted = SlateRequest(Explore(predictor.default_policy), "")
        if once and self._warm_up_fast_path(predictor, bodies[:1], wanted):
            return

        predictor.warm_up_model()
        self._warm_up_fast_path(predictor, bodies[:-1], wanted)
        # The last request is large, so it skips the layers.
        with predictor.without_layers() as cheap:
            self._warm_up_fast_path(cheap, bodies[-1:], wanted=None)
        if self.recommender is not None:
            with allow_undefined_outputs(predictor.weights):
                self.recommender.warm_up_model()

    def _warm_up_fast_path(
        self, predictor: Predictor, bodies: list[bytes], wanted: SlateRequest | None
    ) -> bool:
        """Warm up the fast request parser and scorer, and return whether the parser accepted the last request."""
        features = None
        with allow_undefined_outputs(predictor.weights):
            for body in bodies:
                if features := self._extract_features(self.decode(body), self._clock.now_us()):
                    self._response_writer(predictor.predict_from_features(features, wanted), "")
        return features is not None

    def decode(self, body: bytes) -> WireRequest | pb.PredictRequest:
        """Decode the body of a Predict request. Raises protobuf's DecodeError."""
        if self._fast_path is None:
            return parse_message(pb.PredictRequest, body)
        return self._fast_path.decode(body)

    def predict(
        self,
        request: WireRequest | pb.PredictRequest,
        caller: Caller,
        assignment: Mapping[str, Any] = NO_KEYS,
    ) -> bytes:
        """Score the candidates of a request from decode(), and return a serialized PredictResponse."""
        return self._run_with_metrics("Predict", self._predict, request, caller, assignment)

    def explain(self, request: pb.PredictRequest, caller: Caller) -> pb.ExplainResponse:
        """Return each feature's contribution to the logit of the request's candidate."""
        return self._run_with_metrics("Explain", self._explain, request, caller)

    def recommend(
        self, request: pb.RecommendRequest, caller: Caller, assignment: Mapping[str, Any] = NO_KEYS
    ) -> pb.RecommendResponse:
        """Return the top-k items for the request's context."""
        return self._run_with_metrics("Recommend", self._recommend, request, caller, assignment)

    def get_items(self, request: pb.GetItemsRequest) -> pb.GetItemsResponse:
        """Describe or list the model's items."""
        if self.recommender is None:
            raise BadRequestError(
                f"model {self.name!r} has no items; add serve.recommend to its job"
            )
        return self._run_with_metrics("GetItems", self.recommender.get_items, request)

    def lookup(self, request: pb.LookupRequest, caller: Caller) -> Embeddings:
        """Return the embeddings of the request's IDs."""
        return self._run_with_metrics("Lookup", self._lookup, request, caller)

    def describe(self, requested: str = "") -> pb.GetModelResponse:
        """Describe the served model. If `requested` is not empty, it must name this model."""
        return self._run_with_metrics("GetModel", self._describe_model, requested)

    def _predict(
        self,
        request: WireRequest | pb.PredictRequest,
        caller: Caller,
        assignment: Mapping[str, Any],
    ) -> bytes:
        request_id = request.request_id
        self._check_can_predict(request.model)

        self._acquire_compute_lock(request.model, caller, self.compute_lock)
        try:
            # A WireRequest has None for an absent `explore`, but protobuf returns an empty message.
            can_read_explore = isinstance(request, WireRequest) or request.HasField("explore")
            explore_message = request.explore if can_read_explore else None
            # The server chooses a slate if the request sets its size (`places`) or a policy.
            wanted = None
            if request.places or explore_message is not None:
                # The request ID seeds the random choice, so a retry gets the same response.
                request_id = request_id or uuid.uuid4().hex
                explore = decode_exploration(
                    explore_message, request.places, self._predictor.default_policy
                )
                wanted = SlateRequest(explore, request_id, self._random_share)

            now_us = self._clock.now_us()
            features = self._extract_features(request, now_us)
            query: Query | WireRequest
            if features is not None and isinstance(request, WireRequest):
                query = request
                prediction = self._predictor.predict_from_features(features, wanted)
            else:
                query = self._parse_query(request, now_us)
                prediction = self._predictor.predict(query, wanted)

            if self._impressions is not None and not request.dry_run:
                if isinstance(query, WireRequest):
                    query = query.for_log(now_us)
                request_id = self._impressions.enqueue(
                    query,
                    prediction,
                    request_id,
                    caller,
                    will_report=request.will_report,
                    more={name: [value] * query.size for name, value in assignment.items()},
                    others=self._other_model_features(query),
                )
        finally:
            self.compute_lock.release()

        if query.removed:
            self._metrics.observe_removed(query.removed)
        if not request.dry_run:
            self._metrics.observe_prediction(len(prediction.probabilities), prediction.unknown_fids)
            if self._response_counter is not None:
                self._response_counter.inc()
        return self._response_writer(prediction, request_id)

    def _extract_features(
        self, request: WireRequest | pb.PredictRequest, now_us: int
    ) -> RequestFeatures | None:
        """Return a request's features from the fast path, or None if it needs the general path."""
        if self._fast_path is None or not isinstance(request, WireRequest):
            return None
        event_ts_us = now_us if request.event_ts_us is None else request.event_ts_us
        return self._fast_path.extract_features(request, event_ts_us)

    def _parse_query(self, request: WireRequest | pb.PredictRequest, now_us: int) -> Query:
        message = request.to_protobuf() if isinstance(request, WireRequest) else request
        return read_query(message, self._rules, now_us)

    def _recommend(
        self, request: pb.RecommendRequest, caller: Caller, assignment: Mapping[str, Any]
    ) -> pb.RecommendResponse:
        self._check_model(request.model)
        if self.recommender is None:
            self._check_has_model()
            raise BadRequestError(
                f"model {self.name!r} is not configured for recommendations; add serve: "
                f"{{recommend: {{item: FEATURE}}}} to its job file, or send candidates to Predict"
            )
        if not self.recommender.is_loaded:
            self.recommender.wait_loaded(min(_time_left_s(caller), _LOADING_S))

        self._acquire_compute_lock("", caller, self.compute_lock)  # the model is already checked
        try:
            best = self.recommender.recommend(
                request, parse_context_query(request, self._rules, self._clock.now_us())
            )
        finally:
            self.compute_lock.release()

        if self._rules.removed:
            self._metrics.observe_removed(self._rules.removed.intersection(request.context))
        request_id = request.request_id or best.prediction.request_id
        if self._impressions is not None and best.items and not request.dry_run:
            request_id = self._impressions.enqueue(
                best.query,
                best.prediction,
                request_id,
                caller,
                will_report=request.will_report,
                more={
                    **best.logged,
                    **{name: [value] * len(best.items) for name, value in assignment.items()},
                },
                others=self._other_model_features(best.query),
            )
        if self._response_counter is not None and not request.dry_run:
            self._response_counter.inc()

        response = pb.RecommendResponse(
            items=best.items, among=best.among, reasons=best.reasons, next_page=best.next_page
        )
        response.prediction.MergeFromString(self._response_writer(best.prediction, request_id))
        return response

    def _explain(self, request: pb.PredictRequest, caller: Caller) -> pb.ExplainResponse:
        self._check_can_predict(request.model)
        if not self._explain_permits.acquire(blocking=False):
            raise ExplainBusyError(
                "too many Explain requests are in flight on this server; try again shortly"
            )

        try:
            self._acquire_compute_lock(request.model, caller, self._explain_lock)
            try:
                query = self._parse_query(request, self._clock.now_us())
                explained = self._predictor.explain(query, request.label)
            finally:
                self._explain_lock.release()
        finally:
            self._explain_permits.release()
        return encode_explanation(explained, request.request_id)

    def _lookup(self, request: pb.LookupRequest, caller: Caller) -> Embeddings:
        # A lookup only copies rows, so it does not queue behind predictions for the compute lock.
        _check_caller_active(caller)
        self._check_model(request.model)
        return self._lookups.read(request)

    def _acquire_compute_lock(self, model: str, caller: Caller, lock: ComputeLock) -> None:
        """Check the requested model name, and acquire `lock`, which must be released after a normal return.

        Raises TooLateError, without holding the lock, if the client stops waiting first.
        """
        _check_caller_active(caller)
        self._check_model(model)
        if lock.acquire(blocking=False):
            return
        if not lock.acquire(timeout=_time_left_s(caller)):
            raise TooLateError
        try:
            _check_caller_active(caller)
        except TooLateError:
            lock.release()
            raise

    def _describe_model(self, requested: str) -> pb.GetModelResponse:
        self._check_model(requested)
        stats = self._predictor.replica.stats()
        return pb.GetModelResponse(
            name=self._predictor.name,
            version=encode_version(stats.version),
            staleness_s=stats.staleness_s or 0.0,
            newest_event_ts_us=stats.version.newest_event_ts_us,
            ready=stats.ready,
            rows=stats.rows,
            max_candidates=self._rules.max_candidates,
            features=[_feature_message(field) for field in self._rules.fields.values()],
            lookup=self._lookups.describe(),
        )

    def _check_can_predict(self, requested: str) -> None:
        if "Predict" not in self.calls:
            self._check_model(requested)  # a wrong name is reported first
            self._check_has_model()
            raise BadRequestError(
                f"model {self.name!r} is a recommender, which scores no given candidates; use Recommend"
            )

    def _check_has_model(self) -> None:
        if not self._predictor.has_model:
            raise BadRequestError(
                f"{self.name!r} makes no predictions: {NO_MODEL}; read its embeddings with Lookup"
            )

    def _check_model(self, requested: str) -> None:
        if requested and requested not in (self.name, self.fingerprint):
            raise WrongModelError(requested, self._served_names)

    def _run_with_metrics[*Arguments, Response](
        self, method: str, handler: Callable[[*Arguments], Response], *arguments: *Arguments
    ) -> Response:
        """Run a handler and record its metrics. Unexpected errors are logged and raised as IncidentError."""
        start_s = self._clock.monotonic_s()
        code = "OK"
        try:
            return handler(*arguments)
        except Exception as error:
            code = error.code if isinstance(error, ServingError) else ServingError.code
            if isinstance(error, BadRequestError | WrongModelError):
                self._metrics.observe_invalid(method, error)
            # The base class's code marks an internal error. Errors with other codes are meant for the client.
            if code != ServingError.code:
                raise
            incident = uuid.uuid4().hex
            logger.exception("%s failed, incident %s", method, incident)
            raise IncidentError(incident) from error
        finally:
            self._metrics.observe_call(method, code, self._clock.monotonic_s() - start_s)


def _feature_message(field: InputField) -> pb.Feature:
    return pb.Feature(
        name=field.name,
        kind=field.kind,
        types=TYPES,
        multi_valued=field.multi_valued,
        required=field.required,
        size=field.size or 0,
    )


def _check_caller_active(caller: Caller) -> None:
    if not caller.is_active():
        raise TooLateError


def _time_left_s(caller: Caller) -> float:
    """Return how long a request may wait for the compute lock."""
    left = caller.time_remaining()
    return _LONGEST_WAIT_S if left is None else min(max(left, 0.0), _LONGEST_WAIT_S)
