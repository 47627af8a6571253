"""Extract a model's features from the cells of a parsed request.

One kernel computes all IDs and lists, and another all numbers. Any other feature, or one with an unusual value,
runs its own code on its own columns, so that it does not slow down the rest.

A *cell* is one parsed value (predict.cells). Column c starts at cell firsts[c], which is 0 if the request omits the
column. It has a cell for each candidate if varies[c], and otherwise one cell that all candidates share.

Each feature is *constant* (requests give no value for it), *compiled* (a kernel computes it) or one of the *others*.
A compiled feature is *unusual* in a request if the kernel cannot read its value. A result of None sends the whole
request to the *general path* (predict.query), which also reports errors.

A *field* is an ID feature. Its IDs are stored as *entries*, each an ID or a list of IDs. The *shared* fields come
first, with one entry each. Every other field has an entry for each candidate: [user, item 0, item 1, brand 0, brand 1].
The *members* of a feature, such as a cross, are the features that it is computed from.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.model.batch import Batch, FidColumn
from trilith.model.columns.numbers import NumericColumn, missing_numbers, parse_numbers
from trilith.model.errors import ModelError
from trilith.model.features import FidFeature, MultiValued, Numeric
from trilith.model.features.candidates import FieldIds, has_one_example
from trilith.model.features.categorical import IdSequence
from trilith.model.features.rows import InputRows
from trilith.model.fids import aliases, missing_integer_identities, text_identities
from trilith.serving.kernels import wire
from trilith.serving.kernels.ids import TRANSFORMS, IdRule, cells_to_fids, cells_to_inputs

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features import DenseFeature, Feature, FeatureSpec
    from trilith.serving.predict.cells import WireRequest

# The kernel splits only strings, so its separators must not occur in an integer or a boolean, or open a list.
_SEPARATORS = frozenset(" \t\n\x01\x02\x03!#$%&*+,./:;<=>?@\\^_|~")
# A limit on the length of a list that no request can exceed.
_ANY_LENGTH = wire.LOW_HALF
_NO_OFFSETS = np.empty(0, np.int64)
_NO_WEIGHTS = np.empty(0, np.float32)


class RequestFeatures(NamedTuple):
    """The features of a request's n candidates. numbers: The dense inputs, float32[n, width]."""

    ids: FieldIds
    numbers: F32
    event_ts_us: int

    def to_batch(self) -> Batch:
        """Expand the features to one example per candidate."""
        size = self.ids.size
        columns = self.ids.columns(range(len(self.ids.order)), repeat=True)
        return Batch(size, columns, self.numbers, np.full(size, self.event_ts_us, np.int64))


def general_path_reasons(spec: FeatureSpec) -> dict[str, str]:
    """Return the features that slow down every Predict request, each with the reason."""
    computed = {column.name for column in spec.computed}
    reasons = {}
    for feature in spec.input_features:
        has_attention = isinstance(feature, FidFeature) and feature.pooling == "attention"
        if not computed.isdisjoint(feature.columns):
            reasons[feature.name] = "a computed column puts all features on the general path"
        elif feature.is_vector or has_attention:
            reasons[feature.name] = "vectors and attention repeat the context for each candidate"
        elif not _is_constant(spec, feature) and (reason := _reason_without_kernel(feature)):
            reasons[feature.name] = f"no kernel handles {reason}"
    return reasons


def _is_constant(spec: FeatureSpec, feature: Feature) -> bool:
    """Return whether requests give no value for a feature, because it is fixed or filled in later."""
    return feature.name in spec.held or (feature.reads == "values" and not feature.columns)


def _reason_without_kernel(feature: Feature) -> str | None:
    """Return the setting of a feature that no kernel handles, or None if a kernel computes the feature."""
    if isinstance(feature, IdSequence) and feature.leader:
        return "aligned_with"
    if type(feature) is MultiValued or type(feature) is IdSequence:
        if feature.weights == feature.column:
            return "weights in the column of the IDs"
        is_known = feature.separator is None or feature.separator in _SEPARATORS
        return None if is_known else f"the separator {feature.separator!r}"
    if type(feature) is Numeric:
        if feature.date_format:
            return "date_format"
        return "number_format" if feature.number_format else None
    return None if feature.reads == "id" else f"the kind {feature.kind}"


class _NumberRule(NamedTuple):
    """One row of the `rules` of cells_to_inputs(), which describes the fields."""

    column: int
    dense_input: int
    transform: int
    mean: float
    scale: float
    rejects_missing: bool
    is_scaling_learned: bool
    rounds_fractions: bool


class CellFeatures:
    """The thread-safe feature extractor for requests whose columns begin with those of a specification."""

    def __init__(self, spec: FeatureSpec, max_ids: int | None) -> None:
        self._layout = spec.layout
        self._missing = spec.missing
        self._max_ids = max_ids
        self._columns = {name: index for index, name in enumerate(spec.columns)}
        self._fields = {name: index for index, name in enumerate(spec.layout.field_names)}

        requested = [feature for feature in spec.input_features if not _is_constant(spec, feature)]
        compiled = {feature.name for feature in requested if not _reason_without_kernel(feature)}
        others = {feature.name for feature in requested} - compiled
        self._plan_ids(spec, compiled, others)
        self._plan_numbers(spec, compiled, others)
        self._extract_constants(spec)

    def _plan_ids(self, spec: FeatureSpec, compiled: set[str], others: set[str]) -> None:
        """Prepare the kernel's arguments for the `compiled` ID features. The `others` run their own code."""
        self._ids = [f for f in spec.fid_features if f.name in compiled]
        self._other_ids = [f for f in spec.in_dependency_order if f.name in others]
        # The kernel's fields that other features, such as crosses, are computed from.
        members = {name for feature in self._other_ids for name in feature.member_names}
        self._members = [self._fields[name] for name in members & compiled]
        self._has_lists = any(field.pooling for field in spec.layout.fields)
        self._has_weights = any(field.weighted for field in spec.layout.fields)
        # A byte of a request gives at most one ID to each list feature that reads its column.
        readers = Counter(feature.columns[0] for feature in self._ids if feature.has_many)
        self._ids_per_byte = max(readers.values(), default=0)

        # The kernel expects the identities of false, true and a missing value, followed by those of the integers
        # that count as missing.
        identities = text_identities(["false", "true", ""], spec.missing).view(np.uint64)
        rules = np.array([self._id_rule(feature) for feature in self._ids], np.int64)
        self._id_rules = (
            rules.reshape(-1, len(IdRule._fields)),
            np.append(identities, missing_integer_identities(spec.missing)),
            aliases(spec.missing),
        )

    def _plan_numbers(self, spec: FeatureSpec, compiled: set[str], others: set[str]) -> None:
        """Prepare the numeric features like _plan_ids()."""
        self._numbers = [f for f in spec.dense if isinstance(f, Numeric) and f.name in compiled]
        self._other_numbers = [f for f in spec.dense if f.name in others]
        self._number_rules = (
            np.array([*map(self._number_rule, self._numbers)], np.float64),
            np.array(missing_numbers(spec.missing), np.float64),
        )

    def _extract_constants(self, spec: FeatureSpec) -> None:
        """Compute the IDs that no request changes, and the dense inputs of missing values."""
        # The placeholder column gives the batch one row even if the features read no columns.
        nulls = pa.RecordBatch.from_pydict(dict.fromkeys(("\0", *spec.columns), pa.nulls(1)))
        empty = InputRows(nulls, np.zeros(1, np.int64))
        fixed = spec.fixed_inference_rows
        constant = [feature for feature in spec.fid_features if _is_constant(spec, feature)]
        self._constant_ids = {f.name: f.extract(fixed.get(f.name, empty), {}) for f in constant}
        # The number of IDs per candidate that these features count toward the limit. An empty list counts as one.
        self._constant_count = sum(max(len(ids.fids), 1) for ids in self._constant_ids.values())

        # The counted features come last, and stay NaN until an enricher fills them in.
        self._defaults = np.full((1, spec.dense_width), np.nan, np.float32)
        uncounted = len(spec.dense) - len(spec.counted_feature_names)
        for feature in spec.dense[:uncounted]:
            inputs = feature.extract(fixed.get(feature.name, empty))
            self._defaults[:, spec.layout.dense_slices[feature.name]] = inputs

    def _id_rule(self, feature: FidFeature) -> IdRule:
        """Return a feature's settings for the kernel. Only the lists of an attribute have a limited length."""
        rule = IdRule(self._columns[feature.columns[0]], self._fields[feature.name], feature.slot)
        if isinstance(feature, MultiValued):
            rule = rule._replace(
                separator=ord(feature.separator) if feature.separator else rule.separator,
                longest=feature.max_values if feature.attribute_of else _ANY_LENGTH,
                weights=self._columns[feature.weights] if feature.weights else rule.weights,
            )
        if isinstance(feature, IdSequence):
            rule = rule._replace(
                last=feature.last, oldest_first=feature.oldest_first, keeps_gaps=feature.keeps_gaps
            )
            if feature.padding is not None:
                [padding] = text_identities([str(feature.padding)], self._missing)
                rule = rule._replace(padding=padding)
        return rule

    def _number_rule(self, feature: Numeric) -> _NumberRule:
        return _NumberRule(
            column=self._columns[feature.column],
            dense_input=self._layout.dense_slices[feature.name].start,
            transform=TRANSFORMS.index(feature.transform),
            mean=feature.mean or 0.0,
            scale=feature.scale or 1.0,
            rejects_missing=feature.is_required and not feature.normalised,
            is_scaling_learned=feature.normalised,
            rounds_fractions=self._missing.rounds_fractions and not feature.mean,
        )

    def extract(self, request: WireRequest, event_ts_us: int) -> RequestFeatures | None:
        """Return a request's features, or None if it is invalid or has too many IDs."""
        size = request.size
        field_count = len(self._ids)
        body = request.data
        cells = request.kinds, request.words, request.firsts, request.varies
        # Each kernel writes here the indices of the features whose values it cannot read.
        unusual = np.empty(field_count + len(self._numbers), np.int64)

        order = np.empty(field_count, np.int64)
        offsets = np.zeros(field_count * size + 1, np.int64) if self._has_lists else _NO_OFFSETS
        fids = np.empty(field_count * size + self._ids_per_byte * len(body), np.uint64)
        weights = np.empty(len(fids), np.float32) if self._has_weights else _NO_WEIGHTS
        # The kernel fills the arrays above. `order` gets the field indices, with the shared fields first.
        shared_count, id_count, unusual_count = cells_to_fids(
            body, *cells, size, *self._id_rules, order, offsets, fids, weights, unusual
        )
        entry_count = shared_count + (field_count - shared_count) * size
        entries = FidColumn(
            fids[:id_count],
            offsets[: entry_count + 1] if self._has_lists else None,
            weights[:id_count] if self._has_weights else None,
        )
        ids = FieldIds(self._layout, size, order, int(shared_count), entries)
        unusual_ids = [self._ids[i] for i in unusual[:unusual_count]] if unusual_count else []

        numbers = self._defaults.repeat(size, axis=0)
        other_numbers = self._other_numbers
        if self._numbers:
            unusual_count = cells_to_inputs(*cells, *self._number_rules, numbers, unusual)
            if unusual_count:
                other_numbers = [
                    *other_numbers,
                    *(self._numbers[i] for i in unusual[:unusual_count]),
                ]

        features = RequestFeatures(ids, numbers, event_ts_us)
        if unusual_ids or other_numbers or self._other_ids or self._constant_ids:
            return self._complete(request, features, unusual_ids, other_numbers)
        # Without lists, the parser's limit on candidates also limits the IDs.
        if self._has_lists and self._spare_ids(ids) < 0:
            return None
        return features

    def _complete(
        self,
        request: WireRequest,
        features: RequestFeatures,
        unusual_ids: Sequence[FidFeature],
        other_numbers: Sequence[DenseFeature],
    ) -> RequestFeatures | None:
        """Add the features that the kernels did not compute. Return None if the request needs the general path."""
        ids, numbers, event_ts_us = features

        rows = _CellRows(request, self._columns, self._missing, event_ts_us)
        try:
            completed = self._add_other_ids(ids, unusual_ids, rows)
            for number in other_numbers:
                if number.is_vector and not request.firsts[self._columns[number.columns[0]]]:
                    continue  # the request omits this vector
                rows.resize_for(number)
                if self._max_ids is not None:
                    number.check_request(rows)
                inputs = number.extract(rows).reshape(rows.size, -1)
                numbers[:, self._layout.dense_slices[number.name]] = inputs
        except ModelError:
            return None  # the general path reports it

        if completed is None or rows.rejections:
            return None
        return RequestFeatures(completed, numbers, event_ts_us)

    def _spare_ids(self, ids: FieldIds) -> float:
        """Return how many more IDs the request may have. Shared IDs count once for each candidate."""
        offsets = ids.entries.offsets
        # The shared fields come first. Without lists, each has exactly one ID.
        shared_ids = ids.shared if offsets is None else offsets.item(ids.shared)
        repeats = shared_ids * (ids.size - 1)
        count = len(ids.entries.fids) + repeats + self._constant_count * ids.size
        return (self._max_ids or np.inf) - count

    def _add_other_ids(
        self, ids: FieldIds, unusual_ids: Sequence[FidFeature], rows: _CellRows
    ) -> FieldIds | None:
        """Add the constant, unusual and other ID features. Return None if there are too many IDs."""
        size = ids.size
        # `columns` collects the features to add. A member is looked up there first, because the kernel's result for an
        # unusual feature is invalid.
        columns = dict(self._constant_ids)
        compiled = ids.columns(self._members) if self._members else {}
        if unusual_ids:
            ids = ids.without([self._fields[feature.name] for feature in unusual_ids])

        spare = self._spare_ids(ids)
        for feature in (*unusual_ids, *self._other_ids):
            if spare < 0:  # before a cross repeats a long list
                return None
            # If the feature varies by candidate, its shared members are repeated to match.
            members = {name: columns.get(name) or compiled[name] for name in feature.member_names}
            shared = {name: column for name, column in members.items() if has_one_example(column)}
            rows.resize_for(feature, varies=len(shared) < len(members))
            if rows.size > 1:
                members |= {name: column.repeat(size) for name, column in shared.items()}
            column = columns[feature.name] = feature.extract(rows, members)
            # Shared IDs count once for each candidate, and a cross counts at least one ID for each.
            repeats = size // rows.size  # `size` for a shared feature, and otherwise 1
            spare -= max(len(column.fids) * repeats, size if members else 0)

        added = {self._fields[name]: column for name, column in columns.items()}
        return None if spare < 0 else ids.with_fields(added)


class _CellRows(InputRows):
    """A parsed request's values as input to a feature's own code. Call resize_for() before each feature.

    places: The index of each column of the request, by name.
    """

    def __init__(
        self, request: WireRequest, places: Mapping[str, int], missing: MissingStrings, time_us: int
    ) -> None:
        self.missing = missing
        self.rejections = {}
        self._request = request
        self._places = places
        self._times_us = np.full(request.size, time_us, np.int64)

    def resize_for(self, feature: Feature, *, varies: bool = False) -> None:
        """Present a row for each candidate if the feature differs between them, and otherwise a single row."""
        varies = varies or any(self._request.varies[self._places[name]] for name in feature.columns)
        self.size = self._request.size if varies else 1
        self.event_ts_us = self._times_us[: self.size]

    def isolated_view(self) -> InputRows:
        return self  # a rejection only sends the request to the general path

    def column(self, feature: str, name: str) -> Column:  # noqa: ARG002
        if self.size > 1 and not self._request.varies[self._places[name]]:
            raise ModelError("only the general path limits the size of a repeated list")
        return self._request.column(self._places[name], self.size)

    def numeric_column(self, feature: str, name: str) -> NumericColumn:
        request = self._request
        index = self._places[name]
        begin = request.firsts.item(index)
        count = self.size if request.varies[index] else 1
        kinds = request.kinds[begin : begin + count]
        words = request.words[begin : begin + count]
        if wire.TEXT in kinds.tobytes() or not self.missing.is_usual:
            return parse_numbers(self.column(feature, name), self.missing)

        # A cell's word is an integer, or the bits of a float64. A cell of kind 0 is missing.
        integers = np.where(kinds, words, np.nan)
        values = np.where(kinds == wire.NUMBER, words.view(np.float64), integers)
        return NumericColumn(values if count == self.size else values.repeat(self.size))
