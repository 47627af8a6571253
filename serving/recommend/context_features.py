"""Compute the model inputs of a Recommend request from its context and the feature IDs of items.

As in Predict's fast path, FeatureSpec.extract() reads unusual values and reports invalid ones.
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
from trilith.serving.errors import FeatureValueError
from trilith.serving.predict.given_histories import add_query_histories
from trilith.serving.recommend.keeper import read_rows

if TYPE_CHECKING:
    from trilith.base.arrays import U64
    from trilith.serving.predict.context import Context
    from trilith.serving.predict.predictor import Predictor

# Matches the strings that a multi-valued feature may parse as a list, or strip.
_NEEDS_PARSING = re.compile(r"[\[{(]|^\s|\s$")
_DECIMAL = re.compile(r"-?[0-9]{1,15}(\.[0-9]{1,15})?")


class ContextReader:
    """The thread-safe feature extractor for one model's Recommend requests."""

    def __init__(self, predictor: Predictor) -> None:
        self._predictor = predictor
        self._spec = spec = predictor.spec
        [item] = (feature for feature in spec.fid_features if feature.name == spec.recommended)
        self._item = item.name
        self._column = item.columns[0]
        of_item = [f for f in spec.features if item.name in (f.name, f.attribute_of)]
        self._item_columns = [column for feature in of_item for column in feature.columns]
        self._crosses = [f for f in spec.features if isinstance(f, Cross) and item.name in f.of]
        self._has_stored_context = any(
            feature not in of_item for enricher in spec.enrichers for feature in enricher.features
        )
        # Whether more than the item's feature ID is computed from its original ID.
        self._needs_names = (
            item.name in spec.held
            or any(self._column in f.columns for f in spec.features if f is not item)
            or any(self._column in (column.name, *column.of) for column in spec.computed)
        )
        shared = set() if self._needs_names else {f.name for f in spec.fid_features} - {item.name}
        for feature in spec.in_dependency_order:
            if not shared.issuperset((feature.attribute_of or feature.name, *feature.member_names)):
                shared.discard(feature.name)
        # The ID features that are the same for all items of a request.
        self.shared_features = frozenset(shared)
        varying = {feature.name for feature in spec.input_features} - spec.held.keys()
        self._features = [f for f in (*spec.in_dependency_order, *spec.dense) if f.name in varying]
        self._counted = frozenset(spec.counted_feature_names)
        has_plain_lists = not any(f.is_sequence or f.weighted for f in spec.layout.fields)
        # The features of an empty context, or None if all contexts take the general path.
        self._defaults = None
        if has_plain_lists and not spec.computed and spec.missing.is_usual:
            nothing = pa.RecordBatch.from_pydict(dict.fromkeys(spec.columns, pa.nulls(1)))
            self._defaults = spec.extract(nothing, np.zeros(1, np.int64), requested=True)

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

    def enrich(self, context: Context, given: Batch) -> Batch:
        """Add the stored features to the result of extract(). Those of the item are unspecified."""
        return self._add_stored_features(context, given) if self._has_stored_context else given

    def item_batch(self, context: Context, given: Batch, fids: U64) -> Batch:
        """Return an example for each item, or else for the context. `given` is from extract(). Raises like it."""
        size = len(fids)
        predictor = self._predictor
        if not size:
            return self._add_stored_features(context, given)
        if self._needs_names or _exceeds_id_limit(context, given, size):
            names, _ = decode_names(fids, partial(read_rows, predictor.weights))
            return predictor.build_batch(context.with_items(self._column, names).to_query())
        columns = {name: column.repeat(size) for name, column in given.columns.items()}
        columns[self._item] = FidColumn(fids)
        for cross in self._crosses:
            columns[cross.name] = cross.cross_fids(columns)
        batch = Batch(size, columns, given.dense.repeat(size, 0), given.event_ts_us.repeat(size))
        return self._add_stored_features(context, batch)

    def _add_stored_features(self, context: Context, batch: Batch) -> Batch:
        batch = self._predictor.enrich_batch(batch)
        return add_query_histories(self._spec, batch, context, self._predictor.pull)

    def _extract_usual_values(self, context: Context) -> Batch | None:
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
                continue
            if isinstance(feature, FidFeature) and feature.reads == "id":
                if (identity := value_identity(value, rows.missing)) is None:
                    return None
                fid = feature.slot << IDENTITY_BITS | identity
                columns[feature.name] = FidColumn(np.array([fid], np.uint64))
            elif isinstance(feature, MultiValued) and (listed := _read_list(feature, value, rows)):
                columns[feature.name] = listed
            elif not _is_plain_number(value) or (feature.has_many and feature.columns):
                return None
            elif isinstance(feature, FidFeature) and (
                feature.reads == "number" or not feature.columns
            ):
                columns[feature.name] = feature.extract(rows, columns)
            elif isinstance(feature, Numeric) and not (
                feature.date_format or feature.number_format
            ):
                dense[:, self._spec.layout.dense_slices[feature.name]] = feature.extract(rows)
            else:
                return None
        return None if rows.rejections else Batch(1, columns, dense, rows.event_ts_us)


def _exceeds_id_limit(context: Context, given: Batch, size: int) -> bool:
    limit = context.rules.max_ids
    return limit is not None and size * sum(len(c.fids) for c in given.columns.values()) > limit


def _is_plain_number(value: object) -> bool:
    """Return whether a value is absent, or NumPy converts it to the same number as parse_numbers()."""
    if isinstance(value, str):
        return _DECIMAL.fullmatch(value) is not None
    return not isinstance(value, list)


def _read_list(feature: MultiValued, value: object, rows: InputRows) -> FidColumn | None:
    """Return the feature IDs of one example's values, or None if they must be split or limited first."""
    texts = [as_string(member) or "" for member in (value if isinstance(value, list) else [value])]
    if (
        any(map(_NEEDS_PARSING.search, texts))
        or (feature.separator and feature.separator in "".join(texts))
        or (feature.attribute_of and len(texts) > feature.max_values)
    ):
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
