"""The feature layout: the categorical fields and dense inputs that a model is built for."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.fids import IDENTITY_BITS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.batch import FidColumn
    from trilith.model.features.feature import AnyPooling, Feature
    from trilith.model.selection import SelectionRules
    from trilith.ps.dense.spec import Parts

# Pooling divides a list's sum by its length to this power.
_LENGTH_POWERS: dict[str | None, float] = {"mean": 1.0, "sqrtn": 0.5}
# The length that is assumed for a list other than a sequence, to size batches.
_USUAL_LIST_LENGTH = 6
# Pooling divides by at least this sum, so that a list whose weights are all 0 gives zeros.
LEAST_WEIGHT_SUM = 1e-30


@dataclass(frozen=True, slots=True)
class FidField:
    """A categorical model input. `pooling` says how several IDs are combined, and is None for a single ID.

    target: For a history or sequence, the item feature whose IDs it holds.
    longest: The maximum number of IDs in a list, or None if there is no limit.
    """

    name: str
    slot: int
    table: str
    pooling: AnyPooling | None = None
    target: str | None = None
    longest: int | None = None
    weighted: bool = False
    is_sequence: bool = False

    @property
    def uses_attention(self) -> bool:
        return self.pooling == "attention"

    def pooling_divisors(self, lengths: I64) -> F64:
        """Return the numbers by which pooling divides the sums of lists with these lengths."""
        divisors: F64 = np.maximum(lengths, 1.0) ** _LENGTH_POWERS.get(self.pooling, 0.0)
        return divisors

    def id_factors(self, column: FidColumn) -> F32:
        """Return a factor for each ID's embedding, with which unweighted pooling gives the weighted result.

        For a list of n weights w, this is w * n / sum(|w|) for `mean`, and w * sqrt(n / sum(w^2)) for `sqrtn`.
        """
        weights = np.asarray(column.weights, np.float64)
        lengths = column.lengths
        if power := _LENGTH_POWERS.get(self.pooling):
            owners = np.arange(len(lengths)).repeat(lengths)
            sums = np.bincount(owners, np.abs(weights) ** (1 / power), len(lengths))
            weights *= ((lengths / np.maximum(sums, LEAST_WEIGHT_SUM)) ** power)[owners]
        return weights.astype(np.float32)


@dataclass(frozen=True)
class FeatureLayout:
    """A model's categorical fields and the names of its dense inputs, in specification order.

    normalised: The dense inputs that have a learned scaling. standardised: Those for which it is linear.
    counted: The number of statistics, which come last among the dense inputs.
    paired: The number of inputs from pair counts, which precede the statistics.
    vectors: The names of the vector features, which span several dense inputs.
    attributes: The features that are stored for each recommended item. selection: Its selection rules, if any.
    contexts: The features by which a feed counts clicks. rates_vectors, compresses_numbers, keeps_habits,
        replaces_zeros: See ModelRecipe.
    table_dims: The name and embedding size of each table that does not use the model's size.
    """

    fields: tuple[FidField, ...] = field(hash=False)  # too slow to hash for each request
    numbers: tuple[str, ...] = ()
    normalised: tuple[str, ...] = ()
    counted: int = 0
    vectors: tuple[str, ...] = ()
    attributes: tuple[Feature, ...] = field(default=(), compare=False, repr=False)
    standardised: tuple[str, ...] = ()
    paired: int = 0
    selection: SelectionRules | None = field(default=None, compare=False, repr=False)
    contexts: tuple[Feature, ...] = field(default=(), compare=False, repr=False)
    rates_vectors: bool = field(default=False, compare=False, repr=False)
    table_dims: tuple[tuple[str, int], ...] = field(default=(), repr=False)
    compresses_numbers: bool = field(default=False, compare=False, repr=False)
    keeps_habits: bool = field(default=False, compare=False, repr=False)
    replaces_zeros: bool = field(default=True, compare=False, repr=False)

    def dim_of(self, table: str, model_dim: int) -> int:
        """Return the size of a table's embeddings."""
        return dict(self.table_dims).get(table, model_dim)

    @cached_property
    def field_names(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.fields)

    @cached_property
    def dense_slices(self) -> Mapping[str, slice]:
        """The slice of the dense input vector that each numeric feature occupies, by feature name."""
        # A vector's first input has the feature's name. The names of the others end with a tab and that name.
        begins = []
        for index, name in enumerate(self.numbers):
            continues_vector = name.partition("\t")[2] in self.vectors
            if not continues_vector:
                begins.append(index)
        spans = pairwise([*begins, self.dense_width])
        return {self.numbers[begin]: slice(begin, end) for begin, end in spans}

    @property
    def has_derived_fields(self) -> bool:
        """Whether the model computes per-example embeddings from vectors or attention (model.models.derived)."""
        return bool(self.vectors) or any(member.uses_attention for member in self.fields)

    @property
    def feature_count(self) -> int:
        """The number of features per example, where all statistics together count as one, and pair counts as none."""
        return (
            len(self.fields)
            + len(self.dense_slices)
            - self.paired
            - self.counted
            + bool(self.counted)
        )

    @cached_property
    def ids_per_example(self) -> int:
        """A rough estimate of the number of IDs in an example, which does not depend on any data."""
        lists = [member for member in self.fields if member.pooling]
        singles = len(self.fields) - len(lists)
        return singles + sum(
            member.longest if member.is_sequence and member.longest else _USUAL_LIST_LENGTH
            for member in lists
        )

    @property
    def values_per_example(self) -> int:
        """The estimated number of IDs and numeric features in an example, for sizing batches."""
        return self.ids_per_example + self.feature_count - len(self.fields)

    @property
    def dense_width(self) -> int:
        return len(self.numbers)

    def input_widths(self, dim: int) -> Parts:
        """Return (feature name, width) for each embedding and dense input of the first layer, in order."""
        vectors = ((member.name, self.dim_of(member.table, dim)) for member in self.fields)
        return (*vectors, *((name, 1) for name in self.numbers))

    def split_by_table(self, fids: U64) -> dict[str, I64]:
        """Return the positions of each table's feature IDs."""
        tables, by_slot = self._tables_by_slot
        owners = by_slot[(fids >> np.uint64(IDENTITY_BITS)).view(np.int64)]
        return {table: np.flatnonzero(owners == index) for index, table in enumerate(tables)}

    @cached_property
    def _tables_by_slot(self) -> tuple[list[str], I64]:
        """The names of the tables, and an array with the index of each slot's table among them."""
        tables = [*self.tables]
        slots = [member.slot for member in self.fields]
        by_slot = np.zeros(max(slots) + 1, np.int64)
        by_slot[slots] = [tables.index(member.table) for member in self.fields]
        return tables, by_slot

    @property
    def tables(self) -> dict[str, tuple[str, ...]]:
        """The feature names grouped by embedding table, in order of appearance."""
        named: dict[str, list[str]] = {}
        for member in self.fields:
            named.setdefault(member.table, []).append(member.name)
        return {table: tuple(names) for table, names in named.items()}
