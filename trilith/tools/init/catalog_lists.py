"""Choose the separator of a feature whose values are real lists in a catalog, such as a list column of Parquet.

One feature reads the column of that name in both the catalog and the log. Its separator splits the log's strings,
but also the elements of the catalog's lists.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.recipe.examples import FORMATS_WITHOUT_LISTS
from trilith.model.columns.arrow import as_lists, to_string_list
from trilith.model.columns.values import as_strings
from trilith.tools.init.features import UNIT_SEPARATOR

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.tools.init.drafter import Draft
    from trilith.tools.init.features import Feature

# The separators for a list feature whose data has none, in order of preference.
_READABLE_SEPARATORS = "|;"


def with_separator(feature: Feature, log: Draft, catalog: Draft) -> Feature:
    """Give a catalog's list feature a separator, if the log's values or its format need one."""
    entry = feature.entry
    if entry["kind"] != "multi_valued" or "separator" in entry:
        return feature

    elements = _list_elements(catalog, feature.column)
    separator = _separator_in_use(log, feature.column, elements)
    if separator is None and log.sections["source"].get("format") in FORMATS_WITHOUT_LISTS:
        separator = _unused_separator(elements)

    if separator is None:
        return feature
    return replace(feature, entry=entry | {"separator": separator})


def note_split_elements(features: Iterable[Feature], catalog: Draft) -> Iterator[Note]:
    """Yield a note for each feature whose separator splits an element of the catalog's lists."""
    for feature in features:
        separator = feature.entry.get("separator")
        if separator is None:
            continue

        elements = _list_elements(catalog, feature.column)
        example = next((element for element in elements if separator in element), None)
        if example is not None:
            text = (
                f"the separator {separator!r} of {feature.column} also splits elements of the catalog's lists, "
                f"such as {example!r}; to keep them whole, use another separator in the log"
            )
            yield Note(NoteKind.GUESS, text, feature.column)


def _separator_in_use(log: Draft, name: str, elements: list[str]) -> str | None:
    """Return the separator of a log's column, if a value has it and is not one of the catalog's `elements`.

    The comma of a single tag such as "Action, Adventure" separates nothing if the catalog has that element.
    """
    entries = {feature.column: feature.entry for feature in log.features}
    separator: str | None = entries.get(name, {}).get("separator")
    if separator is None:
        return None

    column = log.sample.columns[name]
    if column.is_stringified_list:
        return None  # a list such as "['a', 'b']" is parsed without the separator

    other_values = set(column.values).difference(elements)
    return separator if any(separator in value for value in other_values) else None


def _unused_separator(elements: list[str]) -> str:
    """Return a readable separator that none of the elements contains, or else the unit separator."""
    text = "".join(elements)
    return next((option for option in _READABLE_SEPARATORS if option not in text), UNIT_SEPARATOR)


def _list_elements(catalog: Draft, name: str) -> list[str]:
    """Return the distinct sampled elements of a catalog's column, or none if it does not hold real lists."""
    column = catalog.sample.columns.get(name)
    if column is None or not column.is_typed_list:
        return []

    elements, _ = as_strings(as_lists(column.column).values)
    return [element for element in to_string_list(elements.unique()) if element]
