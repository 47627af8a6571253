"""The data that models take and return: batches, lookups, inputs and gradients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.products import FLOAT32, LayerProducts

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U32, U64, Bool
    from trilith.model.calibration import NegativeSampling
    from trilith.ps.stream import Spans


@dataclass(frozen=True, slots=True)
class FidColumn:
    """The feature IDs of one feature for every example of a batch.

    fids: uint64[m]. offsets: int64[size + 1]; example i has fids[offsets[i]:offsets[i + 1]]. If offsets is
        None, every example has exactly one fid, which is the common and fast case.
    """

    fids: U64
    offsets: I64 | None = None

    @staticmethod
    def empty(size: int) -> FidColumn:
        """Return a column of `size` examples that have no feature IDs."""
        return FidColumn(np.empty(0, np.uint64), np.zeros(size + 1, np.int64))

    def slice(self, rows: slice) -> FidColumn:
        """Return a view of a contiguous range of examples."""
        if self.offsets is None:
            return FidColumn(self.fids[rows])
        offsets = self.offsets[rows.start : rows.stop + 1]
        return FidColumn(self.fids[offsets[0] : offsets[-1]], offsets - offsets[0])

    @property
    def lengths(self) -> I64:
        """The number of feature IDs in each example, int64[size]."""
        return np.ones(len(self.fids), np.int64) if self.offsets is None else np.diff(self.offsets)

    def take(self, rows: I64, most: int | None = None) -> FidColumn:
        """Select examples (int64[k]) in the given order, keeping at most the first `most` IDs of each."""
        if self.offsets is None:
            return FidColumn(self.fids[rows])
        begins = self.offsets[rows]
        lengths = self.offsets[rows + 1] - begins
        lengths = lengths if most is None else np.minimum(lengths, most)
        offsets = np.zeros(len(rows) + 1, np.int64)
        np.cumsum(lengths, out=offsets[1:])
        within = np.arange(offsets[-1]) - np.repeat(offsets[:-1], lengths)
        return FidColumn(self.fids[np.repeat(begins, lengths) + within], offsets)

    def repeat(self, size: int) -> FidColumn:
        """Return `size` copies of the column's only example."""
        if self.offsets is None:
            return FidColumn(self.fids.repeat(size))
        return FidColumn(np.tile(self.fids, size), np.arange(size + 1) * len(self.fids))

    def filter_ids(self, kept: Bool) -> FidColumn:
        """Return a multi-valued column with only the IDs that the mask `kept` (bool[m]) selects."""
        if kept.all():
            return self
        before = np.zeros(len(kept) + 1, np.int64)
        np.cumsum(kept, out=before[1:])
        return FidColumn(self.fids[kept], before[self.offsets])

    def with_rows_replaced(self, rows: Bool, other: FidColumn) -> FidColumn:
        """Return the column with the IDs of `other` for the examples that the mask `rows` selects."""
        return FidColumn.concatenate([self, other]).take(np.arange(len(rows)) + rows * len(rows))

    @staticmethod
    def concatenate(columns: Sequence[FidColumn]) -> FidColumn:
        fids = np.concatenate([column.fids for column in columns])
        if all(column.offsets is None for column in columns):
            return FidColumn(fids)
        lengths = np.concatenate([column.lengths for column in columns])
        return FidColumn(fids, np.append(0, np.cumsum(lengths)))


class ColumnSlices(Mapping[str, FidColumn]):
    """Views of the same range of examples in each of a larger batch's columns, which are made on first use.

    Per-example training reads the columns of `whole` directly (model.features.flatten), and so makes no views.
    """

    __slots__ = ("_views", "rows", "whole", "whole_size")

    def __init__(self, whole: Mapping[str, FidColumn], whole_size: int, rows: slice) -> None:
        self.whole, self.whole_size, self.rows = whole, whole_size, rows
        self._views: dict[str, FidColumn] = {}

    def __getitem__(self, name: str) -> FidColumn:
        view = self._views.get(name)
        if view is None:
            view = self._views[name] = self.whole[name].slice(self.rows)
        return view

    def __iter__(self) -> Iterator[str]:
        return iter(self.whole)

    def __len__(self) -> int:
        return len(self.whole)


class IdTexts(NamedTuple):
    """Unique feature IDs (uint64[n]) and their original canonical strings (object[n] of UTF-8 bytes)."""

    fids: U64
    texts: npt.NDArray[np.object_]

    def subset(self, fids: U64) -> IdTexts:
        """Return only the entries whose feature IDs are in `fids`."""
        places = np.flatnonzero(np.isin(self.fids, fids))
        return IdTexts(self.fids[places], self.texts[places])


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch of examples, stored by column. The fields after event_ts_us are only set for training.

    columns: Feature IDs by feature name, in FeatureSpec order.
    dense: The numeric inputs, float32[size, dense_width].
    labels, weights: float32[size]. Weights default to 1.
    spans: The ranges of stream offsets that the batch covers, including rejected records.
    ingest_us: The time at which the batch was read.
    names: The original ID strings, for features that store them.
    exact: The unrounded values of FeatureSpec.filterable_numerics, complex128[size, k].
    ranks: The rank of each example's partition (ps.state.event_order), int64[size]. Defaults to 0.
    served: The predictions that were served before the labels arrived, shaped like `labels`; NaN if unknown.
    hashes: The hashes by which the metrics detect copies of a row (worker.metrics.repeats), uint64[size].
    repeats: A mask of the examples that were trained on before, if any. They update no output stage.
    impressions: With selection rules, what each record says about its impression (model.recommender.impressions).
    cleared: If catalog updates clear attributes, a structured array with a mask for each attribute's name.
    """

    size: int
    columns: Mapping[str, FidColumn]
    dense: F32
    event_ts_us: I64
    labels: F32 | None = None
    spans: Spans = ()
    ingest_us: int | None = None
    names: IdTexts | None = None
    weights: F32 | None = None
    sampling: NegativeSampling | None = None
    exact: npt.NDArray[np.complex128] | None = None
    ranks: I64 | None = None
    served: F32 | None = None
    hashes: U64 | None = None
    repeats: Bool | None = None
    impressions: F32 | None = None
    cleared: npt.NDArray[np.void] | None = None

    def cleared_mask(self, attribute: str) -> Bool:
        """Return a mask of the examples that clear an attribute's stored value."""
        if self.cleared is None:
            return np.zeros(self.size, np.bool_)
        return self.cleared[attribute].astype(np.bool_)

    def example_counts(self, labels: F32) -> F32 | None:
        """Return each example's weight, corrected for negative sampling, or None if all weights are 1."""
        weights = self.weights
        if weights is not None:  # keep them in the range of the metrics' fixed-point sums
            weights = np.clip(weights, 2.0**-16, 2.0**24) * (weights > 0)
        if self.sampling is None or self.sampling.correction == "weight":
            return weights
        counts = self.sampling.sampling_weights(labels)
        return counts if weights is None else counts * weights

    def slice(self, rows: slice, spans: Spans) -> Batch:
        """Return a view of a contiguous range of examples. `spans` are the stream offsets of that range."""
        columns = ColumnSlices(self.columns, self.size, rows)
        names = self.names
        if names is not None:
            names = names.subset(np.concatenate([column.fids for column in columns.values()]))
        return Batch(
            size=rows.stop - rows.start,
            columns=columns,
            dense=self.dense[rows],
            event_ts_us=self.event_ts_us[rows],
            labels=None if self.labels is None else self.labels[rows],
            spans=spans,
            ingest_us=self.ingest_us,
            names=names,
            weights=None if self.weights is None else self.weights[rows],
            sampling=self.sampling,
            exact=None if self.exact is None else self.exact[rows],
            served=None if self.served is None else self.served[rows],
            hashes=None if self.hashes is None else self.hashes[rows],
            repeats=None if self.repeats is None else self.repeats[rows],
            impressions=None if self.impressions is None else self.impressions[rows],
            cleared=None if self.cleared is None else self.cleared[rows],
        )


@dataclass(frozen=True, slots=True)
class Lookup:
    """A batch's unique feature IDs for one embedding table, with indices that map back to the batch.

    fids: The unique feature IDs, uint64[u].
    counts: How often each ID occurs in the batch, uint32[u].
    inverse: For each feature, the index into `fids` of each of its IDs, int64[m].
    whole: All arrays of `inverse` concatenated, or None.
    """

    fids: U64
    counts: U32
    inverse: Mapping[str, I64]
    whole: I64 | None = None

    def inverse_index(self, names: Sequence[str]) -> I64:
        """Return the concatenated inverse indices of the named features. Do not modify the result."""
        if self.whole is not None and [*names] == [*self.inverse]:
            return self.whole
        return np.concatenate([self.inverse[name] for name in names])


@dataclass(frozen=True, slots=True)
class Inputs:
    """The input of a forward pass: the batch, its lookups, and the parameters pulled for it.

    lookups and rows are keyed by table. rows[t] is float32[u, width], aligned with lookups[t].fids. dense
    holds the dense variables by name. The layers multiply with `products`, which only training replaces.
    """

    batch: Batch
    lookups: Mapping[str, Lookup]
    rows: Mapping[str, F32]
    dense: Mapping[str, F32]
    products: LayerProducts = FLOAT32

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
