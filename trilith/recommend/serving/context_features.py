"""Compute the model inputs of a Recommend request from its context and the feature IDs of items.

As in Predict's fast path, FeatureSpec.extract() reads unusual values and reports invalid ones.

The context is extracted once as a single example, and then repeated for each item. Usual values are read directly
from Python objects. The *general path* builds Arrow columns and calls the predictor, which also enforces the limit on
IDs. A feature ID is the feature's slot in the high bits, and the value's *identity* in the low bits.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.batch import Batch, FidColumn
from trilith.model.columns.canonical import as_string
from trilith.model.columns.numbers import NumericColumn
from trilith.model.features import Cross, FidFeature, MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.fids import IDENTITY_BITS, MISSING_IDENTITY, text_identities, value_identity
from trilith.ps.state.names import decode_names
from trilith.recommend.serving.keeper import read_rows
from trilith.serving.errors import FeatureValueError
from trilith.serving.predict.given_histories import add_query_histories

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.model.features import FeatureSpec
    from trilith.model.features.spec import Extracted
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor

# Matches the strings that a multi-valued feature may parse as a list, or strip.
_NEEDS_PARSING = re.compile(r"[\[{(]|^\s|\s$")
# Matches the plain decimal numbers, which NumPy can parse.
_DECIMAL = re.compile(r"-?[0-9]{1,15}(\.[0-9]{1,15})?")


class ContextReader:
    """The thread-safe feature extractor for one model's Recommend requests."""

    def __init__(self, predictor: Predictor) -> None:
        self._predictor = predictor
        self._spec = spec = predictor.spec
        [item] = (feature for feature in spec.fid_features if feature.name == spec.recommended)
        self._item = item.name
        self._column = item.columns[0]

        # The item feature and its attributes.
        of_item = [f for f in spec.features if item.name in (f.name, f.attribute_of)]
        self._item_columns = [column for feature in of_item for column in feature.columns]
        self._crosses = [f for f in spec.features if isinstance(f, Cross) and item.name in f.of]
        # Whether an enricher fills in any other feature, such as a user's history.
        self._has_stored_context = any(
            feature not in of_item for enricher in spec.enrichers for feature in enricher.features
        )

        # If so, item_batch() must look up the items' original strings, and take the general path.
        self._needs_names = _needs_original_id(spec, item)
        # The ID features that are the same for all items of a request.
        self.shared_features = (
            frozenset[str]() if self._needs_names else _shared_features(spec, item)
        )

        # Held features have a fixed value in every request, so their defaults already apply.
        varying = {feature.name for feature in spec.input_features} - spec.held.keys()
        self._features = [f for f in (*spec.in_dependency_order, *spec.dense) if f.name in varying]
        # A context that brings its own value for one of these statistics takes the general path.
        self._counted = frozenset(spec.counted_feature_names)
        self._defaults = _extract_empty_context(spec)

    def check(self, context: Context) -> None:
        """Raise FeatureValueError if the context describes an item. Its impressions would store that as a fact."""
        for column in self._item_columns:
            if column in context.values:
                raise FeatureValueError(
                    column,
                    "this feature describes the item to recommend; remove it from the request's context",
                )

    def extract(self, context: Context) -> Batch:
        """Return a context as one example, without stored state. Do not modify it. Raises BadRequestError."""
        batch = self._extract_usual_values(context)
        if batch is None or _exceeds_id_limit(context, batch, 1):
            batch = self._predictor.extract_batch(context.to_query())
        deleted = self._predictor.deleted
        return deleted.replace_in_batch(batch, self._spec) if deleted else batch

    def enrich(self, context: Context, extracted: Batch) -> Batch:
        """Add the stored features to the result of extract(). Those of the item are unspecified."""
        return (
            self._add_stored_features(context, extracted) if self._has_stored_context else extracted
        )

    def item_batch(self, context: Context, extracted: Batch, fids: U64) -> Batch:
        """Return an example for each item, or for the context alone if `fids` is empty. Raises BadRequestError.

        extracted: The result of extract() for the context.
        """
        size = len(fids)
        predictor = self._predictor
        if not size:
            return self._add_stored_features(context, extracted)
        if self._needs_names or _exceeds_id_limit(context, extracted, size):
            names, _ = decode_names(fids, partial(read_rows, predictor.weights))
            return predictor.build_batch(context.with_items(self._column, names).to_query())

        columns = {name: column.repeat(size) for name, column in extracted.columns.items()}
        columns[self._item] = FidColumn(fids)
        for cross in self._crosses:
            columns[cross.name] = cross.cross_fids(columns)
        batch = Batch(
            size, columns, extracted.dense.repeat(size, 0), extracted.event_ts_us.repeat(size)
        )
        return self._add_stored_features(context, batch)

    def _add_stored_features(self, context: Context, batch: Batch) -> Batch:
        batch = self._predictor.enrich_batch(batch)
        return add_query_histories(self._spec, batch, context, self._predictor.pull)

    def _extract_usual_values(self, context: Context) -> Batch | None:
        """Extract a context without building Arrow columns, or return None if it needs the general path."""
        defaults = self._defaults
        values = context.values
        if defaults is None or not self._counted.isdisjoint(values):
            return None

        rows = _ContextRows(context)
        columns = dict(defaults.columns)
        dense = defaults.dense.copy()
        rows.missing = self._spec.missing
        for feature in self._features:
            value = values.get(feature.columns[0]) if feature.columns else None
            if value is None and feature.columns and not feature.is_required:
                continue  # the default applies

            if isinstance(feature, FidFeature):
                column = _extract_ids(feature, value, rows, columns)
                if column is None:
                    return None
                columns[feature.name] = column
            elif isinstance(feature, Numeric) and _is_plain_number(value):
                if feature.has_many or feature.date_format or feature.number_format:
                    return None
                dense[:, self._spec.layout.dense_slices[feature.name]] = feature.extract(rows)
            else:
                return None
        return None if rows.rejections else Batch(1, columns, dense, rows.event_ts_us)


def _needs_original_id(spec: FeatureSpec, item: FidFeature) -> bool:
    """Return whether more than the item's feature ID is computed from its original ID."""
    column = item.columns[0]
    has_other_reader = any(
        column in feature.columns for feature in spec.features if feature is not item
    )
    is_in_computation = any(column in (computed.name, *computed.of) for computed in spec.computed)
    return item.name in spec.held or has_other_reader or is_in_computation


def _shared_features(spec: FeatureSpec, item: FidFeature) -> frozenset[str]:
    """Return the ID features that do not depend on the item, directly or through other features."""
    shared = {feature.name for feature in spec.fid_features} - {item.name}
    for feature in spec.in_dependency_order:
        # A feature stays shared only if its owner, for an attribute, and all that it is computed from are shared.
        sources = (feature.attribute_of or feature.name, *feature.member_names)
        if not shared.issuperset(sources):
            shared.discard(feature.name)
    return frozenset(shared)


def _extract_empty_context(spec: FeatureSpec) -> Extracted | None:
    """Return the features of an empty context, or None if all contexts take the general path."""
    has_special_lists = any(field.is_sequence or field.weighted for field in spec.layout.fields)
    if has_special_lists or spec.computed or not spec.missing.is_usual:
        return None
    nulls = pa.RecordBatch.from_pydict(dict.fromkeys(spec.columns, pa.nulls(1)))
    return spec.extract(nulls, np.zeros(1, np.int64), requested=True)


def _extract_ids(
    feature: FidFeature, value: object, rows: InputRows, columns: dict[str, FidColumn]
) -> FidColumn | None:
    """Return one feature's IDs for a context's value, or None if the value needs the general path."""
    if feature.reads == "id":
        identity = value_identity(value, rows.missing)
        if identity is None:
            return None
        return FidColumn(np.array([feature.slot << IDENTITY_BITS | identity], np.uint64))
    if isinstance(feature, MultiValued):
        return _read_list(feature, value, rows)

    # A feature without columns is derived from other features or from the time.
    reads_one_number = feature.reads == "number" and not feature.has_many
    if not feature.columns or (reads_one_number and _is_plain_number(value)):
        return feature.extract(rows, columns)
    return None


def _exceeds_id_limit(context: Context, extracted: Batch, size: int) -> bool:
    """Return whether `size` copies of the extracted context have more IDs than a request may have."""
    limit = context.rules.max_ids
    return limit is not None and size * sum(len(c.fids) for c in extracted.columns.values()) > limit


def _is_plain_number(value: object) -> bool:
    """Return whether a value is absent, or NumPy converts it to the same number as parse_numbers()."""
    if isinstance(value, str):
        return _DECIMAL.fullmatch(value) is not None
    return not isinstance(value, list)


def _read_list(feature: MultiValued, value: object, rows: InputRows) -> FidColumn | None:
    """Return the feature IDs of one example's values, or None if they must be split or limited first."""
    members = value if isinstance(value, list) else [value]
    texts = [as_string(member) or "" for member in members]
    has_separator = feature.separator and feature.separator in "".join(texts)
    is_too_long = feature.attribute_of and len(texts) > feature.max_values
    if has_separator or is_too_long or any(map(_NEEDS_PARSING.search, texts)):
        return None
    identities = text_identities(texts, rows.missing).view(np.uint64)
    fids = identities[identities != MISSING_IDENTITY] | np.uint64(feature.slot << IDENTITY_BITS)
    return FidColumn(fids, np.array([0, len(fids)]))


class _ContextRows(InputRows):
    """A context's numbers and time, as input to feature extraction."""

    def __init__(self, context: Context) -> None:
        self.size = 1
        self.event_ts_us = np.array([context.event_ts_us])
        self.rejections = {}
        self._values = context.values

    def numeric_column(self, feature: str, name: str) -> NumericColumn:  # noqa: ARG002
        return NumericColumn(np.array([self._values.get(name, np.nan)], np.float64))
