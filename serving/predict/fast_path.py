"""The fast path for requests, which computes feature IDs and dense inputs from raw bytes with kernels.

It handles most requests of most jobs. Anything unusual or invalid falls back to the general path
(serving.predict.query, model.features), which is the reference and reports errors. Both give the same
features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa
from google.protobuf.message import DecodeError

from trilith.base.jit.decorators import BRIEF
from trilith.base.rpc.undecodable import parse_message
from trilith.model.batch import Batch, FidColumn
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.numbers import NumericColumn
from trilith.model.columns.time_units import is_wrong_unit
from trilith.model.features import DenseFeature, FidFeature
from trilith.model.features.numeric import LARGEST_INPUT, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.fids import MISSING_IDENTITY, aliases, slot_prefix
from trilith.serving import predict_pb2 as pb
from trilith.serving.kernels import wire
from trilith.serving.kernels.ids import REJECTED, UNUSUAL, read_features
from trilith.serving.predict.cells import WireRequest
from trilith.serving.requests import packed_request

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.base.arrays import F32, F64, I64, U8, U64
    from trilith.model.features import FeatureLayout, FeatureSpec

_MISSING = np.uint64(MISSING_IDENTITY)


class RequestFeatures(NamedTuple):
    """The features of a request's n candidates.

    order: The numbers of the single-valued fields. The first `shared` are context, common to all candidates.
    fids: One uint64 ID per context field, then n per other field. numbers: Dense inputs, float32[n, width].
    """

    size: int
    order: I64
    shared: int
    fids: U64
    numbers: F32
    event_ts_us: int

    def to_batch(self, layout: FeatureLayout) -> Batch:
        """Expand the features to one example per candidate. Multi-valued fields are empty."""
        size = self.size
        shared = np.repeat(self.fids[: self.shared], size)
        rows = np.concatenate([shared, self.fids[self.shared :]]).reshape(-1, size)
        found = dict(zip(self.order.tolist(), rows, strict=True))
        columns = {
            field.name: FidColumn(found[at]) if at in found else FidColumn.empty(size)
            for at, field in enumerate(layout.fields)
        }
        return Batch(size, columns, self.numbers, np.full(size, self.event_ts_us, np.int64))

    def field_fids(self, number: int) -> U64:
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
        self._features = _FeatureExtractor(spec)
        self._max_candidates = max_candidates
        self._max_ids = max_ids
        self._fields = max(1, len(spec.layout.fields))
        names = [name.encode() for name in self._features.columns]
        self._names: U8 = np.frombuffer(b"".join(names) or b"\0", np.uint8).copy()
        self._starts = np.cumsum([0, *map(len, names)]).astype(np.int32)

    @staticmethod
    def can_read(spec: FeatureSpec) -> bool:
        """Return whether the fast path applies: no computed columns, and only stored lists and vectors."""
        several = {feature.name for feature in spec.input_features if feature.has_many}
        return (
            not spec.computed
            and spec.missing == USUAL_MISSING
            and not any(isinstance(f, Numeric) and f.date_format for f in spec.input_features)
            and all(
                feature.is_stateful and not feature.is_required and feature.name not in spec.held
                if feature.reads == "values"
                else several.isdisjoint(feature.member_names)
                for feature in spec.input_features
            )
        )

    def decode(self, body: bytes) -> WireRequest | pb.PredictRequest:
        """Parse a request on the fast path if possible, or else with protobuf. Raises protobuf's DecodeError."""
        return self._parse_body(body) or parse_message(pb.PredictRequest, body)

    def warm_up_requests(self) -> list[bytes]:
        """Return warm-up requests that together exercise every kernel of the fast path."""
        columns = self._features.scalar_columns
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

    def extract_features(self, request: WireRequest, event_ts_us: int) -> RequestFeatures | None:
        """Return the request's features at an event time, or None if it needs the general path."""
        if request.event_ts_us is not None and is_wrong_unit(request.event_ts_us):
            return None  # serving.predict.query reports it
        return self._features.extract(request, event_ts_us)

    def _parse_body(self, body: bytes) -> WireRequest | None:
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
        shared = read_features(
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
        explore = None
        if begin := found[wire.EXPLORE]:
            try:
                explore = pb.Explore.FromString(body[begin : found[wire.EXPLORE + 1]])
            except DecodeError:
                return None
        return WireRequest(
            body,
            size,
            body[found[wire.MODEL] : found[wire.MODEL + 1]].decode(),
            body[found[wire.REQUEST_ID] : found[wire.REQUEST_ID + 1]].decode(),
            found[wire.TIME] if found[wire.HAS_TIME] else None,
            found[wire.PLACES],
            found[wire.WILL_REPORT] != 0,
            found[wire.DRY_RUN] != 0,
            explore,
            self._features.columns,
            kinds,
            words,
            origins,
            order,
            shared,
            fids,
        )


class _Categoricals(NamedTuple):
    """The column index and ID prefix of each categorical feature, and the aliases of missing values."""

    columns: I64
    prefixes: U64
    aliases: U64


class _FeatureExtractor:
    """Extracts the model's features from a request that the fast path has parsed."""

    def __init__(self, spec: FeatureSpec) -> None:
        self.columns = spec.columns
        self._index_of = {name: at for at, name in enumerate(self.columns)}
        fields = {field.name: number for number, field in enumerate(spec.layout.fields)}
        varying = [
            feature
            for feature in spec.input_features
            if feature.reads != "values" and feature.name not in spec.held
        ]
        plain = [
            feature
            for feature in spec.fid_features
            if feature.reads == "id" and feature.name not in spec.held
        ]
        self.plain = _Categoricals(
            np.array(
                [self._index_of[column] for feature in plain for column in feature.columns],
                np.int64,
            ),
            np.array([slot_prefix(feature.name, feature.slot) for feature in plain], np.uint64),
            aliases(spec.missing),
        )
        self._field_indexes = np.array([fields[feature.name] for feature in plain], np.int64)
        names = {feature.name for feature in varying}
        self._others = [f for f in spec.in_dependency_order if f.reads != "id" and f.name in names]
        self._dense = [
            (spec.layout.dense_slices[feature.name].start, feature)
            for feature in varying
            if isinstance(feature, DenseFeature)
        ]
        # The inputs and columns of the numbers that reach the model unchanged, and the other numbers.
        raw = {
            at: self._index_of[feature.columns[0]]
            for at, feature in self._dense
            if _is_raw_number(feature)
        }
        self._raw = np.array([[*raw], [*raw.values()]], np.int64)
        self._transformed = [(at, feature) for at, feature in self._dense if at not in raw]
        # Lists and vectors are filled in from stored state, unless a request gives them.
        listed = {
            name
            for feature in spec.input_features
            if feature.reads == "values"
            for name in feature.columns
        }
        self._list_columns = [self._index_of[name] for name in listed]
        self.scalar_columns = [name for name in self.columns if name not in listed]
        self._constant_columns, self._unknown = _constant_inputs(spec, names)
        varying = [*self._others, *(feature for _, feature in self._dense)]
        read = dict.fromkeys(name for feature in varying for name in feature.columns)
        self._read_columns = [(name, self._index_of[name]) for name in read]
        self._fields = fields

    def extract(self, request: WireRequest, event_ts_us: int) -> RequestFeatures | None:
        size, shared = request.size, request.shared
        if shared == UNUSUAL or (self._list_columns and request.origins[self._list_columns].any()):
            return None
        numbers = np.empty((size, len(self._unknown)), np.float32)
        numbers[:] = self._unknown
        found = RequestFeatures(
            size,
            self._field_indexes[request.order],
            shared,
            request.fids[: shared + (len(self._field_indexes) - shared) * size],
            numbers,
            event_ts_us,
        )
        if not self._others and not self._dense and not self._constant_columns:
            return found
        return self._add_other_features(found, request, event_ts_us)

    def _copy_numeric_features(self, request: WireRequest, out: F32) -> bool:
        """Copy all untransformed numbers at once. Return False if one is missing, very large or no number."""
        inputs, columns = self._raw
        varies = request.origins[columns] == wire.CANDIDATES
        cells = columns * request.size + np.arange(request.size)[:, None] * varies
        values = _cells_to_numbers(request.kinds[cells], request.words[cells])
        if not np.abs(values).max() <= LARGEST_INPUT:
            return False
        out[:, inputs] = values
        return True

    def _add_other_features(
        self, found: RequestFeatures, request: WireRequest, event_ts_us: int
    ) -> RequestFeatures | None:
        """Add the numeric and derived features. Return None if the general parser must handle the request."""
        size = found.size
        # Columns in which the candidates differ.
        origins = request.origins.tolist()
        own = {name for name, at in self._read_columns if origins[at] == wire.CANDIDATES}
        once, per_candidate = (
            _CellRows(request, self._index_of, own, rows, event_ts_us) for rows in (1, size)
        )
        are_copied = self._raw.size and self._copy_numeric_features(request, found.numbers)
        for at, number in self._transformed if are_copied else self._dense:
            rows = once if own.isdisjoint(number.columns) else per_candidate
            found.numbers[:, at] = number.extract(rows)
        names = list(self._fields)
        firsts = found.fids[: found.shared, None]
        rest = found.fids[found.shared :].reshape(-1, size)
        done = {
            names[number]: FidColumn(fids)
            for number, fids in zip(found.order.tolist(), (*firsts, *rest), strict=True)
        }
        done |= self._constant_columns
        for feature in self._others:
            members = {name: done[name] for name in feature.member_names}
            is_shared = own.isdisjoint(feature.columns)
            if members and any(len(column.fids) > 1 for column in members.values()):
                is_shared = False
                members = {
                    name: _broadcast_column(column, size) for name, column in members.items()
                }
            done[feature.name] = feature.extract(once if is_shared else per_candidate, members)
        if once.is_odd or per_candidate.is_odd or once.rejections or per_candidate.rejections:
            return None
        # With a single candidate, every field counts as shared.
        ordered = sorted(done.items(), key=lambda entry: len(entry[1].fids) > 1)
        return RequestFeatures(
            size,
            np.array([self._fields[name] for name, _ in ordered], np.int64),
            sum(len(column.fids) == 1 for _, column in ordered),
            np.concatenate([column.fids for _, column in ordered]),
            found.numbers,
            event_ts_us,
        )


def _constant_inputs(
    spec: FeatureSpec, varying: Collection[str]
) -> tuple[dict[str, FidColumn], F32]:
    """Return the IDs and the dense inputs that are the same in all requests. Other inputs are NaN."""
    nothing = pa.RecordBatch.from_pydict({name: pa.nulls(1) for name in ("\0", *spec.columns)})
    ids, numbers = {}, np.full(spec.dense_width, np.nan, np.float32)
    for feature in (feature for feature in spec.input_features if feature.name not in varying):
        rows = spec.fixed_inference_rows.get(feature.name) or InputRows(
            nothing, np.zeros(1, np.int64)
        )
        if isinstance(feature, DenseFeature):
            numbers[spec.layout.dense_slices[feature.name]] = feature.extract(rows).reshape(-1)
        elif isinstance(feature, FidFeature) and not feature.has_many:
            ids[feature.name] = feature.extract(rows, {})
    return ids, numbers


def _is_raw_number(feature: DenseFeature) -> bool:
    if not isinstance(feature, Numeric):
        return False
    return (feature.transform, feature.mean, feature.scale) == ("none", None, None)


def _cells_to_numbers(kinds: U8, words: I64) -> F64:
    """Return the values of a request's cells, with NaN for those that hold no number."""
    integers = np.where(kinds == wire.INTEGER, words, np.nan)
    return np.where(kinds == wire.NUMBER, words.view(np.float64), integers)


def _broadcast_column(column: FidColumn, size: int) -> FidColumn:
    return column.repeat(size) if len(column.fids) == 1 else column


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

    def numeric_column(self, feature: str, name: str) -> NumericColumn:  # noqa: ARG002
        begin = self._places[name] * self._request.size
        # A shared value occupies a single cell.
        count = self.size if name in self._own else 1
        cells = slice(begin, begin + count)
        kinds, words = self._request.kinds[cells], self._request.words[cells]
        if (kinds == wire.TEXT).any():
            self.is_odd = True
        values = _cells_to_numbers(kinds, words)
        return NumericColumn(values if count == self.size else np.repeat(values, self.size))
