"""The fast path for requests, which computes feature IDs and dense inputs from raw bytes with kernels.

It handles most requests of most jobs. Anything unusual or invalid falls back to the general path
(serving.predict.query, model.features), which is the reference and reports errors. Both give the same
features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.jit.decorators import BRIEF
from trilith.base.rpc.undecodable import decoded
from trilith.model.batch import FidColumn
from trilith.model.features import DenseFeature
from trilith.model.features.rows import InputRows
from trilith.model.fids import MISSING_IDENTITY, aliases, slot_prefix
from trilith.model.missing import USUAL_MISSING
from trilith.model.numbers import Numbers
from trilith.model.time_units import is_wrong_unit
from trilith.serving import predict_pb2 as pb
from trilith.serving.kernels import wire
from trilith.serving.kernels.ids import REJECTED, UNUSUAL, read_features, read_few_features
from trilith.serving.requests import packed_request

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, F64, I64, U8, U64
    from trilith.model.features import FeatureSpec

_MISSING = np.uint64(MISSING_IDENTITY)


class WireRequest(NamedTuple):
    """A valid PredictRequest parsed into arrays. read_features() describes `order`, `shared` and `fids`."""

    body: bytes
    size: int
    model: str
    request_id: str
    event_ts_us: int | None
    kinds: U8
    words: I64
    origins: U8
    order: I64
    shared: int
    fids: U64

    def message(self) -> pb.PredictRequest:
        """Decode the request into a regular protobuf message."""
        return pb.PredictRequest.FromString(self.body)


class RequestFeatures(NamedTuple):
    """The features of a request's n candidates, with one feature ID per field.

    order: The field numbers. The first `shared` fields are context, common to all candidates.
    fids: One uint64 ID per context field, then n per other field. numbers: Dense inputs, float32[n, width].
    """

    size: int
    order: I64
    shared: int
    fids: U64
    numbers: F32

    def ids(self, number: int) -> U64:
        """Return the feature IDs of field `number`: one ID for a context field, or else one per candidate."""
        at = self.order.tolist().index(number)
        if at < self.shared:
            return self.fids[at : at + 1]
        begin = self.shared + (at - self.shared) * self.size
        return self.fids[begin : begin + self.size]


class FastPathReader:
    """The thread-safe fast-path request parser for one feature specification."""

    def __init__(self, spec: FeatureSpec, max_candidates: int, max_ids: int | None) -> None:
        """Create a parser. Requests above max_candidates or max_ids are left to the general path."""
        self._features = _Features(spec)
        self._max_candidates = max_candidates
        self._max_ids = max_ids
        self._fields = max(1, len(spec.layout.fields))
        names = [name.encode() for name in self._features.columns]
        self._names: U8 = np.frombuffer(b"".join(names) or b"\0", np.uint8).copy()
        self._starts = np.cumsum([0, *map(len, names)]).astype(np.int32)

    @staticmethod
    def can_read(spec: FeatureSpec) -> bool:
        """Return whether the fast path applies: single-valued, plain features in a single table."""
        return (
            not spec.computed
            and not spec.held
            and spec.missing == USUAL_MISSING
            and len(spec.tables) == 1
            and not any(one.reads == "values" or one.is_remembered for one in spec.given)
        )

    def decode(self, body: bytes) -> WireRequest | pb.PredictRequest:
        """Parse a request on the fast path if possible, or else with protobuf. Raises protobuf's DecodeError."""
        return self._read(body) or decoded(pb.PredictRequest, body)

    def rehearsals(self) -> list[bytes]:
        """Return warm-up requests that together exercise every kernel of the fast path."""
        columns = self._features.columns
        many = min(BRIEF + 1, self._max_candidates)
        if self._max_ids is not None:
            many = max(1, min(many, self._max_ids // self._fields))
        return [
            packed_request(
                dict.fromkeys(columns[own:], 0),
                {name: list(range(size)) for name in columns[:own]},
            ).SerializeToString()
            for own, size in ((len(columns), 2), (1, 2), (1, many))
        ]

    def features(self, request: WireRequest, event_ts_us: int) -> RequestFeatures | None:
        """Return the request's features at an event time, or None if it needs the general path."""
        if request.event_ts_us is not None and is_wrong_unit(request.event_ts_us):
            return None  # serving.predict.query reports it
        return self._features.extract(request, event_ts_us)

    def _read(self, body: bytes) -> WireRequest | None:
        data = np.frombuffer(body, np.uint8)
        outline = np.empty(wire.OUTLINE, np.int64)
        if not wire.read_outline(data, outline):
            return None
        found: list[int] = outline.tolist()
        size = found[wire.SIZE]
        if size > self._max_candidates or found[wire.TIME] < 0:
            return None
        if self._max_ids is not None and size * self._fields > self._max_ids:
            return None
        columns, plain = len(self._starts) - 1, self._features.plain
        features = len(plain.columns)
        kinds, origins = np.zeros(columns * size, np.uint8), np.zeros(columns, np.uint8)
        words = np.empty(columns * size, np.int64)
        order, fids = np.empty(features, np.int64), np.empty(features * size, np.uint64)
        read = read_few_features if len(words) <= BRIEF else read_features
        shared = read(
            data,
            outline,
            self._names,
            self._starts,
            kinds,
            words,
            origins,
            plain.columns,
            plain.prefixes,
            _MISSING,
            plain.aliases,
            order,
            fids,
        )
        if shared == REJECTED:
            return None
        return WireRequest(
            body,
            size,
            body[found[wire.MODEL] : found[wire.MODEL + 1]].decode(),
            body[found[wire.REQUEST_ID] : found[wire.REQUEST_ID + 1]].decode(),
            found[wire.TIME] if found[wire.HAS_TIME] else None,
            kinds,
            words,
            origins,
            order,
            shared,
            fids,
        )


class _Plain(NamedTuple):
    """The column index and ID prefix of each categorical feature, and the aliases of missing values."""

    columns: I64
    prefixes: U64
    aliases: U64


class _Features:
    """Extracts the model's features from a request that the fast path has parsed."""

    def __init__(self, spec: FeatureSpec) -> None:
        self.columns = spec.columns
        self._at = {name: at for at, name in enumerate(self.columns)}
        fields = {field.name: number for number, field in enumerate(spec.layout.fields)}
        plain = [one for one in spec.with_fids if one.reads == "id"]
        self.plain = _Plain(
            np.array([self._at[column] for one in plain for column in one.columns], np.int64),
            np.array([slot_prefix(one.name, one.slot) for one in plain], np.uint64),
            aliases(spec.missing),
        )
        self._numbers = np.array([fields[one.name] for one in plain], np.int64)
        self._others = [one for one in spec.in_dependency_order if one.reads != "id"]
        self._dense = [one for one in spec.given if isinstance(one, DenseFeature)]
        self._width = spec.dense_width
        read = dict.fromkeys(name for one in (*self._others, *self._dense) for name in one.columns)
        self._read = [(name, self._at[name]) for name in read]
        self._fields = fields

    def extract(self, request: WireRequest, event_ts_us: int) -> RequestFeatures | None:
        size, shared = request.size, request.shared
        if shared == UNUSUAL:
            return None
        found = RequestFeatures(
            size,
            self._numbers[request.order],
            shared,
            request.fids[: shared + (len(self._numbers) - shared) * size],
            # The trailing statistics are filled in later.
            np.full((size, self._width), np.nan, np.float32),
        )
        if not self._others and not self._dense:
            return found
        return self._with_others(found, request, event_ts_us)

    def _with_others(
        self, found: RequestFeatures, request: WireRequest, event_ts_us: int
    ) -> RequestFeatures | None:
        """Add the numeric and derived features. Return None if the general parser must handle the request."""
        size = found.size
        # Columns in which the candidates differ.
        origins = request.origins.tolist()
        own = {name for name, at in self._read if origins[at] == wire.CANDIDATES}
        once, each = (_CellRows(request, self._at, own, rows, event_ts_us) for rows in (1, size))
        for at, number in enumerate(self._dense):
            rows = once if own.isdisjoint(number.columns) else each
            found.numbers[:, at] = number.extract(rows)
        names = list(self._fields)
        firsts = found.fids[: found.shared, None]
        rest = found.fids[found.shared :].reshape(-1, size)
        done = {
            names[number]: FidColumn(fids)
            for number, fids in zip(found.order.tolist(), (*firsts, *rest), strict=True)
        }
        for feature in self._others:
            members = {name: done[name] for name in feature.members}
            is_shared = own.isdisjoint(feature.columns)
            if members and any(len(column.fids) > 1 for column in members.values()):
                is_shared = False
                members = {name: _repeated(column, size) for name, column in members.items()}
            done[feature.name] = feature.extract(once if is_shared else each, members)
        if once.is_odd or each.is_odd or once.rejections or each.rejections:
            return None
        # With a single candidate, every field counts as shared.
        ordered = sorted(done.items(), key=lambda one: len(one[1].fids) > 1)
        return RequestFeatures(
            size,
            np.array([self._fields[name] for name, _ in ordered], np.int64),
            sum(len(column.fids) == 1 for _, column in ordered),
            np.concatenate([column.fids for _, column in ordered]),
            found.numbers,
        )


def _repeated(column: FidColumn, size: int) -> FidColumn:
    return FidColumn(np.repeat(column.fids, size)) if len(column.fids) == 1 else column


class _CellRows(InputRows):
    """A parsed request's values as input to feature extraction: either all candidates or the shared context.

    is_odd: Set if a numeric feature received a string, which the fast path cannot parse.
    """

    def __init__(
        self,
        request: WireRequest,
        places: Mapping[str, int],
        own: Collection[str],
        rows: int,
        event_ts_us: int,
    ) -> None:
        """Wrap a request. `own` lists the columns whose values differ between candidates."""
        self.size = rows
        self.event_ts_us = np.full(rows, event_ts_us, np.int64)
        self.missing = USUAL_MISSING
        self.rejections = {}
        self.is_odd = False
        self._request = request
        self._places = places
        self._own = own

    def numbers(self, feature: str, name: str) -> Numbers:  # noqa: ARG002
        begin = self._places[name] * self._request.size
        # A shared value occupies a single cell.
        count = self.size if name in self._own else 1
        cells = slice(begin, begin + count)
        kinds, words = self._request.kinds[cells], self._request.words[cells]
        if (kinds == wire.TEXT).any():
            self.is_odd = True
        values: F64 = np.where(kinds == wire.INTEGER, words, np.nan)
        values = np.where(kinds == wire.NUMBER, words.view(np.float64), values)
        return Numbers(values if count == self.size else np.repeat(values, self.size))
