"""Choose slates in the calling thread, from the same requests that a server accepts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.api.inline.single_records import record_time_us, record_value
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.serving.exploration.messages import decode_exploration, set_slate_options
from trilith.serving.exploration.policies import SlateRequest
from trilith.serving.predict.cells import WireRequest
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.query import build_query_rules, read_query
from trilith.serving.requests import compact_request

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.engine.engine import Engine
    from trilith.serving.config import ServeSection
    from trilith.serving.exploration.policies import Explore, Slate

    Record = dict[str, Any]


class InlineChooser:
    """Chooses slates with an engine's current model. Not thread-safe."""

    def __init__(self, engine: Engine, serve: ServeSection) -> None:
        spec = engine.predictor.spec
        self._random_share = serve.random_share
        spec_and_limits = spec, serve.max_candidates, serve.max_ids
        self._engine = engine
        self._rules = build_query_rules(*spec_and_limits)
        self._reader = FastPathReader(*spec_and_limits) if FastPathReader.can_read(spec) else None
        # The columns that a request may have: the model's inputs, extra columns such as statistics, and histories.
        self._columns = {*self._rules.fields, *self._rules.also, *self._rules.histories}

    def choose(
        self,
        context: Record,
        candidates: Sequence[Record],
        places: int | None,
        explore: Explore | None,
        request_id: str,
    ) -> Slate:
        """Return the slate for a request, ignoring extra columns. Raises BadRequestError or RecordsError."""
        predictor = self._engine.predictor
        known = [self._select_known_columns(candidate) for candidate in candidates]
        # If no candidate has any of the model's columns, pass them on unfiltered, so that read_query() reports the error.
        request = compact_request(
            self._select_known_columns(context), known if any(known) else candidates
        )

        # The options pass through the request, so that they get a server's checks and defaults.
        set_slate_options(request, places, explore)
        policy = None if explore is None else request.explore
        explore = decode_exploration(policy, request.places, predictor.default_policy)
        slate_request = SlateRequest(explore, request_id, self._random_share)

        time = self._engine.spec.examples.event_time
        now_us = self._engine.clock.now_us()
        if isinstance(time, EventTimeSpec) and record_value(context, time.column) is not None:
            now_us = record_time_us(context, time, "predicted")

        # Try the compiled reader first. It leaves unusual requests to read_query().
        features = None
        if self._reader is not None:
            parsed = self._reader.decode(request.SerializeToString())
            if isinstance(parsed, WireRequest):
                features = self._reader.extract_features(parsed, now_us)

        if features is None:
            prediction = predictor.predict(read_query(request, self._rules, now_us), slate_request)
        else:
            prediction = predictor.predict_from_features(features, slate_request)
        assert prediction.slate is not None  # noqa: S101  # it was requested
        return prediction.slate

    def _select_known_columns(self, record: Record) -> Record:
        if record.keys() <= self._columns:
            return record
        return {
            name: value
            for name in self._columns
            if (value := record_value(record, name)) is not None
        }
