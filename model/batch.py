"""The data that models take and return: batches, lookups, inputs and gradients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U32, U64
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

    def part(self, rows: slice) -> FidColumn:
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

    @staticmethod
    def concatenated(columns: Sequence[FidColumn]) -> FidColumn:
        """Concatenate the examples of several columns."""
        fids = np.concatenate([column.fids for column in columns])
        if all(column.offsets is None for column in columns):
            return FidColumn(fids)
        lengths = np.concatenate([column.lengths for column in columns])
        return FidColumn(fids, np.append(0, np.cumsum(lengths)))


class IdTexts(NamedTuple):
    """Unique feature IDs (uint64[n]) and their original canonical strings (object[n] of UTF-8 bytes)."""

    fids: U64
    texts: npt.NDArray[np.object_]

    def among(self, fids: U64) -> IdTexts:
        """Return only the entries whose feature IDs are in `fids`."""
        places = np.flatnonzero(np.isin(self.fids, fids))
        return IdTexts(self.fids[places], self.texts[places])


@dataclass(frozen=True, slots=True)
class Batch:
    """A batch of examples, stored by column.

    columns: Feature IDs by feature name, in FeatureSpec order. dense: float32[size, dense_width].
    event_ts_us: int64[size]. The remaining fields are unset for inference.
    labels: float32[size], as the loss expects them (model.loss). ingest_us: When the batch was read.
    spans: The stream offsets that the batch covers, including rejected records.
    names: The original strings of the IDs whose names are kept. sampling: The negative sampling applied.
    weights: float32[size], 1 by default. ranks: int64[size], partition ranks (ps.event_order), 0 by default.
    exact: complex128[size, k], the FeatureSpec.filtered_numbers to store (model.features.exact_numbers).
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

    def example_counts(self, labels: F32) -> F32 | None:
        """Return how many stream examples each example represents (float32[size]), or None if all are 1."""
        if self.sampling is None or self.sampling.correction == "weight":
            return self.weights
        counts = self.sampling.counts(labels)
        return counts if self.weights is None else counts * self.weights

    def part(self, rows: slice, spans: Spans) -> Batch:
        """Return a view of a contiguous range of examples, which covers the given stream spans."""
        columns = {name: column.part(rows) for name, column in self.columns.items()}
        names = self.names
        if names is not None:
            names = names.among(np.concatenate([column.fids for column in columns.values()]))
        return Batch(
            rows.stop - rows.start,
            columns,
            self.dense[rows],
            self.event_ts_us[rows],
            None if self.labels is None else self.labels[rows],
            spans,
            self.ingest_us,
            names,
            None if self.weights is None else self.weights[rows],
            self.sampling,
            None if self.exact is None else self.exact[rows],
        )


@dataclass(frozen=True, slots=True)
class Lookup:
    """A batch's unique feature IDs for one table, and the index of each occurrence among them.

    fids: uint64[u]. counts: uint32[u], occurrences in the batch. inverse: By feature name, int64[m] indices
        into fids, aligned with the feature's FidColumn.fids. whole: All of `inverse` as one array, if
        contiguous.
    """

    fids: U64
    counts: U32
    inverse: Mapping[str, I64]
    whole: I64 | None = None

    def places(self, names: Sequence[str]) -> I64:
        """Return the concatenated inverse indices of the named features. Do not modify the result."""
        if self.whole is not None and [*names] == [*self.inverse]:
            return self.whole
        return np.concatenate([self.inverse[name] for name in names])


@dataclass(frozen=True, slots=True)
class Inputs:
    """The input of a forward pass: the batch, its lookups, and the parameters pulled for it.

    lookups and rows are keyed by table. rows[t] is float32[u, width], aligned with lookups[t].fids. dense
    holds the dense variables by name.
    """

    batch: Batch
    lookups: Mapping[str, Lookup]
    rows: Mapping[str, F32]
    dense: Mapping[str, F32]


@dataclass(frozen=True, slots=True)
class Gradients:
    """The result of a backward pass.

    rows[t]: float32[u, width], summed over the occurrences of each fid, aligned with Lookup.fids.
    dense[name]: in the variable's shape, the mean over the examples of the batch.
    """

    rows: Mapping[str, F32]
    dense: Mapping[str, F32]
