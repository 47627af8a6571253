"""Recognize catalog updates: records that set an ID's attributes and are not examples
(docs/design/retrieval.md#catalog).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow.types as pt

from trilith.model.columns.arrow import (
    as_lists,
    is_list,
    null_mask,
    to_simplest_type,
    to_string_list,
)
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings, to_identifiers
from trilith.model.fids import MISSING_IDENTITY, column_fids

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    import numpy.typing as npt
    import pyarrow as pa

    from trilith.base.arrays import F64, Bool
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features import Feature
    from trilith.model.features.rows import InputRows

# In a catalog update, this column names the attribute columns whose stored values are cleared, separated by tabs.
CLEARED = "@cleared"
# In a job with drawn negatives, the column that says whether a record is an update (true) or a click (false).
MARK = "@update"
_IMPRESSION_COLUMNS = ("request_id", "position")


def read_cleared(rows: InputRows, features: Iterable[Feature]) -> npt.NDArray[np.void] | None:
    """Return the attributes that each record clears (Batch.cleared), or None if there is no column CLEARED.

    The result is a structured array with one entry per record, and a boolean field for each attribute feature.
    """
    if not rows.has_typed_column(CLEARED):
        return None
    texts = to_string_list(as_strings(rows.column(CLEARED, CLEARED))[0])
    attributes = [feature for feature in features if feature.attribute_of]
    mask_by_text = {
        text: tuple(feature.columns[0] in (text or "").split("\t") for feature in attributes)
        for text in {*texts}
    }
    return np.array(
        [mask_by_text[text] for text in texts], [(f.name, np.bool_) for f in attributes]
    )


def read_marks(columns: pa.RecordBatch) -> F64:
    """Return each record's value in the column MARK: 1 for true, 0 for false, and NaN if it has neither."""
    if MARK not in columns.schema.names:
        return np.full(columns.num_rows, np.nan)
    return parse_numbers(columns[MARK]).values


class _OwnerColumns(NamedTuple):
    """The columns of one kind of update. A record matches if it has one of `ids` and of `attributes`, but no `others`."""

    ids: frozenset[str]
    attributes: frozenset[str]
    others: frozenset[str]


@dataclass(frozen=True, slots=True)
class UpdateRule:
    """The test for a catalog update, which has an ID and some of its attributes, but no label or other feature.

    For the feature whose items are recommended, an ID without any attribute is an update too.

    An example that lacks its label by mistake does not match, because it has other features. It is rejected as invalid.

    owners: The columns of each kind of update. An owner is a feature whose IDs the update describes.
    reads_marks: Whether a value in the column MARK overrides the test. Jobs with drawn negatives need this,
        because their clicks have no label, so a click without a user looks like an update.
    labels: The label columns. If one of them has a value in every record, matches() skips all other checks.
    """

    owners: tuple[_OwnerColumns, ...]
    missing: MissingStrings
    reads_marks: bool = False
    labels: tuple[str, ...] = ()

    @classmethod
    def from_features(
        cls,
        features: Sequence[Feature],
        labels: Sequence[str],
        computed: Mapping[str, Iterable[str]],
        missing: MissingStrings,
        recommended: str | None = None,
    ) -> UpdateRule | None:
        """Return a job's rule, or None if its catalog updates cannot be distinguished from examples.

        labels: The label columns. computed: The raw columns of each computed column.
        recommended: The feature of the recommended items, if any.
        """

        def raw_columns(selected: Iterable[Feature]) -> frozenset[str]:
            """Return the features' columns, with each computed column replaced by its inputs."""
            names = (name for feature in selected for name in feature.columns)
            return frozenset(column for name in names for column in computed.get(name, (name,)))

        owners = []
        for owner in features:
            ids = raw_columns([owner])
            attributes = raw_columns(f for f in features if f.attribute_of == owner.name) - ids
            if not ids:
                continue
            others = raw_columns(features) - ids - attributes
            if not others:
                continue  # every example without a label would look like an update

            if attributes:
                owners.append(_OwnerColumns(ids, attributes, others.union(labels)))
            if owner.name == recommended:
                # An item ID alone is an update. A record that also has a request ID or position is not, because it is
                # an impression for an anonymous user.
                excluded = others.union(labels, _IMPRESSION_COLUMNS)
                owners.append(_OwnerColumns(ids, attributes=ids, others=excluded))
        return cls(tuple(owners), missing, labels=tuple(labels)) if owners else None

    def with_feed_events(
        self, item: str, users: Iterable[str], others: Iterable[str]
    ) -> UpdateRule:
        """Return a rule that also matches a feed's user events that belong to no impression.

        Such an event has a value in the column `item` and in one of `users`, but in none of the columns `others`.
        """
        events = _OwnerColumns(
            ids=frozenset([item]), attributes=frozenset(users), others=frozenset(others)
        )
        # Empty `labels` turn off the shortcut in matches(), so that records with a label are tested too.
        return replace(self, owners=(*self.owners, events), labels=())

    def matches(self, columns: pa.RecordBatch) -> Bool:
        """Return a mask of the records that are catalog updates."""
        is_update = np.zeros(columns.num_rows, np.bool_)
        if any(self._has_value(columns, name, is_attribute=False).all() for name in self.labels):
            return is_update  # every record has a label, which is the usual case

        for owner in self.owners:
            is_update |= self._matches_owner(columns, owner)

        if self.reads_marks:
            marks = read_marks(columns)
            return np.where(np.isnan(marks), is_update, marks > 0)
        return is_update

    def _matches_owner(self, columns: pa.RecordBatch, owner: _OwnerColumns) -> Bool:
        matches = np.ones(columns.num_rows, np.bool_)
        for name in sorted(owner.others):
            matches &= ~self._has_value(columns, name, is_attribute=False)
            if not matches.any():
                return matches

        ids = [self._has_value(columns, name, is_attribute=False) for name in owner.ids]
        attributes = [
            self._has_value(columns, name, is_attribute=True) for name in owner.attributes
        ]
        matches &= np.any(ids, axis=0) & np.any(attributes, axis=0)
        return matches

    def _has_value(self, columns: pa.RecordBatch, name: str, *, is_attribute: bool) -> Bool:
        """Return which records have a value in a column. An empty list is a value only for an attribute."""
        names = columns.schema.names
        # In records that a source has not flattened yet, "user.id" is a field of the column "user".
        while name not in names and "." in name:
            name = name.rpartition(".")[0]
        if name not in names:
            return np.zeros(columns.num_rows, np.bool_)

        column = to_simplest_type(columns[name])
        if is_list(column.type) and not is_attribute:
            return np.diff(as_lists(column).offsets) > 0
        if pt.is_nested(column.type):
            return ~null_mask(column)
        values, failed = to_identifiers(column)
        has_value: Bool = column_fids(np.uint64(0), values, self.missing) != MISSING_IDENTITY
        # A value that cannot be converted is invalid, but not missing.
        return has_value if failed is None else has_value | failed
