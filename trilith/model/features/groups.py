"""Extract features that differ only in their column and slot together, so that the cost follows the number of values.

The columns of such features are concatenated, and one call of the feature's own extract() reads the long column.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.model.features.feature import DenseFeature, FidFeature
from trilith.model.features.rows import InputRows
from trilith.model.fid_columns import PackedColumns
from trilith.model.fids import IDENTITY_BITS

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.columns.arrow import Column
    from trilith.model.features.feature import Feature

# Concatenating fewer or longer columns takes more time than extracting them separately.
_LEAST_COLUMNS = 4
_LONGEST_COLUMN = 2_048
# A long column has at most this many rows, so that its temporary arrays stay in the CPU's cache.
_MOST_ROWS = 1 << 15
_NO_TIMES = np.empty(0, np.int64)


@dataclass(slots=True)
class GroupResults:
    """The values of the features that were extracted together.

    numbers: The names of k numeric features, and their inputs as float32[n, k].
    valid: The features without invalid values. The caller extracts all others, and so learns the reasons.
    """

    ids: list[PackedColumns] = field(default_factory=list)
    numbers: list[tuple[Sequence[str], F32]] = field(default_factory=list)
    valid: set[str] = field(default_factory=set)


class FeatureGroups:
    """Features grouped by their kind and settings."""

    def __init__(self, features: Iterable[Feature]) -> None:
        groups: dict[Feature, list[tuple[str, str]]] = {}
        self._prefixes: dict[str, int] = {}
        for feature in features:
            if not feature.is_elementwise or len(feature.columns) > 1:
                continue

            # A feature without its name, column and slot is the template that all members of its group share.
            blanks: dict[str, Any] = {"name": "", "column": ""}
            if isinstance(feature, FidFeature):
                blanks |= {"slot": 0, "table": ""}
                self._prefixes[feature.name] = feature.slot << IDENTITY_BITS
            settings: Any = feature  # every feature is a dataclass
            template = replace(settings, **blanks)
            groups.setdefault(template, []).append((feature.name, feature.columns[0]))

        self._groups = [
            (template, members)
            for template, members in groups.items()
            if len(members) >= _LEAST_COLUMNS
        ]

    def extract(
        self, rows: InputRows, results: GroupResults, unless_in: Container[str] = ()
    ) -> None:
        """Extract the groups whose columns are in `rows` and not in `unless_in`, and add their values to `results`."""
        size = rows.size
        if not 0 < size <= _LONGEST_COLUMN:
            return

        for template, members in self._groups:
            present = {
                name: rows.column(name, column)
                for name, column in members
                if column in rows and column not in unless_in
            }
            for names, column in _concatenate_by_type(present, _MOST_ROWS // size):
                long = InputRows(pa.record_batch([column], [""]), _NO_TIMES, rows.missing)
                if isinstance(template, FidFeature):
                    prefixes = np.array([self._prefixes[name] for name in names], np.uint64)
                    ids = PackedColumns.from_long_column(template.extract(long, {}), names)
                    # The template has slot 0, so add each feature's own slot to its IDs.
                    ids.fids |= prefixes.repeat(ids.id_counts())
                    results.ids.append(ids.select(_valid_names(names, long)))
                elif isinstance(template, DenseFeature):
                    results.numbers.append((names, template.extract(long).reshape(-1, size).T))
                results.valid.update(_valid_names(names, long))


def _valid_names(names: tuple[str, ...], long: InputRows) -> tuple[str, ...]:
    """Return the features whose part of a long column has no rejected row."""
    # Each feature has long.size / len(names) consecutive rows.
    invalid = {names[row * len(names) // long.size] for row in long.rejections}
    return tuple(name for name in names if name not in invalid) if invalid else names


def _concatenate_by_type(
    by_feature: Mapping[str, Column], most: int
) -> Iterator[tuple[tuple[str, ...], Column]]:
    """Yield the names of up to `most` features whose columns have one type, and those columns concatenated."""
    by_type: dict[pa.DataType, list[tuple[str, Column]]] = {}
    for name, column in by_feature.items():
        kind = column.type
        if _can_concatenate(kind):
            by_type.setdefault(kind, []).append((name, column))
    for alike in by_type.values():
        # A last group of fewer than _LEAST_COLUMNS columns is left to the caller.
        for begin in range(0, len(alike) - _LEAST_COLUMNS + 1, most):
            names, columns = zip(*alike[begin : begin + most], strict=True)
            try:
                long = pa.concat_arrays(columns)
            except pa.ArrowInvalid:  # together, the columns overflow 32-bit offsets
                continue
            yield names, long


def _can_concatenate(kind: pa.DataType) -> bool:
    """Return whether concatenation is a plain copy. Dictionaries would have to be merged."""
    if isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType):
        return _can_concatenate(kind.value_type)
    return type(kind) is pa.DataType or pt.is_decimal(kind)
