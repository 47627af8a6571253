"""The Prediction result type, and its conversion to and from protobuf responses."""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from trilith.model.batch import Batch, FidColumn
from trilith.model.explanation import Contribution, Explanation
from trilith.model.loss import LOGISTIC, LOSSES
from trilith.serving import predict_pb2 as pb
from trilith.serving.exploration.policies import Slate
from trilith.serving.replica.freshness import ModelVersion, ShardVersion

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.features import FeatureSpec

_FLOATS = np.dtype("<f4")
_DOUBLE = struct.Struct("<d")
_CHOICE = struct.Struct("<BfBf")  # the score and the propensity, each after its tag
_ONE_BYTE = tuple(bytes([byte]) for byte in range(256))

# Protobuf's wire types. A field's tag is its number << 3 | its wire type.
_VARINT = 0
_FLOAT64 = 1
_SIZED = 2
_FLOAT32 = 5

_PROBABILITIES_TAG = _ONE_BYTE[pb.PredictResponse.PROBABILITIES_FIELD_NUMBER << 3 | _SIZED]
_STALENESS_TAG = _ONE_BYTE[pb.PredictResponse.STALENESS_S_FIELD_NUMBER << 3 | _FLOAT64]
_REQUEST_ID_TAG = _ONE_BYTE[pb.PredictResponse.REQUEST_ID_FIELD_NUMBER << 3 | _SIZED]
_UNKNOWN_FIDS_TAG = _ONE_BYTE[pb.PredictResponse.UNKNOWN_FIDS_FIELD_NUMBER << 3 | _SIZED]
_CHOICES_TAG = _ONE_BYTE[pb.PredictResponse.CHOICES_FIELD_NUMBER << 3 | _SIZED]
_DEVIATIONS_TAG = _ONE_BYTE[pb.PredictResponse.DEVIATIONS_FIELD_NUMBER << 3 | _SIZED]
# An entry of a map is a message whose key is field 1, and whose value is field 2.
_TABLE_TAG = _ONE_BYTE[1 << 3 | _SIZED]
_COUNT_TAG = _ONE_BYTE[2 << 3 | _VARINT]
_CANDIDATE_TAG = _ONE_BYTE[pb.Choice.CANDIDATE_FIELD_NUMBER << 3 | _VARINT]
_SCORE_TAG = pb.Choice.SCORE_FIELD_NUMBER << 3 | _FLOAT32
_PROPENSITY_TAG = pb.Choice.PROPENSITY_FIELD_NUMBER << 3 | _FLOAT32


class ServedFeatures(NamedTuple):
    """A request's model inputs, including the counts, histories and attributes that the server added."""

    spec: FeatureSpec
    ids: Mapping[str, FidColumn]
    dense: F32

    def columns(self) -> dict[str, Any]:
        """Return the feature values that the server filled in, as columns for the impression log."""
        size = len(self.dense)
        batch = Batch(size, self.ids, self.dense, np.zeros(size, np.int64))
        return {
            name: column
            for enricher in self.spec.enrichers
            for name, column in enricher.logged_columns(batch).items()
        }

    @staticmethod
    def select_rows(requests: Sequence[ServedFeatures], rows: I64) -> ServedFeatures:
        """Return the given rows (int64[k]) of the concatenated inputs of requests to one model."""
        spec = requests[0].spec
        ids = {
            name: FidColumn.concatenate([request.ids[name] for request in requests]).take(rows)
            for enricher in spec.enrichers
            for name in enricher.id_columns
        }
        dense = np.concatenate([request.dense for request in requests])
        return ServedFeatures(spec, ids, dense.take(rows, axis=0))


@dataclass(frozen=True, slots=True)
class Prediction:
    """The predictions for the n candidates of a request.

    Attributes:
        probabilities: float32[n] in request order. With a regression loss, these are expected values.
        loss: The name of the model's loss.
        heads: Predictions by label; `probabilities` is for the first label.
        staleness_s: The seconds since training last updated the weights, or confirmed that no examples were waiting.
        unknown_fids: The number of distinct feature IDs without an embedding, by table.
        request_id: The ID to use in feedback, or "" if the server gave none.
        model: The model that responded.
        slate: The candidates to show, if the request has `places` or `explore`.
        deviations: float32[n], the standard deviations of the log odds, if available.
        known: The features that the server filled in; None in a client.
        values: float32[n], the expected values by which the model ranks, if its job sets `value`.
    """

    probabilities: F32
    version: ModelVersion
    staleness_s: float
    unknown_fids: Mapping[str, int]
    request_id: str = ""
    loss: str = LOGISTIC.name
    heads: Mapping[str, F32] = field(default_factory=dict)
    model: str = ""
    slate: Slate | None = None
    deviations: F32 | None = None
    known: ServedFeatures | None = None
    values: F32 | None = field(default=None, kw_only=True)

    @property
    def ranking_scores(self) -> F32:
        """The scores that rank the candidates: `values` if the model has them, and else `probabilities`."""
        return self.probabilities if self.values is None else self.values

    def interval(self, share: float) -> tuple[F32, F32]:
        """Return the (low, high) bounds of each probability, float32[n] each, at confidence level `share`.

        Raises ValueError if `share` is not in (0, 1), or if the response has no deviations. These need
        `places` or `explore` in the request and serve.uncertainty in the job.
        """
        if not 0 < share < 1:
            raise ValueError(f"share is {share}; it must be between 0 and 1, such as 0.8 for 80 %")
        if self.deviations is None:
            raise ValueError(
                "this response has no uncertainty estimate; set serve.uncertainty in the job, and "
                "places or explore in the request"
            )

        # The interval is symmetric in the log odds. The floor avoids a division by zero at a probability of 1.
        width = NormalDist().inv_cdf((1 + share) / 2) * self.deviations
        odds = self.probabilities / np.maximum(1 - self.probabilities, np.float32(1e-7))
        low = odds * np.exp(-width)
        high = odds * np.exp(width)
        bounds = low / (1 + low), high / (1 + high)
        return cast("tuple[F32, F32]", bounds)  # NumPy's stubs infer float64

    @property
    def of_numbers(self) -> bool:
        """Whether the predictions are expected values rather than probabilities."""
        return self.loss in LOSSES and LOSSES[self.loss].of_numbers


@dataclass(frozen=True, slots=True)
class ExplainedPrediction:
    """One candidate's prediction and its explanation. `unknown_fids` counts unknown IDs by feature."""

    probability: float
    explanation: Explanation
    version: ModelVersion
    staleness_s: float
    unknown_fids: Mapping[str, int]


class ResponseWriter:
    """A thread-safe serializer of one model's predictions to PredictResponse bytes.

    It encodes most fields by hand and caches the model version, because building a protobuf message would
    take a fifth of a small request's time. Protobuf merges the concatenated pieces when it parses them.
    """

    def __init__(self) -> None:
        # A version and its bytes share one tuple, so that no thread reads a mismatched pair.
        self._cached_version: tuple[ModelVersion, bytes] = ModelVersion(""), b""
        # The bytes of each table's entry in unknown_fids, up to its count.
        self._entry_prefixes: dict[str, bytes] = {}

    def __call__(self, prediction: Prediction, request_id: str) -> bytes:
        probabilities = prediction.probabilities.astype(_FLOATS, copy=False).tobytes()
        parts = [
            _PROBABILITIES_TAG,
            _encode_varint(len(probabilities)),
            probabilities,
            self._encode_version(prediction),
        ]
        parts += _STALENESS_TAG, _DOUBLE.pack(prediction.staleness_s)

        for table, count in prediction.unknown_fids.items():
            prefix = self._entry_prefixes.get(table)
            if prefix is None:
                prefix = _encode_string_field(_TABLE_TAG, table) + _COUNT_TAG
                self._entry_prefixes[table] = prefix
            number = _encode_varint(count)
            parts += _UNKNOWN_FIDS_TAG, _encode_varint(len(prefix) + len(number)), prefix, number

        if request_id:
            parts.append(_encode_string_field(_REQUEST_ID_TAG, request_id))
        if prediction.loss != LOGISTIC.name or prediction.heads:
            parts.append(_encode_optional_fields(prediction))
        if prediction.slate is not None:
            parts += _encode_choices(prediction.slate)
        if prediction.deviations is not None:
            deviations = prediction.deviations.astype(_FLOATS, copy=False).tobytes()
            parts += _DEVIATIONS_TAG, _encode_varint(len(deviations)), deviations
        return b"".join(parts)

    def _encode_version(self, prediction: Prediction) -> bytes:
        """Serialize the version and the model's name. The name is cached too, because a writer serves one model."""
        version = prediction.version
        cached_version, encoded = self._cached_version
        if cached_version is not version:
            encoded = pb.PredictResponse(
                version=encode_version(version),
                newest_event_ts_us=version.newest_event_ts_us,
                model=prediction.model,
            ).SerializeToString()
            self._cached_version = version, encoded
        return encoded


def _encode_varint(number: int) -> bytes:
    if number < 0x80:
        return _ONE_BYTE[number]
    return _ONE_BYTE[number & 0x7F | 0x80] + _encode_varint(number >> 7)


def _encode_string_field(tag: bytes, text: str) -> bytes:
    encoded = text.encode()
    return tag + _encode_varint(len(encoded)) + encoded


def _encode_optional_fields(prediction: Prediction) -> bytes:
    """Serialize the optional fields of a PredictResponse, which only some models set."""
    rest = pb.PredictResponse(
        loss="" if prediction.loss == LOGISTIC.name else prediction.loss,
        heads=[
            pb.Head(name=name, scores=scores.tolist()) for name, scores in prediction.heads.items()
        ],
        values=None if prediction.values is None else prediction.values.tolist(),
    )
    return rest.SerializeToString()


def _encode_choices(slate: Slate) -> list[bytes]:
    rows = zip(
        slate.candidates.tolist(), slate.scores.tolist(), slate.propensities.tolist(), strict=True
    )
    parts: list[bytes] = []
    for candidate, score, propensity in rows:
        numbers = _CHOICE.pack(_SCORE_TAG, score, _PROPENSITY_TAG, propensity)
        choice = _CANDIDATE_TAG + _encode_varint(candidate) + numbers
        # A choice is shorter than 128 bytes, so its length is a varint of one byte.
        parts += _CHOICES_TAG, _ONE_BYTE[len(choice)], choice
    return parts


def _decode_slate(choices: Sequence[pb.Choice]) -> Slate | None:
    if not choices:
        return None
    choices = choices[:]  # each pass over a repeated field would create its messages again
    return Slate(
        candidates=np.array([choice.candidate for choice in choices], np.int64),
        scores=np.array([choice.score for choice in choices]),
        propensities=np.array([choice.propensity for choice in choices]),
        # A response does not include these two.
        greedy=np.empty(0, np.bool_),
        greedy_scores=np.empty(0),
    )


def decode_prediction(response: pb.PredictResponse) -> Prediction:
    """Convert a protobuf PredictResponse to a Prediction. The missing ShardVersion.sealed_us is set to 0."""
    count = len(response.probabilities)
    return Prediction(
        probabilities=np.fromiter(response.probabilities, dtype=np.float32, count=count),
        version=decode_version(response.version),
        staleness_s=response.staleness_s,
        unknown_fids=dict(response.unknown_fids),
        request_id=response.request_id,
        loss=response.loss or LOGISTIC.name,
        heads={
            head.name: np.fromiter(head.scores, dtype=np.float32, count=len(head.scores))
            for head in response.heads
        },
        model=response.model,
        slate=_decode_slate(response.choices),
        deviations=np.array(response.deviations[:], np.float32) if response.deviations else None,
        values=np.array(response.values[:], np.float32) if response.values else None,
    )


def encode_explanation(explained: ExplainedPrediction, request_id: str) -> pb.ExplainResponse:
    """Convert an explanation to an ExplainResponse."""
    return pb.ExplainResponse(
        probability=explained.probability,
        logit=explained.explanation.logit,
        baseline=explained.explanation.baseline,
        contributions=[
            pb.Contribution(
                feature=contribution.feature,
                alone=contribution.alone,
                together=contribution.together,
                unknown_fids=explained.unknown_fids.get(contribution.feature, 0),
            )
            for contribution in explained.explanation.contributions
        ],
        version=encode_version(explained.version),
        staleness_s=explained.staleness_s,
        newest_event_ts_us=explained.version.newest_event_ts_us,
        request_id=request_id,
    )


def decode_explanation(response: pb.ExplainResponse) -> ExplainedPrediction:
    """Convert an ExplainResponse to an ExplainedPrediction. ShardVersion.sealed_us is set to 0."""
    return ExplainedPrediction(
        probability=response.probability,
        explanation=Explanation(
            logit=response.logit,
            baseline=response.baseline,
            contributions=tuple(
                Contribution(contribution.feature, contribution.alone, contribution.together)
                for contribution in response.contributions
            ),
        ),
        version=decode_version(response.version),
        staleness_s=response.staleness_s,
        unknown_fids={
            contribution.feature: contribution.unknown_fids
            for contribution in response.contributions
        },
    )


def decode_version(message: pb.ModelVersion) -> ModelVersion:
    return ModelVersion(
        model=message.model,
        shards=tuple(
            ShardVersion(shard.shard, shard.generation, shard.epoch, shard.event_ts_us, sealed_us=0)
            for shard in message.shards
        ),
    )


def encode_version(version: ModelVersion) -> pb.ModelVersion:
    return pb.ModelVersion(
        model=version.model,
        shards=[
            pb.ShardVersion(
                shard=shard.shard,
                generation=shard.generation,
                epoch=shard.epoch,
                event_ts_us=shard.event_ts_us,
            )
            for shard in version.shards
        ],
    )
