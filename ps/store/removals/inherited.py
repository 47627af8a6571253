"""The records that a model contains because it was warm-started (docs/design/removals.md#skipped-ranges)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import DecodeError, Struct, json

from trilith.base.errors import CorruptFileError

if TYPE_CHECKING:
    from trilith.ps.store.description import ModelDescription


class InheritedRanges(Struct, frozen=True):
    """The ranges that the sources of a warm start had trained on.

    ranges: Offsets in the source's partitions, and event times.
    offsets_per_record: How many offsets the source counted for each record.
    """

    ranges: dict[str, tuple[tuple[int, int], ...]]
    offsets_per_record: int


class _Recipe(Struct):
    """The one member of a model's recipe that the store needs."""

    inherited_ranges: InheritedRanges | None = None


def read_inherited_ranges(description: ModelDescription) -> InheritedRanges | None:
    """Return the ranges in a model's recipe, or None if it was not warm-started. Raises CorruptFileError."""
    try:
        return json.decode(description.recipe or "{}", type=_Recipe).inherited_ranges
    except DecodeError as error:
        raise CorruptFileError("the model's recipe", str(error)) from error
