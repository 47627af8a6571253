"""Explode a record with a list of shown items into one example per item.

The record keeps a single stream offset and is used either whole or not at all. A click on an item that was
not shown, or lists of different lengths, invalidate the entire record.

Three arrays relate the records to the examples. `sizes` has each record's number of examples, `records` has each
example's record, and `places` has each example's position in its list. The sizes [2, 0, 3] give the records [0, 0, 2,
2, 2] and the places [0, 1, 0, 1, 2]. `clicks` has each record's list of clicks, and `click_records` has the record of
each entry of those lists.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.section import Text, bounded, key, section, written_as
from trilith.model.columns.arrow import (
    as_lists,
    is_list,
    null_mask,
    nullify_where,
    take_rows,
    to_simplest_type,
    trim_and_nullify_blanks,
)
from trilith.model.columns.list_parsing import NO_LIST, parse_lists
from trilith.model.columns.missing import USUAL_MISSING, MissingStrings
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings, to_identifiers
from trilith.model.errors import FeatureError
from trilith.model.features.rows import NOT_TEXT, Rejection
from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.ps.stream import FILE_RECORD

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.columns.arrow import Column

LABEL = "label"
_SUBJECT = "explode"


class ExplodedRecords(NamedTuple):
    """The m examples made from records with item lists, and the reason for each rejected record.

    records: The input row of each example, int64[m], ascending.
    """

    columns: pa.RecordBatch
    records: I64
    rejections: Mapping[int, Rejection]


class _ListSlices(NamedTuple):
    """A list column in which row i is values[starts[i] : starts[i] + lengths[i]] (both int64[n]).

    ends_empty: bool[n], True if the row's last value is empty, as after the trailing separator in "a|b|".
    """

    starts: I64
    lengths: I64
    values: Column
    ends_empty: Bool


@section
class ExplodeSpec:
    """Splits a record that lists several shown items, as in feed and news logs, into one example per item.

    Features, labels and metrics then read these examples. Other columns are copied from the record to each
    example. The label is an exploded column, or comes from `positive_in`, `positive_at` or `label_after`.
    """

    schema_name = "ExplodeSection"

    # Maps each example column to the record column with one value per item. The first column holds the items.
    # An empty list in another column means null for all items. A list, a delimited string and a single scalar
    # are equivalent.
    lists: Annotated[
        dict[str, str],
        written_as(
            Annotated[dict[Text, Text], bounded(min_length=1)]
            | Annotated[tuple[Text, ...], bounded(min_length=1)]
        ),
    ] = key(
        "List columns to explode: first the shown items, then any per-item values. Write a list of "
        "columns, or a mapping from new column name to source column.",
        {"item": "shown", "price": "prices"},
        ["shown", "prices"],
        name="columns",
    )
    separator: str | None = key(
        "Delimiter between items if the lists are stored as strings. A space matches any whitespace. "
        "If null, the columns must already be lists.",
        "|",
        min_length=1,
        default=None,
    )
    positive_in: Text | None = key(
        "Column that holds the clicked item or items.", "clicked", default=None
    )
    positive_at: Text | None = key(
        "Column that holds the list positions of the clicked items. A missing value means no click.",
        "clicked_at",
        default=None,
    )
    first_place: int = key(
        "Number of the first list position in `positive_at`: 0 or 1.", 1, ge=0, le=1, default=0
    )
    label_after: str | None = key(
        "Delimiter between an item and its label in one string, such as the hyphen in N55689-1.",
        "-",
        min_length=1,
        default=None,
    )
    position: Text | None = key(
        "Name of a new column that holds each item's position in the list, for use as a feature. See "
        "also the feature key `in_requests`.",
        "place",
        default=None,
    )
    max_items: int = key(
        "Records with more items than this are quarantined.",
        500,
        ge=1,
        le=1_000_000,
        default=10_000,
    )
    # Columns that all examples of a record share.
    repeated: tuple[str, ...] = ()
    # Optional record columns, with either one value per item or one value for all items.
    optional: tuple[str, ...] = ()
    # Record columns whose list entries are never split further, such as vectors or titles.
    whole: tuple[str, ...] = ()
    # Strings that mean a missing value. In place of a list, they mean an empty list.
    missing: MissingStrings = USUAL_MISSING

    def __post_init__(self) -> None:
        if not self.lists:
            raise FeatureError(_SUBJECT, "no list column is set; specify the shown items' column")
        if "" in (self.separator, self.label_after):
            raise FeatureError(_SUBJECT, "a separator is empty; remove it or give it a value")
        if sum(map(bool, (self.positive_in, self.positive_at, self.label_after))) > 1:
            raise FeatureError(_SUBJECT, "set only one of positive_in, positive_at and label_after")

        created = list(self.lists)
        if self.produces_label:
            created.append(LABEL)
        if self.position is not None:
            created.append(self.position)
        for name in created:
            if created.count(name) > 1:
                raise FeatureError(_SUBJECT, f"column {name!r} would be created twice")

    @property
    def produces_label(self) -> bool:
        return bool(self.positive_in or self.positive_at or self.label_after)

    @property
    def output_columns(self) -> tuple[str, ...]:
        """The columns created by splitting records into examples. They hide same-named input columns."""
        label = (LABEL,) if self.produces_label else ()
        return (*self.lists, *label, *filter(None, [self.position]))

    @property
    def columns(self) -> tuple[str, ...]:
        """The distinct input columns that are read to split a record into one example per item."""
        marks = filter(None, [self.positive_in, self.positive_at])
        return tuple(dict.fromkeys([*self.lists.values(), *marks, *self.repeated]))

    def sizes(self, columns: pa.RecordBatch) -> I64:
        """Estimate the number of examples (at least 1) from each record, as int64[n]. This is deterministic.

        A record with over `max_items` items counts as 1.
        """
        column, _ = _decode_utf8(
            to_simplest_type(self._require_column(columns, self._items_column))
        )
        if pt.is_string(column.type) and self.separator is not None:
            separators: Any = pc.call_function(
                "count_substring",
                [trim_and_nullify_blanks(column)],
                pc.MatchSubstringOptions(self.separator),
            )
            sizes = separators.fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64) + 1
        else:
            sizes = np.diff(as_lists(column).offsets)
        return np.where(sizes > self.max_items, 1, np.maximum(sizes, 1))

    def explode(self, columns: pa.RecordBatch) -> ExplodedRecords:
        """Explode records into examples. Raises FeatureError if a column is missing."""
        rejections: dict[int, Rejection] = {}
        lists = self._read_list_columns(columns, rejections)
        usable = np.ones(columns.num_rows, np.bool_)
        usable[list(rejections)] = False

        # Drop rejected records before expanding them, because they may be huge.
        sizes = np.where(usable, lists[self._items_column].lengths, 0)
        records = np.repeat(np.arange(len(sizes)), sizes)
        places = np.arange(len(records)) - (np.cumsum(sizes) - sizes)[records]

        outputs = {
            name: _take_values(lists[source], records, places)
            for name, source in self.lists.items()
        }
        if self.produces_label:
            self._add_label(outputs, columns, records, sizes, rejections)
        if self.position is not None:
            outputs[self.position] = pa.array(places + self.first_place)
        for name in self.repeated:
            outputs[name] = _repeat_per_example(self._require_column(columns, name), records)

        present = {*columns.schema.names}
        if FILE_RECORD in present:
            outputs[FILE_RECORD] = columns.column(FILE_RECORD).take(records)
        for name in self.optional:
            if name in present and not pt.is_null(columns.column(name).type):
                per_item = self._read_per_item_column(columns, name, sizes, rejections)
                # A single value applies to all items of its record.
                has_one = per_item.lengths == 1
                value_places = np.where(has_one[records], 0, places)
                outputs[name] = _take_values(per_item, records, value_places)

        examples = pa.RecordBatch.from_pydict(outputs)
        # Reading the label and the optional columns may have rejected more records.
        usable[list(rejections)] = False
        kept = usable[records]
        if kept.all():
            return ExplodedRecords(examples, records, rejections)
        mask: Any = pa.array(kept)
        return ExplodedRecords(examples.filter(mask), records[kept], rejections)

    def _read_list_columns(
        self, columns: pa.RecordBatch, rejections: dict[int, Rejection]
    ) -> dict[str, _ListSlices]:
        """Return the lists by record column, and reject records whose list lengths do not match."""
        name = self._items_column
        items = self._read_as_lists(columns, name, rejections)
        # A trailing separator adds no item.
        items = items._replace(lengths=items.lengths - items.ends_empty)
        sizes = items.lengths
        _reject_rows(rejections, sizes == 0, name, "holds no items")
        _reject_rows(
            rejections, sizes > self.max_items, name, f"holds over {self.max_items:,} items"
        )

        lists = {name: items}
        for other in dict.fromkeys(self.lists.values()):
            if other == name:
                continue
            lists[other] = self._read_per_item_column(columns, other, sizes, rejections)
        return lists

    def _read_per_item_column(
        self, columns: pa.RecordBatch, name: str, sizes: I64, rejections: dict[int, Rejection]
    ) -> _ListSlices:
        """Read a column with one value per item, and reject records whose list has the wrong length."""
        per_item = self._read_as_lists(columns, name, rejections)
        # An empty last value is dropped only if it is one too many. Otherwise it is the last item's missing value.
        extra = per_item.ends_empty & (per_item.lengths == sizes + 1)
        lengths = per_item.lengths - extra

        # An empty list means null for all items. A record of size 0 is already rejected.
        differs = (lengths != sizes) & (lengths > 0) & (sizes > 0)
        if name in self.optional:
            differs &= lengths != 1
        _reject_rows(
            rejections, differs, name, f"has another number of values than {self._items_column!r}"
        )
        return per_item._replace(lengths=np.where(differs, 0, lengths))

    def _add_label(
        self,
        outputs: dict[str, Column],
        columns: pa.RecordBatch,
        records: I64,
        sizes: I64,
        rejections: dict[int, Rejection],
    ) -> None:
        """Add the column "label" to the examples. sizes: int64[n], the number of examples per record."""
        item_output = next(iter(self.lists))
        if self.label_after is not None:
            outputs[item_output], outputs[LABEL] = _split_item_and_label(
                outputs[item_output], self.label_after
            )
            return

        if self.positive_in is not None:
            name = self.positive_in
            problem = f"has an item that {self._items_column!r} lacks"
            clicks = self._read_as_lists(columns, name, rejections)
            positive, is_invalid = self._item_clicks(outputs[item_output], records, clicks)
        else:
            name = self.positive_at or ""
            problem = f"is no place in {self._items_column!r}"
            clicks = self._read_as_lists(columns, name, rejections)
            positive, is_invalid = self._clicks_by_position(sizes, clicks)
        _reject_rows(rejections, is_invalid, name, problem)
        outputs[LABEL] = pa.array(positive.astype(np.int8))

    @property
    def _items_column(self) -> str:
        return next(iter(self.lists.values()))

    def _require_column(self, columns: pa.RecordBatch, name: str) -> Column:
        if name not in columns.schema.names:
            names = ", ".join(columns.schema.names) or "no columns"
            raise FeatureError(_SUBJECT, f"column {name!r} is missing; the data has {names}")
        return columns.column(name)

    def _read_as_lists(
        self, columns: pa.RecordBatch, name: str, rejections: dict[int, Rejection]
    ) -> _ListSlices:
        """Read a column as lists, and reject records whose strings are not valid lists."""
        column = to_simplest_type(self._require_column(columns, name))
        if not is_list(column.type):
            column, failed = _decode_utf8(column)
            _reject_rows(rejections, failed, name, NOT_TEXT)
            if pt.is_string(column.type):
                column = nullify_where(column, self._missing_mask(column))

        lists = as_lists(column)
        offsets = lists.offsets
        values, failed = _decode_utf8(lists.values)
        if failed.any():
            _reject_rows(rejections, _rows_containing(failed, offsets), name, NOT_TEXT)

        ends_empty = np.zeros(len(column), np.bool_)
        if name in self.whole and is_list(column.type):
            return _ListSlices(offsets[:-1], np.diff(offsets), values, ends_empty)

        # Each step below splits the values further. Indexing the new offsets by the old ones gives each record's range
        # among the new values: the old offsets [0, 2, 3] and the new ones [0, 1, 4, 6] give [0, 4, 6].
        parsed = None
        if pt.is_string(values.type):
            parsed = parse_lists(values, self.separator, in_lists=is_list(column.type))
        if parsed is not None:
            if parsed.broken is not None:
                _reject_rows(rejections, _rows_containing(parsed.broken, offsets), name, NO_LIST)
            offsets = parsed.lists.offsets[offsets]
            values = parsed.lists.values

        if self.separator is not None and pt.is_string(values.type):
            parts = as_lists(
                pc.call_function("utf8_split_whitespace", [trim_and_nullify_blanks(values)])
                if self.separator == " "
                else pc.split_pattern(values, self.separator)
            )
            offsets = parts.offsets[offsets]
            values = trim_and_nullify_blanks(parts.values)
            rows_with_several = np.flatnonzero(np.diff(offsets) > 1)
            last_indexes = offsets[rows_with_several + 1] - 1
            ends_empty[rows_with_several] = null_mask(take_rows(values, last_indexes))
        return _ListSlices(offsets[:-1], np.diff(offsets), values, ends_empty)

    def _missing_mask(self, column: Column) -> Bool:
        """Return a mask of the strings that are blank or mean a missing value."""
        bare = trim_and_nullify_blanks(column)
        spelled: Any = pc.is_in(bare, value_set=pa.array(self.missing.texts, pa.string()))
        missing: Bool = null_mask(bare) | np.asarray(spelled)
        return missing

    def _clicks_by_position(self, sizes: I64, clicks: _ListSlices) -> tuple[Bool, Bool]:
        """Return masks of the examples at clicked positions and of the records with an invalid position."""
        click_records = np.repeat(np.arange(len(sizes)), clicks.lengths)
        numbers = parse_numbers(clicks.values, self.missing)
        places = numbers.values - self.first_place
        # The number just before the first position means no click, as a missing value does.
        has_click = ~numbers.missing_mask & (places != -1)
        click_records = click_records[has_click]
        places = places[has_click]

        exists = (places >= 0) & (places < sizes[click_records]) & (places == np.floor(places))
        is_invalid = np.zeros(len(sizes), np.bool_)
        is_invalid[click_records[~exists]] = True

        positive = np.zeros(int(sizes.sum()), np.bool_)
        first_examples = np.cumsum(sizes) - sizes
        positive[first_examples[click_records[exists]] + places[exists].astype(np.int64)] = True
        return positive, is_invalid

    def _item_clicks(self, items: Column, records: I64, clicks: _ListSlices) -> tuple[Bool, Bool]:
        """Return masks of the clicked examples and of the records whose clicked item was not shown."""
        click_records = np.repeat(np.arange(len(clicks.lengths)), clicks.lengths)
        clicked_items = self._hash_values(clicks.values)
        present = clicked_items != MISSING_IDENTITY
        click_records = click_records[present]
        clicked_items = clicked_items[present]

        distinct, click_codes = np.unique(clicked_items, return_inverse=True)
        is_invalid = np.zeros(len(clicks.lengths), np.bool_)
        is_clicked = np.zeros(len(records), np.bool_)
        if not len(distinct):
            return is_clicked, is_invalid

        # Find the examples whose item was clicked in any record. A code is an index into `distinct`.
        shown = self._hash_values(items)
        shown_codes = np.minimum(np.searchsorted(distinct, shown), len(distinct) - 1)
        matched = np.flatnonzero(distinct[shown_codes] == shown)

        # Encode each (record, item) pair as one integer.
        shown_pairs = records[matched] * len(distinct) + shown_codes[matched]
        click_pairs = click_records * len(distinct) + click_codes
        is_clicked[matched[np.isin(shown_pairs, click_pairs)]] = True
        is_invalid[click_records[~np.isin(click_pairs, shown_pairs)]] = True
        return is_clicked, is_invalid

    def _hash_values(self, column: Column) -> U64:
        """Hash values so that equal IDs match regardless of their data type."""
        return column_fids(np.uint64(0), to_identifiers(column)[0], self.missing)


def _reject_rows(rejections: dict[int, Rejection], bad: Bool, column: str, problem: str) -> None:
    """Reject the records in `bad`, keeping the first reason recorded for each."""
    for row in np.flatnonzero(bad).tolist():
        rejections.setdefault(row, Rejection(_SUBJECT, column, problem))


def _rows_containing(marked: Bool, offsets: I64) -> Bool:
    """Return a mask of the lists that contain a marked value."""
    marked_rows = np.searchsorted(offsets, np.flatnonzero(marked), side="right") - 1
    return np.isin(np.arange(len(offsets) - 1), marked_rows)


def _decode_utf8(column: Column) -> tuple[Column, Bool]:
    """Decode string or binary values as UTF-8, and return them with a mask of the failures (set to null)."""
    failed = None
    if pt.is_string(column.type) or pt.is_binary(column.type):
        column, failed = as_strings(column)
    return column, np.zeros(len(column), np.bool_) if failed is None else failed


def _take_values(lists: _ListSlices, records: I64, places: I64) -> Column:
    """Return the value at each example's place in its record's list, or null if that list is empty."""
    absent = lists.lengths[records] == 0
    index: Any = pa.array(lists.starts[records] + places, mask=absent)
    taken: Column = lists.values.take(index)
    return taken


def _repeat_per_example(column: Column, records: I64) -> Column:
    """Repeat a record column for each example. Strings are dictionary-encoded, so each is hashed once."""
    index: Any = pa.array(records.astype(np.int32))
    column = to_simplest_type(column)
    if pt.is_string(column.type):
        return pa.DictionaryArray.from_arrays(index, column)
    repeated: Column = column.take(index)
    return repeated


def _split_item_and_label(column: Column, mark: str) -> tuple[Column, Column]:
    """Split strings at the last `mark` into (item, label). Both are null if the mark is absent."""
    parts: Any = pc.extract_regex(
        as_strings(column)[0], f"(?s)^(?P<item>.*){re.escape(mark)}(?P<label>.*?)$"
    )
    return pc.struct_field(parts, "item"), pc.struct_field(parts, "label")
