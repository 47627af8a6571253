"""Explode: a record with a list of shown items becomes an example for each of them.

The record stays one position of the stream, and is used whole or not at all: a click that belongs to no
shown item, or lists that do not fit together, say that the others cannot be trusted either.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.section import Text, bounded, key, section, written_as
from trilith.model.arrow import (
    is_list,
    lists_of,
    nulls,
    plain,
    take,
    trimmed,
    without,
)
from trilith.model.errors import FeatureError
from trilith.model.features.rows import NOT_TEXT, Rejection
from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.model.listed_texts import NO_LIST, lists_in
from trilith.model.missing import USUAL_MISSING, MissingTexts
from trilith.model.numbers import numbers_of
from trilith.model.values import identifiers, texts

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.arrow import Column

LABEL = "label"
_SUBJECT = "explode"


class Exploded(NamedTuple):
    """columns: m examples. records: int64[m], ascending, the row of the record that each example is of.

    rejections: why a record has no examples, by its row.
    """

    columns: pa.RecordBatch
    records: I64
    rejections: Mapping[int, Rejection]


class _Values(NamedTuple):
    """Row i has values[starts[i] : starts[i] + lengths[i]]; both int64[n].

    closed: bool[n], the last one is an empty text, which may only end the list, as in "a|b|".
    """

    starts: I64
    lengths: I64
    values: Column
    closed: Bool


@section
class ExplodeSpec:
    """Makes an example of each item of a record's lists, as logs of feeds and news have them.

    Features, label and metrics then read the examples. Columns that are not named here are the record's,
    the same in all its examples. The label is one of the exploded columns, or is made by `positive_in`,
    `positive_at` or `label_after`.
    """

    schema_name = "ExplodeSection"

    # By column of the examples, the column of the record with its values, one for each item; the first holds the items
    # themselves. An empty list beside them is null for all. A list column, a separated text and, of one value, a plain
    # column mean the same.
    lists: Annotated[
        dict[str, str],
        written_as(
            Annotated[dict[Text, Text], bounded(min_length=1)]
            | Annotated[tuple[Text, ...], bounded(min_length=1)]
        ),
    ] = key(
        "Columns with lists: the shown items first, then those beside them. Written as {name "
        "for features: column}, or as a list of columns.",
        {"item": "shown", "price": "prices"},
        ["shown", "prices"],
        name="columns",
    )
    separator: str | None = key(
        "What separates the items where lists are texts; a space stands for any white "
        "space. null: they are lists.",
        "|",
        min_length=1,
        default=None,
    )
    positive_in: Text | None = key(
        "Column with the items that were clicked, one or several.", "clicked", default=None
    )
    positive_at: Text | None = key(
        "Column with the places of the clicked items in the list; a missing value: none was.",
        "clicked_at",
        default=None,
    )
    first_place: int = key("Number of the first place in `positive_at`.", 1, ge=0, le=1, default=0)
    label_after: str | None = key(
        "What stands between an item and its label in one text, as in N55689-1.",
        "-",
        min_length=1,
        default=None,
    )
    position: Text | None = key(
        "Column to make of an item's place in the list, for features to read; see their `in_requests`.",
        "place",
        default=None,
    )
    max_items: int = key(
        "Items of a record. One with more is quarantined.", 500, ge=1, le=1_000_000, default=10_000
    )
    # Columns that all examples of a record share.
    repeated: tuple[str, ...] = ()
    # Columns that a record may have, and need not: a value for each item, or one for all of them.
    optional: tuple[str, ...] = ()
    # Columns of the record in whose lists each entry is one value, whatever it looks like: a vector, or a title.
    whole: tuple[str, ...] = ()
    # Texts that stand for no value; instead of a list: for an empty one.
    missing: MissingTexts = USUAL_MISSING

    def __post_init__(self) -> None:
        if not self.lists:
            raise FeatureError(_SUBJECT, "there is no list; name the column with the shown items")
        if "" in (self.separator, self.label_after):
            raise FeatureError(_SUBJECT, "a separator is empty; leave it out, or give its text")
        if sum(map(bool, (self.positive_in, self.positive_at, self.label_after))) > 1:
            raise FeatureError(
                _SUBJECT,
                "keep one of positive_in, positive_at and label_after; each gives the label",
            )
        made = [*dict.fromkeys(self.lists), *([LABEL] if self.gives_label else []), self.position]
        for name in made:
            if made.count(name) > 1:
                raise FeatureError(_SUBJECT, f"column {name!r} is made twice; give it another name")

    @property
    def gives_label(self) -> bool:
        """Whether it makes the column "label"."""
        return bool(self.positive_in or self.positive_at or self.label_after)

    @property
    def makes(self) -> tuple[str, ...]:
        """The columns that only examples have; they hide columns of the record with the same names."""
        label = (LABEL,) if self.gives_label else ()
        return (*self.lists, *label, *filter(None, [self.position]))

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns of the record that it reads, each once."""
        marks = filter(None, [self.positive_in, self.positive_at])
        return tuple(dict.fromkeys([*self.lists.values(), *marks, *self.repeated]))

    def sizes(self, columns: pa.RecordBatch) -> I64:
        """About how many examples each record becomes, at least 1: int64[n]; a function of the record."""
        column, _ = _decoded(plain(self._column(columns, self._items)))
        if pt.is_string(column.type) and self.separator is not None:
            found: Any = pc.call_function(
                "count_substring", [trimmed(column)], pc.MatchSubstringOptions(self.separator)
            )
            sizes = found.fill_null(0).to_numpy(zero_copy_only=False).astype(np.int64) + 1
        else:
            sizes = np.diff(lists_of(column).offsets)
        return np.where(sizes > self.max_items, 1, np.maximum(sizes, 1))

    def explode(self, columns: pa.RecordBatch) -> Exploded:
        """The examples of n records. Raises FeatureError for a missing column."""
        rejections: dict[int, Rejection] = {}
        found = self._lists(columns, rejections)
        usable = np.ones(columns.num_rows, np.bool_)
        usable[list(rejections)] = False
        # Before rows are made: what is rejected may be huge.
        sizes = np.where(usable, found[self._items].lengths, 0)
        records = np.repeat(np.arange(len(sizes)), sizes)
        places = np.arange(len(records)) - (np.cumsum(sizes) - sizes)[records]
        made = {name: _taken(found[source], records, places) for name, source in self.lists.items()}
        if self.gives_label:
            self._add_label(made, columns, records, sizes, rejections)
        if self.position is not None:
            made[self.position] = pa.array(places + self.first_place)
        for name in self.repeated:
            made[name] = _repeated(self._column(columns, name), records)
        there = {*columns.schema.names}
        for name in self.optional:
            if name in there and not pt.is_null(columns.column(name).type):
                beside = self._beside(columns, name, sizes, rejections)
                has_one = beside.lengths == 1
                made[name] = _taken(beside, records, np.where(has_one[records], 0, places))
        whole = pa.RecordBatch.from_pydict(made)
        usable[list(rejections)] = False
        kept = usable[records]
        if kept.all():
            return Exploded(whole, records, rejections)
        mask: Any = pa.array(kept)
        return Exploded(whole.filter(mask), records[kept], rejections)

    def _lists(
        self, columns: pa.RecordBatch, rejections: dict[int, Rejection]
    ) -> dict[str, _Values]:
        """The lists by their column in the record; those that do not fit together are rejected."""
        name = self._items
        items = self._values(columns, name, rejections)
        items = items._replace(lengths=items.lengths - items.closed)
        sizes = items.lengths
        _reject(rejections, sizes == 0, name, "holds no items")
        _reject(rejections, sizes > self.max_items, name, f"holds over {self.max_items:,} items")
        found = {name: items}
        for other in dict.fromkeys(self.lists.values()):
            if other == name:
                continue
            found[other] = self._beside(columns, other, sizes, rejections)
        return found

    def _beside(
        self, columns: pa.RecordBatch, name: str, sizes: I64, rejections: dict[int, Rejection]
    ) -> _Values:
        """A column with a value for each of the items, of which records have int64[n], or none; an optional one may have one for
        all.
        """
        beside = self._values(columns, name, rejections)
        extra = beside.closed & (beside.lengths == sizes + 1)
        lengths = beside.lengths - extra
        differs = (lengths != sizes) & (lengths > 0) & (sizes > 0)
        if name in self.optional:
            differs &= lengths != 1
        _reject(rejections, differs, name, f"has another number of values than {self._items!r}")
        return beside._replace(lengths=np.where(differs, 0, lengths))

    def _add_label(
        self,
        made: dict[str, Column],
        columns: pa.RecordBatch,
        records: I64,
        sizes: I64,
        rejections: dict[int, Rejection],
    ) -> None:
        """Add the column "label" to those of the examples. sizes: int64[n], the examples of each record."""
        first = next(iter(self.lists))
        if self.label_after is not None:
            made[first], made[LABEL] = _parted(made[first], self.label_after)
            return
        if self.positive_in is not None:
            name, problem = self.positive_in, f"has an item that {self._items!r} lacks"
            chosen = self._values(columns, name, rejections)
            positive, strange = self._among(made[first], records, chosen)
        else:
            name, problem = self.positive_at or "", f"is no place in {self._items!r}"
            chosen = self._values(columns, name, rejections)
            positive, strange = self._at(sizes, chosen)
        _reject(rejections, strange, name, problem)
        made[LABEL] = pa.array(positive.astype(np.int8))

    @property
    def _items(self) -> str:
        return next(iter(self.lists.values()))

    def _column(self, columns: pa.RecordBatch, name: str) -> Column:
        if name not in columns.schema.names:
            there = ", ".join(columns.schema.names) or "no columns"
            raise FeatureError(_SUBJECT, f"column {name!r} is missing; there are {there}")
        return columns.column(name)

    def _values(
        self, columns: pa.RecordBatch, name: str, rejections: dict[int, Rejection]
    ) -> _Values:
        """A column as lists; records whose text is none are rejected."""
        column = plain(self._column(columns, name))
        if not is_list(column.type):
            column, failed = _decoded(column)
            _reject(rejections, failed, name, NOT_TEXT)
            if pt.is_string(column.type):
                column = without(column, self._is_missing(column))
        lists = lists_of(column)
        offsets = lists.offsets
        values, failed = _decoded(lists.values)
        if failed.any():
            owners = np.searchsorted(offsets, np.flatnonzero(failed), side="right") - 1
            _reject(rejections, np.isin(np.arange(len(column)), owners), name, NOT_TEXT)
        closed = np.zeros(len(column), np.bool_)
        if name in self.whole and is_list(column.type):
            return _Values(offsets[:-1], np.diff(offsets), values, closed)
        found = None
        if pt.is_string(values.type):
            found = lists_in(values, self.separator, in_lists=is_list(column.type))
        if found is not None:
            if found.broken is not None:
                owners = np.searchsorted(offsets, np.flatnonzero(found.broken), side="right") - 1
                _reject(rejections, np.isin(np.arange(len(column)), owners), name, NO_LIST)
            offsets, values = found.lists.offsets[offsets], found.lists.values
        if self.separator is not None and pt.is_string(values.type):
            parts = lists_of(
                pc.call_function("utf8_split_whitespace", [trimmed(values)])
                if self.separator == " "
                else pc.split_pattern(values, self.separator)
            )
            offsets, values = parts.offsets[offsets], trimmed(parts.values)
            several = np.flatnonzero(np.diff(offsets) > 1)
            closed[several] = nulls(take(values, offsets[several + 1] - 1))
        return _Values(offsets[:-1], np.diff(offsets), values, closed)

    def _is_missing(self, column: Column) -> Bool:
        """Which texts are blank or spelled as missing."""
        bare = trimmed(column)
        spelled: Any = pc.is_in(bare, value_set=pa.array(self.missing.texts, pa.string()))
        missing: Bool = nulls(bare) | np.asarray(spelled)
        return missing

    def _at(self, sizes: I64, chosen: _Values) -> tuple[Bool, Bool]:
        """Which examples stand at a chosen place; which records chose one that they do not have."""
        owners = np.repeat(np.arange(len(sizes)), chosen.lengths)
        numbers = numbers_of(chosen.values, self.missing)
        places = numbers.values - self.first_place
        chose = ~numbers.missing & (places != -1)
        owners, places = owners[chose], places[chose]
        exists = (places >= 0) & (places < sizes[owners]) & (places == np.floor(places))
        strange = np.zeros(len(sizes), np.bool_)
        strange[owners[~exists]] = True
        positive = np.zeros(int(sizes.sum()), np.bool_)
        positive[(np.cumsum(sizes) - sizes)[owners[exists]] + places[exists].astype(np.int64)] = (
            True
        )
        return positive, strange

    def _among(self, items: Column, records: I64, chosen: _Values) -> tuple[Bool, Bool]:
        """Which examples are among the chosen of their record; which records chose what they do not have."""
        owners = np.repeat(np.arange(len(chosen.lengths)), chosen.lengths)
        wanted = self._identities(chosen.values)
        present = wanted != MISSING_IDENTITY
        owners, wanted = owners[present], wanted[present]
        distinct, numbers = np.unique(wanted, return_inverse=True)
        strange = np.zeros(len(chosen.lengths), np.bool_)
        marked = np.zeros(len(records), np.bool_)
        if not len(distinct):
            return marked, strange
        own = self._identities(items)
        at = np.minimum(np.searchsorted(distinct, own), len(distinct) - 1)
        known = np.flatnonzero(distinct[at] == own)
        # A number for each pair of a record and an item.
        pairs = records[known] * len(distinct) + at[known]
        chosen_pairs = owners * len(distinct) + numbers
        marked[known[np.isin(pairs, chosen_pairs)]] = True
        strange[owners[~np.isin(chosen_pairs, pairs)]] = True
        return marked, strange

    def _identities(self, column: Column) -> U64:
        """Equal for values that mean the same id, whatever their types."""
        return column_fids(np.uint64(0), identifiers(column)[0], self.missing)


def _reject(rejections: dict[int, Rejection], bad: Bool, column: str, problem: str) -> None:
    """Reject records; each keeps its first reason."""
    for row in np.flatnonzero(bad).tolist():
        rejections.setdefault(row, Rejection(_SUBJECT, column, problem))


def _decoded(column: Column) -> tuple[Column, Bool]:
    """Text that is UTF-8, with null for what is not, and a mask of that; other columns as they are."""
    failed = None
    if pt.is_string(column.type) or pt.is_binary(column.type):
        column, failed = texts(column)
    return column, np.zeros(len(column), np.bool_) if failed is None else failed


def _taken(found: _Values, records: I64, places: I64) -> Column:
    """The value of each example; null where its record has an empty list."""
    absent = found.lengths[records] == 0
    index: Any = pa.array(found.starts[records] + places, mask=absent)
    taken: Column = found.values.take(index)
    return taken


def _repeated(column: Column, records: I64) -> Column:
    """A column of records, once for each example. Texts are not copied, and are hashed once a record."""
    index: Any = pa.array(records.astype(np.int32))
    column = plain(column)
    if pt.is_string(column.type):
        return pa.DictionaryArray.from_arrays(index, column)
    repeated: Column = column.take(index)
    return repeated


def _parted(column: Column, mark: str) -> tuple[Column, Column]:
    """What stands before the last mark, and after it; nulls where there is no mark."""
    found: Any = pc.extract_regex(
        texts(column)[0], f"(?s)^(?P<item>.*){re.escape(mark)}(?P<label>.*?)$"
    )
    return pc.struct_field(found, "item"), pc.struct_field(found, "label")
