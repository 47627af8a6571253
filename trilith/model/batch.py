"""The data that models take and return: batches, lookups, inputs and gradients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.fid_columns import FidColumn as FidColumn  # noqa: PLC0414
from trilith.model.fid_columns import PackedColumns
from trilith.model.products import FLOAT32, LayerProducts
from trilith.model.record_kinds import Effect, Kind, has_effect, is_kind

if TYPE_CHECKING:
    import builtins
    from collections.abc import Iterator, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U8, U32, U64, Bool
    from trilith.model.calibration import NegativeSampling
    from trilith.ps.stream import Spans

# From this many ID columns on, columns_with() packs them into one array. With fewer, separate views are cheaper.
_MANY_COLUMNS = 16


class IdTexts(NamedTuple):
    """Unique feature IDs (uint64[n]) and their original canonical strings (object[n] of UTF-8 bytes)."""

    fids: U64
    texts: npt.NDArray[np.object_]

    def subset(self, fids: U64) -> IdTexts:
        """Return only the entries whose feature IDs are in `fids`."""
        places = np.flatnonzero(np.isin(self.fids, fids))
        return IdTexts(self.fids[places], self.texts[places])


@dataclass(frozen=True, slots=True)
class Impressions:
    """The impression data of each record. The properties are writable views, with NaN for unknown values.

    values: One row per record: the position in the slate, the click, the click model's inputs, and `label_count`
        further labels. The properties below describe each part.
    """

    values: F32
    label_count: int = 0

    @property
    def positions(self) -> F32:
        return self.values[:, 0]

    @property
    def clicks(self) -> F32:
        """A feed's click labels. They are stored here because a feed uses Batch.labels for the weights of its events."""
        return self.values[:, 1]

    @property
    def inputs(self) -> F32:
        """The inputs that a feed's click model had when it served the impression."""
        return self.values[:, 2 : self.values.shape[1] - self.label_count]

    @property
    def labels(self) -> F32:
        """A feed's further labels, such as a purchase."""
        return self.values[:, self.values.shape[1] - self.label_count :]

    def __getitem__(self, rows: I64 | slice) -> Impressions:
        return Impressions(self.values[rows], self.label_count)


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch of examples, stored by column. The fields after event_ts_us are only set for training.

    columns: Feature IDs by feature name, in FeatureSpec order.
    dense: The numeric inputs, float32[size, dense_width].
    labels, weights: float32[size]. Weights default to 1.
    spans: The ranges of stream offsets that the batch covers, including rejected records.
    sampling: The downsampling of negatives that the examples have passed, if any.
    names: The original ID strings, for features that store them.
    exact: The k numeric item attributes that requests can filter by, [size, k], in the lossless encoding of
        model.features.exact_numbers.
    ranks: The number of each example's partition, int64[size], which orders events with equal times
        (ps.state.event_order). Defaults to 0.
    served: The predictions that were served before the labels arrived, shaped like `labels`; NaN if unknown.
    hashes: The hashes by which the metrics detect copies of a row (worker.metrics.repeats), uint64[size].
    repeats: A mask of the examples that were trained on before, if any. They do not update the stages that adjust
        the model's output, such as calibration.
    impressions: Each record's position and click, if the job has rules for selecting the items of a slate.
    cleared: If catalog updates clear attributes, a structured array with a mask for each attribute's name.
    kinds: Each record's kind (model.record_kinds), or None if all are plain examples.
    """

    size: int
    columns: Mapping[str, FidColumn]
    dense: F32
    event_ts_us: I64
    labels: F32 | None = None
    spans: Spans = ()
    names: IdTexts | None = None
    weights: F32 | None = None
    sampling: NegativeSampling | None = None
    exact: npt.NDArray[np.complex128] | None = None
    ranks: I64 | None = None
    served: F32 | None = None
    hashes: U64 | None = None
    repeats: Bool | None = None
    impressions: Impressions | None = None
    cleared: npt.NDArray[np.void] | None = None
    kinds: U8 | None = None

    @property
    def record_kinds(self) -> U8:
        return np.zeros(self.size, np.uint8) if self.kinds is None else self.kinds

    def is_kind(self, kind: Kind) -> Bool:
        """Return a mask of the records of one kind."""
        return is_kind(self.record_kinds, kind)

    def has_effect(self, effect: Effect) -> Bool:
        """Return a mask of the records whose kind has `effect`, such as counting a view."""
        return has_effect(self.record_kinds, effect)

    def packed_columns(self, names: tuple[str, ...] | None = None) -> PackedColumns:
        """Return the named columns, by default all, in the form that kernels take."""
        return PackedColumns.pack(self.columns, self.size, names)

    def columns_with(self, changed: Mapping[str, FidColumn]) -> Mapping[str, FidColumn]:
        """Return the batch's columns, some of which are replaced by those in `changed`."""
        columns = self.columns
        if not changed:
            return columns
        if not isinstance(columns, PackedColumns) or len(columns) < _MANY_COLUMNS:
            return {**columns, **changed}
        parts = [columns.compact(), PackedColumns.pack(changed, self.size)]
        return PackedColumns.merge(parts, columns.names)

    def cleared_mask(self, attribute: str) -> Bool:
        """Return a mask of the examples that clear an attribute's stored value."""
        if self.cleared is None:
            return np.zeros(self.size, np.bool_)
        return self.cleared[attribute].astype(np.bool_)

    def example_counts(self, labels: F32) -> F32 | None:
        """Return each example's weight, corrected for negative sampling, or None if all weights are 1.

        `weights` must already include the sampling weights.
        """
        weights = self.weights
        if weights is not None:
            # The metrics' fixed-point sums need weights in this range. A weight of 0 stays 0.
            weights = np.clip(weights, 2.0**-16, 2.0**24) * (weights > 0)
        if self.sampling is None or self.sampling.assumed_rate == 1:
            return weights
        counts = self.sampling.stream_counts(labels)
        return counts if weights is None else counts * weights

    def slice(self, rows: slice, spans: Spans) -> Batch:
        """Return a view of a contiguous range of examples. `spans` are the stream offsets of that range."""
        columns: Mapping[str, FidColumn]
        if isinstance(self.columns, PackedColumns):
            columns = self.columns.slice(rows)
        else:
            columns = {name: column.slice(rows) for name, column in self.columns.items()}
        names = self.names
        if names is not None:
            sliced_fids = PackedColumns.pack(columns, rows.stop - rows.start).compact().fids
            names = names.subset(sliced_fids)
        return self.with_rows(rows, columns, spans, names)

    def with_rows(
        self,
        rows: I64 | builtins.slice,
        columns: Mapping[str, FidColumn],
        spans: Spans,
        names: IdTexts | None = None,
    ) -> Batch:
        """Return a batch of some rows, given the feature IDs `columns` of those rows."""
        event_ts_us = self.event_ts_us[rows]
        return Batch(
            size=len(event_ts_us),
            columns=columns,
            dense=self.dense[rows],
            event_ts_us=event_ts_us,
            labels=None if self.labels is None else self.labels[rows],
            spans=spans,
            names=names,
            weights=None if self.weights is None else self.weights[rows],
            sampling=self.sampling,
            ranks=None if self.ranks is None else self.ranks[rows],
            exact=None if self.exact is None else self.exact[rows],
            served=None if self.served is None else self.served[rows],
            hashes=None if self.hashes is None else self.hashes[rows],
            repeats=None if self.repeats is None else self.repeats[rows],
            impressions=None if self.impressions is None else self.impressions[rows],
            cleared=None if self.cleared is None else self.cleared[rows],
            kinds=None if self.kinds is None else self.kinds[rows],
        )


@dataclass(frozen=True, slots=True, eq=False)
class PackedIndices(Mapping[str, "I64"]):
    """A packed form of Lookup.inverse.

    columns: The batch's layout, with an index into Lookup.fids in place of each ID. The indices are stored as uint64.
    """

    columns: PackedColumns

    def __getitem__(self, name: str) -> I64:
        return self.columns[name].fids.view(np.int64)

    def __iter__(self) -> Iterator[str]:
        return iter(self.columns)

    def __len__(self) -> int:
        return len(self.columns)


@dataclass(frozen=True, slots=True)
class Lookup:
    """A batch's unique feature IDs for one embedding table, with indices that map back to the batch.

    fids: The unique feature IDs, uint64[u].
    counts: How often each ID occurs in the batch, uint32[u].
    inverse: For each feature, the index into `fids` of each of its IDs, int64[m].
    whole: All arrays of `inverse` concatenated, if that is already available. It saves inverse_index() a copy.
    occurrences: The part of `counts` that admission and expiry count, or None if they count all of it.
    """

    fids: U64
    counts: U32
    inverse: Mapping[str, I64]
    whole: I64 | None = None
    occurrences: U32 | None = None

    def inverse_index(self, names: Sequence[str]) -> I64:
        """Return the concatenated inverse indices of the named features. Do not modify the result."""
        if isinstance(self.inverse, PackedIndices):
            return self.inverse.columns.select(tuple(names)).compact().fids.view(np.int64)
        if self.whole is not None and [*names] == [*self.inverse]:
            return self.whole
        return np.concatenate([self.inverse[name] for name in names])

    def packed_inverse(self, batch: Batch, names: tuple[str, ...]) -> PackedColumns:
        """Return the named columns of the lookup's batch, with each ID replaced by its index into `fids`."""
        if isinstance(self.inverse, PackedIndices):
            return self.inverse.columns.select(names)
        indices = np.array(self.inverse_index(names), np.uint64)
        return batch.packed_columns(names).compact().with_fids(indices)

    def take(self, batch: Batch, rows: I64) -> Lookup:
        """Return a lookup with the same `fids` for some rows of its batch."""
        indices = self.packed_inverse(batch, tuple(self.inverse)).take(rows)
        return Lookup(self.fids, self.counts, PackedIndices(indices))


class SampledItems(NamedTuple):
    """The items against which a retrieval loss ranks the items of a training batch.

    feature: The name of the item feature.
    batch, lookups: One example for each sampled item. The lookups have the same `fids` as the training batch's.
    log_q: The logarithm of each item's sampling probability, aligned with the `fids` of the item's table.
    """

    feature: str
    batch: Batch
    lookups: Mapping[str, Lookup]
    log_q: F32

    def inputs(self, training: Inputs) -> Inputs:
        """Return the inputs of the sampled items, with the weights that the training batch has pulled."""
        return Inputs(self.batch, self.lookups, training.rows, training.dense)


@dataclass(frozen=True, slots=True)
class Inputs:
    """The input of a forward pass: the batch, its lookups, and the parameters pulled for it.

    lookups, rows: Both are keyed by table. rows[t] is float32[u, width], aligned with lookups[t].fids.
    dense: The dense variables, by name.
    products: The layers' implementation of matrix multiplication. Only training may use one that is not float32.
    slates: In training, each example's slate number, or None if each example is its own slate.
    items: In training, the sampled items of a retrieval loss.
    row_kinds: In training, whether each of `rows` is stored or a stand-in (ps.kernels.pull), by table.
    """

    batch: Batch
    lookups: Mapping[str, Lookup]
    rows: Mapping[str, F32]
    dense: Mapping[str, F32]
    products: LayerProducts = FLOAT32
    slates: I64 | None = None
    items: SampledItems | None = None
    row_kinds: Mapping[str, U8] | None = None

    @property
    def numbers(self) -> F32:
        return self.batch.dense

    @property
    def has_labels(self) -> bool:
        return self.batch.labels is not None

    def fids_of(self, feature: str) -> U64:
        return self.batch.columns[feature].fids


@dataclass(frozen=True, slots=True)
class Gradients:
    """The gradients that a backward pass computes.

    rows: Embedding gradients by table, float32[u, width], summed per feature ID in Lookup.fids order.
    dense: The gradient of each dense variable, averaged over the batch.
    """

    rows: Mapping[str, F32]
    dense: Mapping[str, F32]
