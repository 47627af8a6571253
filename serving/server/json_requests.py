"""Convert JSON predict requests to protobuf messages, with packed columns where possible (docs/design/rpc.md#http)."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import msgspec

from trilith.base.rpc.http_calls import decode_json_body
from trilith.base.rpc.json_bodies import check_container_count
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError
from trilith.serving.predict.query import check_column_count, validate_candidate_count
from trilith.serving.requests import TRUSTED_TYPES, columnar_request, row_wise_request
from trilith.serving.server import json_messages as plain

if TYPE_CHECKING:
    # The name and value type of each of a candidate's features, sorted by name.
    _Layout = tuple[tuple[str, type], ...]

_PREDICT = msgspec.json.Decoder(plain.PredictRequest)
# Limits on the decoders that are kept.
_MOST_LAYOUTS = 16
_MOST_NAME_CHARACTERS = 1 << 16


class PredictDecoder:
    """A thread-safe converter from JSON bodies to PredictRequest messages.

    Clients mostly repeat the names and types of their candidates' features. After two such requests in a row,
    bodies are decoded into structs of that layout, which halves the time. The message is the same either way.
    """

    def __init__(self, max_candidates: int) -> None:
        self._max_candidates = max_candidates
        # Threads replace these without a lock. They only affect speed, because a body that does not match the expected
        # layout is decoded again in the general way.
        self._last_layout: _Layout = ()
        self._expected: tuple[_Layout, msgspec.json.Decoder[Any]] | None = None

    def __call__(self, body: bytes) -> pb.PredictRequest:
        """Convert a request body. Raises HttpError or BadRequestError."""
        requested, request = self._decode_known_layout(body) or self._decode_any_layout(body)
        request.places = requested.places
        copy_common_fields(request, requested)
        return request

    def _decode_known_layout(
        self, body: bytes
    ) -> tuple[plain.PredictRequest, pb.PredictRequest] | None:
        """Decode a body whose candidates have the expected layout, or return None."""
        if (expected := self._expected) is None:
            return None

        layout, decoder = expected
        try:
            check_container_count(body)
            requested = decoder.decode(body)
            context = as_mapping(requested.context)
            candidates = requested.candidates
            validate_candidate_count(len(candidates), self._max_candidates)
            check_column_count(len(context) + len(layout))
            # Transpose the candidates into a tuple of values for each feature, in the order of the layout.
            columns = zip(*map(msgspec.structs.astuple, candidates), strict=True)
            # The result is None if the values cannot be packed into columns.
            if request := columnar_request(context, zip(layout, columns, strict=True)):
                return requested, request
        except BadRequestError:
            raise  # it is also a ValueError
        except msgspec.DecodeError, ValueError, RecursionError:
            return None
        return None

    def _decode_any_layout(self, body: bytes) -> tuple[plain.PredictRequest, pb.PredictRequest]:
        requested = decode_json_body(_PREDICT, body)
        context = as_mapping(requested.context)
        candidates = requested.candidates
        # Check the size first, because building an oversized message could take seconds.
        validate_candidate_count(len(candidates), self._max_candidates)
        check_column_count(len(context) + max(map(len, candidates)))

        first: Any = candidates[0]
        # If all candidates have as many features as the first, and each of its names, they have the same features.
        if first and set(map(len, candidates)) == {len(first)}:
            with suppress(KeyError):  # the candidates have different features
                columns = {name: [*map(itemgetter(name), candidates)] for name in sorted(first)}
                layout = tuple((name, _common_type(values)) for name, values in columns.items())
                if request := columnar_request(context, zip(layout, columns.values(), strict=True)):
                    self._remember_layout(layout)
                    return requested, request

        self._expected = None  # further requests of this kind would be decoded twice
        return requested, row_wise_request(context, [*map(as_mapping, candidates)])

    def _remember_layout(self, layout: _Layout) -> None:
        if sum(len(name) for name, _ in layout) > _MOST_NAME_CHARACTERS:
            return
        if layout == self._last_layout:
            with suppress(ValueError):  # a name that needs escaping
                self._expected = layout, _layout_decoder(layout)
        self._last_layout = layout


def _common_type(values: list[Any]) -> type:
    """Return the type of all values if it is in TRUSTED_TYPES, or else `object`."""
    kind = type(values[0])
    return kind if kind in TRUSTED_TYPES and set(map(type, values)) == {kind} else object


@lru_cache(_MOST_LAYOUTS)
def _layout_decoder(layout: _Layout) -> msgspec.json.Decoder[Any]:
    """Return a decoder of the requests whose candidates all have exactly these features."""
    # A feature's name need not be an identifier, so the struct's fields are numbered, and renamed for JSON.
    fields: list[Any] = [
        (f"f{index}", kind if kind in TRUSTED_TYPES else Any, msgspec.field(name=name))
        for index, (name, kind) in enumerate(layout)
    ]
    candidate: Any = msgspec.defstruct("Candidate", fields, forbid_unknown_fields=True, gc=False)
    request = msgspec.defstruct(
        "Request", [("candidates", list[candidate])], bases=(plain.PredictRequest,), kw_only=True
    )
    return msgspec.json.Decoder(request)


def as_mapping(members: dict[str, Any] | list[None]) -> dict[str, Any]:
    """Return the features of a JSON object, which PHP writes as [] if it is empty."""
    return members if isinstance(members, dict) else {}


def copy_common_fields(
    request: pb.PredictRequest | pb.RecommendRequest,
    requested: plain.PredictRequest | plain.RecommendRequest | plain.SimilarRequest,
) -> None:
    """Copy the fields that several kinds of request have. Raises BadRequestError."""
    if not isinstance(requested, plain.SimilarRequest) and requested.explore is not None:
        members = msgspec.to_builtins(requested.explore)
        explore = {name: value for name, value in members.items() if value is not None}
        if len(explore) > 2:  # `places` and one policy
            raise BadRequestError("explore specifies several policies; send only one")
        request.explore.CopyFrom(pb.Explore(**explore))

    request.model = requested.model
    request.will_report = requested.will_report
    request.dry_run = requested.dry_run
    request.request_id = str(requested.request_id)
    request.ignore_unknown_features = requested.ignore_unknown_features
    if requested.event_ts_us:  # Go, Java and .NET write 0 for a number that is not set
        request.event_ts_us = requested.event_ts_us
