"""Scorers for batch inference, which use either local weights or remote servers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from trilith.cluster.errors import RunError
from trilith.model.columns.values import python_value
from trilith.serving.errors import TooLargeError, WrongModelError
from trilith.serving.predict.inputs import input_fields

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.job.model_spec import ModelSpec
    from trilith.model.batch import Batch
    from trilith.serving.client import PredictClient
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.prediction import Prediction
    from trilith.tools.scoring.records import ScoringExamples

# One prediction has at most about this many IDs and numbers. Their embeddings then take 64 MB at a size of 64.
_VALUES_AT_ONCE = 1 << 18


class Scorer(Protocol):
    """The interface for scoring examples.

    `last` is the latest prediction, if any. `newest_event_ts_us` is the time of the model's newest event.
    """

    last: Prediction | None
    newest_event_ts_us: int

    def score(self, examples: ScoringExamples) -> F32:
        """Score the usable examples as float32[m] or float32[m, labels]. Raises ServingError."""
        ...


class StoredScorer:
    """Scores in this process, with weights loaded from a checkpoint store."""

    def __init__(self, predictor: Predictor) -> None:
        self.last: Prediction | None = None
        self.newest_event_ts_us = predictor.replica.version().newest_event_ts_us
        self._predictor = predictor

    def score(self, examples: ScoringExamples) -> F32:
        batch = self._predictor.enrich_batch(examples.batch, examples.slates)
        values_per_example = max(self._predictor.spec.layout.values_per_example, 1)
        size = max(_VALUES_AT_ONCE // values_per_example, 1)
        if batch.size <= size:
            return self._score_batch(batch)

        parts = (
            slice(begin, min(begin + size, batch.size)) for begin in range(0, batch.size, size)
        )
        return np.concatenate([self._score_batch(batch.slice(part, spans=())) for part in parts])

    def _score_batch(self, batch: Batch) -> F32:
        self.last = self._predictor.predict_batch(batch)
        return _response_scores(self.last)


class ServedScorer:
    """Scores examples on remote servers, with one request per slate if predictions depend on slates."""

    def __init__(self, client: PredictClient, plan: ModelSpec) -> None:
        """Check the served model. Raises WrongModelError if its columns differ, or PredictError."""
        self.last: Prediction | None = None
        self._client = client
        features = plan.examples.features
        self._fields = sorted(input_fields(features))
        self._request_columns = features.request_columns
        self._time_features = [
            feature.name for feature in features.fid_features if feature.reads == "time"
        ]

        served = client.get_model()
        if {field.name for field in served.features} != set(self._fields):
            raise WrongModelError(
                f"{plan.name} with columns {', '.join(self._fields)}", repr(served.name)
            )
        self.newest_event_ts_us = served.newest_event_ts_us
        self._max_candidates = served.max_candidates
        self._model = served.name

    def score(self, examples: ScoringExamples) -> F32:
        # Each part is one request, and has indices into `examples.usable`.
        if examples.slates is None:
            parts = [
                alike[begin : begin + self._max_candidates]
                for alike in self._group_by_time_features(examples)
                for begin in range(0, len(alike), self._max_candidates)
            ]
        else:
            parts = np.split(np.arange(len(examples.usable)), examples.slates[1:-1])
        scores = np.concatenate([self._request_scores(examples, part) for part in parts])
        return scores[np.argsort(np.concatenate(parts))]  # back in the order of `usable`

    def _group_by_time_features(self, examples: ScoringExamples) -> list[I64]:
        """Group the examples with equal time features, because a request has only one time."""
        everything = np.arange(len(examples.usable))
        if not self._time_features or not len(everything):
            return [everything]
        fids = np.stack([examples.batch.columns[name].fids for name in self._time_features])
        _, group = np.unique(fids, axis=1, return_inverse=True)
        group = group.reshape(-1)
        return [np.flatnonzero(group == number) for number in range(int(group.max()) + 1)]

    def _request_scores(self, examples: ScoringExamples, part: I64) -> F32:
        """Score the examples at indices `part`. An oversized request is split, unless it is one slate."""
        if len(part) > self._max_candidates:
            raise _slate_too_large_error(len(part), "serve.max_candidates")
        rows = examples.usable[part]
        candidates: dict[str, Any] = {
            name: [python_value(examples.columns.column(name)[row]) for row in rows.tolist()]
            for name in self._request_columns
        }

        at_us = int(examples.event_ts_us[rows[0]])
        try:
            self.last = self._client.predict_packed(
                {}, candidates, model=self._model, event_ts_us=at_us
            )
        except TooLargeError as error:
            if len(part) == 1:
                raise
            if examples.slates is not None:
                raise _slate_too_large_error(len(part), "serve.max_message_bytes") from error
            half = len(part) // 2
            return np.concatenate(
                [
                    self._request_scores(examples, part[:half]),
                    self._request_scores(examples, part[half:]),
                ]
            )
        return _response_scores(self.last)


def _slate_too_large_error(size: int, limit: str) -> RunError:
    return RunError(
        f"a slate of {size:,} items exceeds the server's {limit}, and splitting it would change its predictions; raise that "
        "limit, or leave out --target to score from the store"
    )


def _response_scores(response: Prediction) -> F32:
    if not response.heads:
        return response.probabilities
    return np.stack(list(response.heads.values()), axis=1)
