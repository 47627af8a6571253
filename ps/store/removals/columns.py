"""Find the columns in which one model reads the IDs that another model has removed (docs/design/removals.md#columns)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64, Bool
    from trilith.ps.block.fields import FieldReader
    from trilith.ps.features import Features

# An integer is its own identity, and smaller ones also occur as hours, codes and other things' numbers in unrelated
# columns. This limit is above all integers of 11 digits, and below all but 0.05% of the hashes of strings.
_SMALLEST_DISTINCTIVE_ID = 1 << 37
# A long list of hashes has some below that limit, but only one hash in 16 million is below this one.
_SMALLEST_LIKELY_HASH = 1 << 24


def are_distinctive(ids: U64 | I64) -> Bool:
    """Return for each ID of one column whether it hardly occurs in an unrelated column by chance."""
    are_large = ids >= _SMALLEST_DISTINCTIVE_ID
    are_mostly_hashes = 2 * are_large.sum() > len(ids)
    return ids >= _SMALLEST_LIKELY_HASH if are_mostly_hashes else are_large


@dataclass(frozen=True, slots=True)
class ModelColumns:
    """The columns in which a model reads IDs.

    features: The name and the column of each categorical feature, sorted.
    item: The column of the recommended items, or None.
    """

    features: tuple[tuple[str, str], ...] = ()
    item: str | None = None

    @classmethod
    def of(cls, features: Features | None, item_feature: str | None = None) -> Self:
        columns = {
            feature.name: dict(feature.settings).get("column", feature.name)
            for feature in features or ()
            if feature.in_use and feature.kind == "categorical"
        }
        return cls(tuple(sorted(columns.items())), columns.get(item_feature or ""))

    @property
    def names(self) -> set[str]:
        return {column for _, column in self.features}

    def counterparts(self, column: str, other: ModelColumns) -> set[str]:
        """Return the columns of another model that certainly hold the same IDs as this model's column.

        These are the column itself, or else the columns of the features that kept its name or its feature's name.
        """
        if column in other.names:
            return {column}
        aliases = {column, *(name for name, read in self.features if read == column)}
        return {read for name, read in other.features if name in aliases or read in aliases}

    def possible_successors(self, column: str, other: ModelColumns) -> set[str]:
        """Return the new columns of another model that lacks this model's column, because one may be its new name."""
        if column not in self.names or self.counterparts(column, other):
            return set()
        continued = (self.counterparts(name, other) for name in self.names)
        new = other.names.difference(*continued)
        # The recommended items continue only the recommended items.
        return new if column == self.item else new - {other.item}

    def encode(self) -> list[object]:
        return [self.features, self.item]

    @classmethod
    def decode(cls, fields: FieldReader) -> Self:
        """Read the fields of encode(). Raises CorruptFileError."""
        entries = fields.read_named_entries("feature", 2)
        features = tuple((name, entry.read_str()) for name, entry in entries)
        return cls(features, fields.read_optional_str())
