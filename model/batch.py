"""What a model is given and what it returns: batches, lookups, inputs and gradients."""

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
    """The fids of one feature for every example of a batch.

    fids: uint64[m]. offsets: int64[size + 1], example i has fids[offsets[i]:offsets[i + 1]]; None:
    every example has exactly one fid (m == size), which is the common and fast case.
    """

    fids: U64
    offsets: I64 | None = None

    @staticmethod
    def empty(size: int) -> FidColumn:
        """Of so many examples, none of which has a fid."""
        return FidColumn(np.empty(0, np.uint64), np.zeros(size + 1, np.int64))

    def part(self, rows: slice) -> FidColumn:
        """Those of examples that follow one another: views."""
        if self.offsets is None:
            return FidColumn(self.fids[rows])
        offsets = self.offsets[rows.start : rows.stop + 1]
        return FidColumn(self.fids[offsets[0] : offsets[-1]], offsets - offsets[0])

    @property
    def lengths(self) -> I64:
        """How many fids each example has, int64[size]."""
        return np.ones(len(self.fids), np.int64) if self.offsets is None else np.diff(self.offsets)

    def take(self, rows: I64, most: int | None = None) -> FidColumn:
        """Those of some examples, int64[k], in the given order. most: of each the first, so many; None: all."""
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
        """The examples of several, one after another."""
        fids = np.concatenate([column.fids for column in columns])
        if all(column.offsets is None for column in columns):
            return FidColumn(fids)
        lengths = np.concatenate([column.lengths for column in columns])
        return FidColumn(fids, np.append(0, np.cumsum(lengths)))


class IdTexts(NamedTuple):
    """fids: uint64[n], unique. texts: object[n], the canonical text of each as UTF-8 bytes."""

    fids: U64
    texts: npt.NDArray[np.object_]

    def among(self, fids: U64) -> IdTexts:
        """Those of some fids, uint64[n]."""
        places = np.flatnonzero(np.isin(self.fids, fids))
        return IdTexts(self.fids[places], self.texts[places])


@dataclass(frozen=True, slots=True)
class Batch:
    """Examples in columns.

    columns: by feature name, in the order of the FeatureSpec. dense: float32[size, dense_width].
    event_ts_us: int64[size]. The other fields are empty when predicting. labels: float32[size], as the
    loss takes them (model.loss). spans: the parts of the stream that the batch covers, including rejected
    records. ingest_us: when the batch was read. names: the texts of ids whose names are kept; None: none are.
    weights: float32[size], how many examples each counts for; None: one. sampling: how its negatives were chosen
    from more; None: all are there. exact: complex128[size, k], the values of FeatureSpec.filtered_numbers, to be stored
    (model.features.exact_numbers); None: there are none. ranks: int64[size], of each example's partition (ps.event_order);
    None: all are 0.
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
        """How many examples of the stream each stands for, float32[size]; None: one."""
        if self.sampling is None or self.sampling.correction == "weight":
            return self.weights
        counts = self.sampling.counts(labels)
        return counts if self.weights is None else counts * self.weights

    def part(self, rows: slice, spans: Spans) -> Batch:
        """The batch of examples that follow one another, which cover these spans: views."""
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
    """The unique fids of one table in a batch, and the index of every occurrence among them.

    fids: uint64[u], unique. counts: uint32[u], occurrences in the batch. inverse: by feature name,
    int64[m] aligned with that feature's FidColumn.fids, values in [0, u). whole: those of all features, one after
    another, where they lie so.
    """

    fids: U64
    counts: U32
    inverse: Mapping[str, I64]
    whole: I64 | None = None

    def places(self, names: Sequence[str]) -> I64:
        """The inverse of some features, one after another; to be read only."""
        if self.whole is not None and [*names] == [*self.inverse]:
            return self.whole
        return np.concatenate([self.inverse[name] for name in names])


@dataclass(frozen=True, slots=True)
class Inputs:
    """The input of a forward pass: the batch, its lookups, and the parameters pulled for it.

    lookups and rows are by table; rows[t]: float32[u, width], aligned with lookups[t].fids. dense:
    variables by name.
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
