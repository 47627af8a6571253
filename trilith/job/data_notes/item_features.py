"""Warn about features that describe the recommended item, but are not declared as its attributes.

A Recommend request has no value for such a feature. The top-k metrics would give every candidate the value of the
event's item, which reveals that item.

The test compares a record with the previous record of the same item. A feature of the context can agree as well, if it
changes slowly or belongs to a slate. The control for that is the next record that has another item.
A feature of the user agrees too if each item appeals to one kind of user, so those that such an ID determines are exempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.job.data_notes.note import Note, NoteKind
from trilith.model.features.categorical import Categorical, IdSequence, MultiValued
from trilith.model.features.history import History
from trilith.model.features.numeric import Bucketised, Numeric
from trilith.model.features.rows import InputRows
from trilith.model.fids import is_anonymous

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.model.columns.arrow import Column
    from trilith.model.features import Feature, FeatureSpec

# The values are compared in Python, so only this many repeats of items are used.
_MOST_REPEATS = 1_000
# With fewer differences among other items, the agreement within an item could be chance.
_LEAST_DIFFERENCES = 30
# An attribute such as a price may change, so it may differ within an item at this share of the rate among items.
_MOST_CHANGES = 0.1


class _Repeats(NamedTuple):
    """Indexes of records, with one entry for each repeat of an item.

    earlier: The item's previous record.
    same_item: The repeat itself.
    other_item: The first record after the repeat that has another item.
    """

    earlier: I64
    same_item: I64
    other_item: I64


def check_item_features(spec: FeatureSpec, examples: pa.RecordBatch) -> Iterator[Note]:
    """Yield a warning for each column that the recommended item determines. Raises FeatureError."""
    item = next((f for f in spec.features if f.name == spec.recommended), None)
    undeclared = _undeclared_features(spec)
    if not isinstance(item, Categorical) or not undeclared:
        return

    examples, _ = spec.with_computed_columns(examples)
    rows = InputRows(examples, np.zeros(examples.num_rows, np.int64), spec.missing)
    repeats = _find_repeats(item.extract(rows, {}).fids)

    for column, feature in undeclared.items():
        if column not in rows:
            continue
        values = examples.column(column)
        if not _is_determined(values, repeats):
            continue

        context_repeats = _context_repeats(spec, examples, rows, repeats)
        describes_context = any(_is_determined(values, other) for other in context_repeats)
        if not describes_context:
            yield _undeclared_note(column, feature, item)


def _undeclared_note(column: str, feature: Feature, item: Categorical) -> Note:
    subject = f"the feature {feature.name}" if column in item.columns else column
    advice = f"set attribute_of: {item.name} on the feature {feature.name}"
    if isinstance(feature, Bucketised):
        advice = f"give the feature {feature.name} kind: numeric and attribute_of: {item.name}"

    text = (
        f"{subject} depends on {item.name} in the sampled records, but is not its attribute, so "
        f"recommendations lack it, and it can inflate the top-k metrics; {advice}"
    )
    return Note(NoteKind.UNDECLARED_ATTRIBUTE, text, column)


def _undeclared_features(spec: FeatureSpec) -> dict[str, Feature]:
    """Return the features that could become attributes, by their column."""
    # An ID that has attributes or a history cannot be an attribute itself.
    owners = {spec.recommended, *(feature.attribute_of for feature in spec.features)}
    owners |= {feature.by for feature in spec.features if isinstance(feature, History)}

    return {
        feature.columns[0]: feature
        for feature in spec.features
        if _can_be_attribute(feature)
        and feature.attribute_of is None
        and feature.name not in owners
    }


def _can_be_attribute(feature: Feature) -> bool:
    """Return whether the values of this kind of feature can be stored for an item."""
    if isinstance(feature, IdSequence):
        return False
    return (
        isinstance(feature, Categorical | MultiValued | Numeric | Bucketised) or feature.is_vector
    )


def _context_repeats(
    spec: FeatureSpec, examples: pa.RecordBatch, rows: InputRows, item_repeats: _Repeats
) -> Iterator[_Repeats]:
    """Yield the repeats of each ID feature that the item does not determine, such as the user."""
    for feature in spec.features:
        if not isinstance(feature, Categorical) or feature.columns[0] not in rows:
            continue
        if feature.name == spec.recommended or feature.attribute_of is not None:
            continue
        if not _is_determined(examples.column(feature.columns[0]), item_repeats):
            yield _find_repeats(feature.extract(rows, {}).fids)


def _find_repeats(items: U64) -> _Repeats:
    """Return the first repeats of items, given each record's item."""
    by_item = np.argsort(items, kind="stable")
    earlier = by_item[:-1]
    later = by_item[1:]

    # A run is a series of consecutive records with one item. The last run is followed by no other item.
    run_starts = 1 + np.flatnonzero(items[1:] != items[:-1])
    next_run = np.searchsorted(run_starts, later, side="right")

    is_repeat = (items[earlier] == items[later]) & ~is_anonymous(items[later])
    usable = np.flatnonzero(is_repeat & (next_run < len(run_starts)))
    first = usable[np.argsort(later[usable])][:_MOST_REPEATS]
    return _Repeats(earlier[first], later[first], run_starts[next_run[first]])


def _is_determined(column: Column, repeats: _Repeats) -> bool:
    """Return whether a column differs among the repeated IDs, but hardly ever within one."""
    earlier, same_item, other_item = (column.take(indexes).to_pylist() for indexes in repeats)
    differences = sum(map(_differs, earlier, other_item, strict=False))
    changes = sum(map(_differs, earlier, same_item, strict=False))
    return differences >= _LEAST_DIFFERENCES and changes <= _MOST_CHANGES * differences


def _differs(first: object, second: object) -> bool:
    """Return whether two values of a column differ. NaN counts as equal to NaN."""
    if first == second:
        return False
    # Printing a whole vector is slow, so stop at its first difference.
    if isinstance(first, list) and isinstance(second, list):
        return len(first) != len(second) or any(map(_differs, first, second, strict=True))
    return repr(first) != repr(second)
