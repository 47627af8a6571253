"""Approximate any model for retrieval: logit = bias(item) + user(context) . embedding(item) + a constant.

The bias is the item's contribution to the logit for an unknown user. The item embedding is the sum of the
embeddings of the item and its attributes. The user vector is the change that the context causes in the
logit's gradient with respect to that embedding. The approximation is exact for logistic regression and FMs
without context-item crosses or statistics, and is first-order for deep models. If the job sets a value, its
logarithm takes the place of the logit.

The gradient comes from *probes*: examples in which the item's embedding is a step along one axis. There are 4 * dim
probes. With dim = 2 and the axes x and y, they are:

```
probe       0   1   2   3   4   5   6   7
step        +x  +y  -x  -y  +x  +y  -x  -y
context     yes yes yes yes no  no  no  no
_baselines  0   0   0   0   4   4   4   4
```

So `_baselines == 0` selects the probes with the context, and `probe - _baselines` indexes `_steps`.

To *mask* a feature is to give it zero embeddings or neutral numbers. A model reads the embedding of an ID as
rows[place], where a Lookup's `inverse` or the `places` of Candidates gives the place. This module therefore masks or
replaces an embedding by appending a row and pointing the place at it.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.batch import Batch, FidColumn, Lookup
from trilith.model.features import Cross, FidFeature
from trilith.model.features.attributes import Attributes
from trilith.model.features.candidates import Candidates
from trilith.model.features.entries import fids_to_values
from trilith.model.features.lookup import LookupBuilder
from trilith.model.fids import MISSING_IDENTITY, missing_fid, slot_prefix
from trilith.model.models.derived import projection_variable_name
from trilith.model.pipeline import Pipeline
from trilith.model.stages.platt import SCALING
from trilith.recommend.model.retrieval_logs import SamplingShares

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.model.batch import Inputs
    from trilith.model.features import Feature, FeatureSpec, FidField
    from trilith.serving.predict.predictor import Predictor

# The finite-difference step for the user vector, about the magnitude of trained embeddings.
_STEP = np.float32(0.25)
# Pads the values of a multi-valued attribute. No ID is negative.
NO_VALUE = -1.0


class ItemFactors(NamedTuple):
    """The retrieval biases and embeddings (float32[n, 1 + dim]) of n items, and their filterable attributes."""

    factors: F32
    attributes: Mapping[str, F64]


def filterable_features(spec: FeatureSpec) -> dict[str, Feature]:
    """Return the features by which items can be filtered."""
    attributes = (feature for feature in spec.features if feature.attribute_of == spec.recommended)
    return {feature.name: feature for feature in attributes if not feature.is_vector}


def rounding_error_key(feature: str) -> str:
    """Return the attribute key that stores a numeric feature's rounding error, for exact integer filters."""
    return f"{feature}\0remainder"


def attribute_names(spec: FeatureSpec) -> list[str]:
    """Return the names of the attribute arrays that the item catalog stores for filtering."""
    return [
        *filterable_features(spec),
        *(rounding_error_key(feature.name) for feature in spec.filterable_numerics),
    ]


def extract_item_attributes(predictor: Predictor, batch: Batch) -> dict[str, F64]:
    """Return each item's filterable attributes as float64[n]: 48-bit IDs, or numbers (NaN if unknown).

    A multi-valued attribute is float64[n, any], padded with NO_VALUE. An empty list holds the missing ID.
    """
    spec = predictor.spec
    attributes = {
        name: _id_attribute_values(batch.columns[name])
        for name, feature in filterable_features(spec).items()
        if isinstance(feature, FidFeature)
    }
    for enricher in spec.enrichers:
        if isinstance(enricher, Attributes):
            for feature in enricher.filtered:
                # Each result is complex: the float64 value, with its rounding error as the imaginary part.
                numbers = enricher.stored_exact_values(feature, batch, predictor.pull)
                attributes |= {
                    feature.name: numbers.real,
                    rounding_error_key(feature.name): numbers.imag,
                }
    return attributes


def _id_attribute_values(column: FidColumn) -> F64:
    values = fids_to_values(column.fids).astype(np.float64)
    if column.offsets is None:
        return values
    lengths = column.lengths
    padded = np.full((len(lengths), lengths.max(initial=1)), NO_VALUE)
    # The values overwrite this, except in the rows of empty lists.
    padded[:, 0] = MISSING_IDENTITY
    is_in_list = np.arange(padded.shape[1]) < lengths[:, None]
    padded[is_in_list] = values
    return padded


def unknown_columns(spec: FeatureSpec, n: int) -> dict[str, FidColumn]:
    """Return the ID features of n examples without any values."""
    columns = {}
    for field in spec.layout.fields:
        if field.pooling:
            columns[field.name] = FidColumn.empty(n, weighted=field.weighted)
        else:
            missing = missing_fid(slot_prefix(field.name, field.slot))
            columns[field.name] = FidColumn(np.full(n, missing))
    return columns


def build_item_batch(predictor: Predictor, fids: U64, dense: F32) -> Batch:
    """Return one example per item, without context but with the item's attributes and statistics.

    dense: One example's numeric inputs, with NaN for the attributes.
    """
    n = len(fids)
    spec = predictor.spec
    columns = unknown_columns(spec, n) | {spec.recommended or "": FidColumn(fids)}
    return predictor.enrich_batch(Batch(n, columns, np.tile(dense, (n, 1)), np.zeros(n, np.int64)))


class DescribesItems(Protocol):
    """Computes the catalog's entries for items. `dim` is the size of their embeddings."""

    dim: int
    item: FidField

    def item_factors(self, fids: U64) -> ItemFactors: ...


def _item_feature_names(spec: FeatureSpec, item: str) -> set[str]:
    """Return the features that count toward an item's bias. All others belong to the context."""
    names = {item, *(f.name for f in spec.features if f.attribute_of == item)}
    names |= {f.name for f in spec.features if isinstance(f, Cross) and names.issuperset(f.of)}

    # Use an unknown user's pair statistics. The median would make a rare item look like a favorite.
    if spec.statistics is not None:
        names |= {feature.name for feature in spec.statistics.inputs if not feature.context}
    if spec.pair_counts:
        names.update(spec.pair_counts.names)
    return names


class _Probes(NamedTuple):
    """The fixed parts of the Candidates by which user_vector() probes a model.

    order: The field indices in their own order, because no field is shared.
    places: int64[fields * probes], the index into `rows` of each field's embedding in each probe.
    row_fields: The field of each row.
    rows: An embedding for each field, then zeros for each field, then the steps.
    has_context_number: bool[probes, dense_width], whether a numeric input is taken from the context.
    """

    order: I64
    places: I64
    row_fields: I64
    rows: F32
    has_context_number: Bool


class Factoriser:
    """Computes item and user vectors of size `dim` for retrieval. Not thread-safe."""

    def __init__(self, predictor: Predictor, model: Pipeline | None = None) -> None:
        model = model or Pipeline.from_model(predictor.make_model())
        spec = predictor.spec
        if spec.value is None:
            # Skip calibration and the floor: they keep the order, but would scale bias and user vector differently.
            model.outputs = [stage for stage in model.corrections if stage.name != SCALING]
        self._model = model
        self.loss = model.loss
        self._predictor = predictor
        self._layout = spec.layout
        self._lookups = LookupBuilder(spec.tables)

        # A row has this many linear weights before its embedding.
        self._lead = model.leading_zeros
        [self.item] = (field for field in spec.layout.fields if field.name == spec.recommended)
        self.dim = model.width_of(self.item.table) - self._lead
        self._item_features = _item_feature_names(spec, self.item.name)
        # For each dense input, whether it describes the item.
        self._is_item_input = np.array(
            [f.name in self._item_features for f in spec.dense for _ in f.input_names], np.bool_
        )
        self._unknown_inputs = spec.neutral_inputs
        # If the model trains on sampled negatives, this restores the popularity that the sampling removes.
        self.shares = SamplingShares.from_spec(spec)
        self._scores_candidates = predictor.order_fields(()) is not None

        # A user vector takes 4 * dim probes: a step up and down each axis, with the context and then without it.
        # Step i is a row that is zero except in column i of its embedding.
        steps = np.eye(self.dim, self._lead + self.dim, k=self._lead, dtype=np.float32) * _STEP
        self._steps = np.concatenate([steps, -steps])
        # For each probe, the index of the first probe of its half.
        self._baselines = np.repeat([0, 2 * self.dim], 2 * self.dim)

    def item_factors(self, fids: U64) -> ItemFactors:
        """Return the retrieval factors and attributes of the given items. Raises NotReadyError."""
        dense = np.where(self._is_item_input, np.float32(np.nan), self._unknown_inputs)
        batch = build_item_batch(self._predictor, fids, dense)
        factors = self._factors(batch)
        if self.shares is not None:
            factors[:, 0] += self.shares.logit_offsets(fids, self._predictor.pull)
        return ItemFactors(factors, extract_item_attributes(self._predictor, batch))

    def _factors(self, batch: Batch) -> F32:
        """Return the bias and embedding of each example's item, as float32[n, 1 + dim]."""
        # Add a no-item example as the baseline, because the shared part of the logit drifts between calls.
        is_item = np.arange(batch.size + 1) < batch.size
        # That last example is a copy of example 0 with the item masked. Its index, -1, is the baseline of all.
        extended = select_rows(batch, np.arange(len(is_item)) * is_item)  # rows 0, 1, ..., n - 1, 0
        inputs = self._masked_inputs(extended, item=is_item, context=np.zeros_like(is_item))
        logits = self._scores(self._model.forward(inputs), np.full(extended.size, -1))
        factors = np.zeros((len(is_item), 1 + self.dim), np.float32)
        factors[:, 0] = logits - logits[-1]

        # Sum the embeddings of the item and its attributes, with lists pooled as in the model. `owners` has the
        # example of each ID in a list.
        for field in self._layout.fields:
            # An attribute of another size is not in the item's vector space, so it counts only in the bias.
            has_item_size = inputs.rows[field.table].shape[1] == self._lead + self.dim
            if self.dim and has_item_size and field.name in self._item_features:
                places = inputs.lookups[field.table].inverse[field.name]
                rows = inputs.rows[field.table].take(places, axis=0)[:, self._lead :]
                if field.pooling is None:
                    factors[:, 1:] += rows
                    continue
                lengths = extended.columns[field.name].lengths
                owners = np.repeat(np.arange(extended.size), lengths)
                divisors = field.pooling_divisors(lengths)[owners, None]
                np.add.at(factors[:, 1:], owners, (rows / divisors).astype(np.float32))

        # Add the projections of its vector attributes.
        for name in self._item_features.intersection(self._layout.vectors):
            projection = inputs.dense.get(projection_variable_name(name))
            if projection is not None and projection.shape[1] == self.dim:
                factors[:, 1:] += (
                    inputs.batch.dense[:, self._layout.dense_slices[name]] @ projection
                )
        return factors[:-1]

    def query_and_baseline(self, context: Batch) -> tuple[F32, F32]:
        """Return the user vector of a context, and that of an unknown user."""
        return self.user_vector(context), np.zeros(self.dim, np.float32)

    def user_vectors(self, contexts: Batch) -> F32:
        """Return the user_vector() of each example."""
        rows = np.arange(contexts.size)[:, None]
        return np.stack([self.user_vector(select_rows(contexts, row)) for row in rows])

    def user_vector(self, context: Batch) -> F32:
        """Return the user vector for retrieval (float32[dim]), given one example with only context features."""
        if not self.dim:
            return np.empty(0, np.float32)
        # Take central differences along each axis, with and without the context.
        probe = self._probe_candidates if self._scores_candidates else self._probe_batch
        scores = self._scores(probe(context), self._baselines).reshape(4, self.dim)
        # The rows of `scores` are up and down with the context, and then up and down without it.
        with_context, without_context = scores[::2] - scores[1::2]
        return np.asarray((with_context - without_context) / (2 * _STEP), np.float32)

    def _probe_batch(self, context: Batch) -> F32:
        """Return the logits with each step as the item's embedding: first in the context, and then without it."""
        indexes = np.arange(4 * self.dim)
        table = self.item.table
        copies = select_rows(context, np.zeros_like(indexes))
        has_item = np.zeros(len(indexes), np.bool_)
        inputs = self._masked_inputs(copies, item=has_item, context=self._baselines == 0)

        # Append the steps to the table's rows, and point each probe's item to its step.
        rows = inputs.rows[table]
        lookup = inputs.lookups[table]
        step_places = len(rows) + indexes - self._baselines
        inverse = {**lookup.inverse, self.item.name: step_places}
        inputs = replace(
            inputs,
            lookups={**inputs.lookups, table: replace(lookup, inverse=inverse)},
            rows={**inputs.rows, table: np.concatenate([rows, self._steps])},
        )
        return self._model.forward(inputs)

    def _probe_candidates(self, context: Batch) -> F32:
        """Return the same as _probe_batch(), for a model that scores Candidates."""
        order, places, row_fields, rows, has_context_number = self._probes
        fids = np.concatenate([context.columns[name].fids for name in self._layout.field_names])
        weights = self._predictor.weights.read({self.item.table: fids})
        # Each field has one ID. Overwrite the cached rows of the last call with this context's embeddings.
        rows[: len(fids)] = weights.rows[self.item.table]

        numbers = np.where(has_context_number, context.dense, self._unknown_inputs)
        candidates = Candidates(
            self._layout,
            len(numbers),
            order,
            0,  # no field is shared
            places,
            fids[row_fields],
            rows,
            numbers,
            weights.dense,
        )
        return self._model.forward_candidates(candidates)

    @cached_property
    def _probes(self) -> _Probes:
        names = self._layout.field_names
        has_context = self._baselines == 0
        order = np.arange(len(names))
        item = names.index(self.item.name)

        # `rows` has three parts: the context's embeddings, a row of zeros for each field, and the steps.
        first_zeros = len(names)
        first_step = 2 * len(names)
        rows = np.pad(self._steps, ((first_step, 0), (0, 0)))
        row_fields = np.concatenate([order, order, np.full(len(self._steps), item)])

        # Both are [fields, probes]. A masked field reads its zeros, and the item reads the probe's step.
        is_item_field = np.array([name in self._item_features for name in names])
        is_masked = is_item_field[:, None] | ~has_context
        places = order[:, None] + first_zeros * is_masked
        places[item] = first_step + np.arange(len(has_context)) - self._baselines

        has_context_number = has_context[:, None] & ~self._is_item_input
        return _Probes(order, places.ravel(), row_fields, rows, has_context_number)

    def _masked_inputs(self, batch: Batch, *, item: Bool, context: Bool) -> Inputs:
        """Return model inputs with the item or context masked out where `item` or `context` is False."""
        present = np.where(self._is_item_input, item[:, None], context[:, None])
        batch = replace(batch, dense=np.where(present, batch.dense, self._unknown_inputs))
        inputs, _ = self._predictor.inputs(batch, self._lookups)

        # A masked ID points to a row of zeros, which is appended to its table.
        lookups = {}
        rows = {}
        for table, lookup in inputs.lookups.items():
            inverse: dict[str, I64] = {}
            for name, places in lookup.inverse.items():
                is_present = item if name in self._item_features else context
                column = batch.columns[name]
                is_present = (
                    is_present if column.offsets is None else np.repeat(is_present, column.lengths)
                )
                inverse[name] = np.where(is_present, places, len(lookup.fids))
            lookups[table] = Lookup(lookup.fids, lookup.counts, inverse)
            zeros = np.zeros((1, inputs.rows[table].shape[1]), np.float32)
            rows[table] = np.concatenate([inputs.rows[table], zeros])
        return replace(inputs, lookups=lookups, rows=rows)

    def _scores(self, logits: F32, baselines: I64) -> F32:
        """Return the first label's logits, or if the job sets a value, that value on a logarithmic scale.

        baselines: For each example, the index of the example that sets the unit of its scale. Only scores with the
            same baseline can be compared.
        """
        logits = logits.reshape(len(baselines), -1)
        if (value := self._predictor.spec.value) is None:
            return logits[:, 0]
        return value.on_log_scale(self.loss.predictions(logits), baselines)
