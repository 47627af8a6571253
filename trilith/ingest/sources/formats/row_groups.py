"""Decode the row groups of a Parquet file in bounded memory (docs/design/sources.md#memory).

pyarrow decodes a given number of rows, called a *step* here. The metadata has only encoded sizes, and dictionaries,
shared prefixes and runs can expand without limit. So each step is sized by the most that its rows can take. A *leaf* is
one stored column of a row group, such as a member of a struct or the elements of a list.
"""

from __future__ import annotations

from functools import cached_property, lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import pyarrow as pa
import pyarrow.parquet as pq

from trilith.ingest.arrow import concat_batches
from trilith.ingest.record_sizes import CHUNK_BYTES, MAX_RECORD_BYTES, record_sizes
from trilith.ingest.sources.formats.expansion import (
    MOST_EXPANDED_BYTES,
    ExpansionError,
    Page,
    check_expansion,
    parquet_pages,
)
from trilith.ingest.sources.formats.list_rows import ListPages
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from io import IOBase
    from typing import IO

_BATCH_ROWS = 65_536
# The bytes of a decoded value, by physical type. All others take at most 8. For a string, this is only its offset.
_WIDTHS = {"BOOLEAN": 1, "INT32": 4, "FLOAT": 4, "BYTE_ARRAY": 4}
# While a list is decoded, each element also has two levels of 16 bits.
_LEVEL_BYTES = 4
# Writers aim at pages of 1 MiB. Only the pages above this size count toward the limit, so that a wide table passes.
_LARGE_PAGE_BYTES = 16 << 20
# A page of lists may hold a single list, which is decoded as a whole.
_MOST_PAGE_VALUES = 1 << 26
# The size of each read from a column that is not read as a whole.
_BUFFER_BYTES = 1 << 20
# A dictionary is found by reading at most this many rows at a time, until one has a value.
_PROBED_ROWS = 1_024
_REMEDY = "Write smaller pages, for example with write_batch_size=16 in pyarrow"


class DecodingPlan(NamedTuple):
    """How to decode one row group.

    batch_rows: The number of rows to decode at once if they are as small as their encoding.
    step_rows: The number of rows that are safe to decode at once, which is at most `batch_rows`.
    dictionaries: The leaves that stay dictionaries, so that records above the size limit are never decoded.
    is_buffered: Whether the stored row group is too large to be read as a whole.
    """

    batch_rows: int
    step_rows: int
    dictionaries: tuple[int, ...] = ()
    is_buffered: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether decoding takes full batches, with the file's own column types."""
        has_full_chunks = self.step_rows >= min(self.batch_rows, DEFAULT_CHUNK_ROWS)
        return has_full_chunks and not self.dictionaries and not self.is_buffered


class _Leaf:
    """The sizes of one leaf. `size_bytes` is that of its pages after decompression."""

    def __init__(self, raw: IOBase, index: int, column: Any, stored: Any) -> None:
        self._raw = raw
        self._stored = stored
        self.index = index
        self.path: str = column.path
        self.values: int = stored.num_values
        self.stored_bytes: int = stored.total_compressed_size
        self.size_bytes: int = stored.total_uncompressed_size

        physical_type = column.physical_type
        self.is_text = physical_type == "BYTE_ARRAY"
        self._max_repetition_level: int = column.max_repetition_level
        self.is_list = self._max_repetition_level > 0
        self.width: int = _WIDTHS.get(physical_type, 8) + _LEVEL_BYTES * self.is_list
        if physical_type == "FIXED_LEN_BYTE_ARRAY":
            self.width += column.length

        encodings = set(stored.encodings) if self.is_text else set()
        self.has_dictionary = not encodings.isdisjoint(["PLAIN_DICTIONARY", "RLE_DICTIONARY"])
        self.shares_prefixes = "DELTA_BYTE_ARRAY" in encodings

    @property
    def most_bytes(self) -> int:
        """A bound on the decoded size, from the metadata alone. One repeated string might fill all pages."""
        repeats = self.values if self.has_dictionary or self.shares_prefixes else 1
        return self.values * self.width + repeats * self.size_bytes

    @cached_property
    def pages(self) -> list[Page]:
        return list(parquet_pages(self._raw, self._stored))

    @property
    def list_pages(self) -> ListPages:
        return ListPages(
            self._raw, self.pages, self._stored.compression, self._max_repetition_level
        )

    @property
    def largest_page(self) -> Page:
        return max(self.pages, key=lambda page: page.size_bytes, default=Page(0, 0, 0))


class RowGroupDecoder:
    """A decoder of some columns of an open Parquet file, or of all if `columns` is None.

    name: Identifies the file, so that its dictionaries and lists are measured only once.
    Its methods raise ExpansionError, and the errors of reading a damaged file.
    """

    def __init__(
        self, raw: IOBase, file: pq.ParquetFile, columns: list[str] | None, name: str
    ) -> None:
        self._name = name
        self._raw = raw
        self._file = file
        self._columns = columns

        # A name selects the leaf with that path, and all leaves below it.
        wanted = set(columns or ())
        self._leaf_columns: dict[int, Any] = {}
        for index in range(file.metadata.num_columns):
            column = file.schema.column(index)
            prefixes = accumulate(column.path.split("."), lambda outer, name: f"{outer}.{name}")
            if columns is None or not wanted.isdisjoint(prefixes):
                self._leaf_columns[index] = column

    def plan(self, number: int, *, keeps_dictionaries: bool = True) -> DecodingPlan:
        """Choose how to decode a row group. Without `keeps_dictionaries`, all columns get the file's own types."""
        group = self._file.metadata.row_group(number)
        batch_rows = rows_per_batch(group.num_rows, group.total_byte_size)
        leaves = [
            _Leaf(self._raw, index, column, group.column(index))
            for index, column in self._leaf_columns.items()
        ]
        if group.num_rows <= 0 or sum(leaf.most_bytes for leaf in leaves) <= CHUNK_BYTES:
            return DecodingPlan(batch_rows, batch_rows)

        is_large = sum(leaf.size_bytes for leaf in leaves) > MOST_EXPANDED_BYTES
        _check_pages(leaves, is_large=is_large)

        # `row_bytes` bounds a row whose lists have their average lengths.
        row_bytes = 1.0
        # The bytes of one element, for each leaf of lists.
        element_bytes: dict[_Leaf, float] = {}
        step_rows = batch_rows
        dictionaries = []
        for leaf in leaves:
            values_per_row = leaf.values / group.num_rows
            value_bytes = leaf.width + _stored_text_bytes(leaf, is_large=is_large)
            longest: int | None = 0
            if leaf.has_dictionary:
                longest = self._longest_entry(number, leaf, values_per_row * value_bytes)

            if longest is None or leaf.shares_prefixes:
                step_rows = min(step_rows, _rows_of_unknown_strings(leaf))
            elif (
                longest * values_per_row > MAX_RECORD_BYTES and keeps_dictionaries and not is_large
            ):
                dictionaries.append(leaf.index)
            else:
                value_bytes += longest

            row_bytes += values_per_row * value_bytes
            if leaf.is_list:
                element_bytes[leaf] = value_bytes

        step_rows = min(step_rows, int(CHUNK_BYTES / row_bytes))
        if sum(leaf.values * size for leaf, size in element_bytes.items()) > MOST_EXPANDED_BYTES:
            # No header tells which rows have the long lists, so any row may have the largest allowed size.
            step_rows = min(step_rows, MOST_EXPANDED_BYTES // MAX_RECORD_BYTES)
            # Lists may also exceed that size. A step covers about two stretches of each leaf, which share the limit.
            stretch_bytes = MOST_EXPANDED_BYTES / 2 / len(element_bytes)
            for leaf, size in element_bytes.items():
                # A stretch covers at least two average steps, so that lists of even lengths never shorten the step.
                average_step_values = step_rows * leaf.values / group.num_rows
                stretch_values = max(stretch_bytes / size, 2 * average_step_values)
                step_rows = self._limit_to_stretches(number, leaf, stretch_values, step_rows)

        # A power of two adds up to whole chunks.
        step_rows = (
            batch_rows if 2 * step_rows > batch_rows else 1 << max(step_rows, 1).bit_length() - 1
        )
        is_buffered = sum(leaf.stored_bytes for leaf in leaves) > MOST_EXPANDED_BYTES
        return DecodingPlan(batch_rows, step_rows, tuple(dictionaries), is_buffered)

    def decode(self, number: int, plan: DecodingPlan) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a row group. Small steps are joined into batches of a chunk's rows or bytes."""
        file = self._file
        if plan.is_plain:
            yield from file.iter_batches(plan.step_rows, [number], self._columns)
            return
        if plan.dictionaries or plan.is_buffered:
            file = self._reopen(plan.dictionaries)

        steps: list[pa.RecordBatch] = []
        rows = 0
        size_bytes = 0
        for step in file.iter_batches(plan.step_rows, [number], self._columns, use_threads=False):
            steps.append(step)
            rows += step.num_rows
            size_bytes += step.get_total_buffer_size()
            if rows >= DEFAULT_CHUNK_ROWS or 2 * size_bytes >= CHUNK_BYTES:
                batch = concat_batches(steps)
                steps = []
                rows = 0
                size_bytes = 0
                yield batch
        if steps:
            yield concat_batches(steps)

    def _longest_entry(self, number: int, leaf: _Leaf, row_bytes: float) -> int | None:
        """Return a bound on the longest string in a leaf's dictionary, or None if pyarrow does not reveal it.

        row_bytes: The size of the leaf in one row, apart from the strings in the dictionary.
        """
        if leaf.most_bytes <= CHUNK_BYTES // len(self._leaf_columns):
            return leaf.size_bytes
        if leaf.shares_prefixes:  # pyarrow cannot read such pages as a dictionary
            return None

        measured = _measurement(self._leaf_key(number, leaf))
        if not measured:
            measured.append(self._measure_dictionary(number, leaf, row_bytes))
        return measured[0]

    def _limit_to_stretches(
        self, number: int, leaf: _Leaf, stretch_values: float, step_rows: int
    ) -> int:
        """Lower `step_rows` so that a step covers no two whole stretches of a leaf with this many elements."""
        if leaf.values < stretch_values:
            return step_rows
        measured = _measurement((*self._leaf_key(number, leaf), stretch_values, step_rows))
        if not measured:
            measured.append(_fewest_rows(leaf, stretch_values, max(step_rows, 1)))
        return measured[0] or 1

    def _leaf_key(self, number: int, leaf: _Leaf) -> tuple[object, ...]:
        return (self._name, number, leaf.path, leaf.values, leaf.stored_bytes, leaf.size_bytes)

    def _measure_dictionary(self, number: int, leaf: _Leaf, row_bytes: float) -> int | None:
        # The first row that has a value comes with the whole dictionary.
        rows = max(1, min(_PROBED_ROWS, int(_BUFFER_BYTES / max(row_bytes, 1))))
        steps = self._as_dictionaries.iter_batches(rows, [number], [leaf.path], use_threads=False)
        for step in steps:
            dictionaries = [
                found for found in map(_find_dictionary, step.columns) if found is not None
            ]
            if not dictionaries:
                return None
            sizes = [record_sizes(pa.record_batch({"": entries})) for entries in dictionaries]
            if any(map(len, sizes)):
                return max(int(part.max(initial=0)) for part in sizes)
        return 0

    @cached_property
    def _as_dictionaries(self) -> pq.ParquetFile:
        """The file, opened so that all strings are read as dictionaries."""
        return self._reopen(list(self._leaf_columns))

    def _reopen(self, dictionaries: Sequence[int]) -> pq.ParquetFile:
        return pq.ParquetFile(
            cast("IO[bytes]", self._raw),
            metadata=self._file.metadata,
            read_dictionary=cast("Any", list(dictionaries)),
            buffer_size=_BUFFER_BYTES,
            pre_buffer=False,
        )


@lru_cache(4_096)
def _measurement(_key: tuple[object, ...]) -> list[int | None]:
    """Return the list that holds a measurement of a leaf once it is known. A job opens a file many times as it starts."""
    return []


def rows_per_batch(rows: int, size_bytes: int) -> int:
    """Return how many rows of a row group to decode at once, going by its encoded size."""
    return max(1, min(_BATCH_ROWS, CHUNK_BYTES * rows // max(size_bytes, 1)))


def _check_pages(leaves: Sequence[_Leaf], *, is_large: bool) -> None:
    """Raise ExpansionError if the pages that must be in memory together are too large."""
    if is_large:
        largest = [leaf.largest_page for leaf in leaves if leaf.size_bytes > _LARGE_PAGE_BYTES]
        large = [page for page in largest if page.size_bytes > _LARGE_PAGE_BYTES]
        stored_bytes = sum(page.stored_bytes for page in large)
        size_bytes = sum(page.size_bytes for page in large)
        check_expansion(stored_bytes, size_bytes, "a set of pages", _REMEDY)

    for leaf in leaves:
        if leaf.is_list and leaf.values > _MOST_PAGE_VALUES:
            values = max((page.values for page in leaf.pages), default=0)
            if values > _MOST_PAGE_VALUES:
                raise ExpansionError(
                    f"a page with {values:,} elements of the list {leaf.path}; the limit is "
                    f"{_MOST_PAGE_VALUES:,}. {_REMEDY}"
                )


def _fewest_rows(leaf: _Leaf, stretch_values: float, most_rows: int) -> int:
    """Return the fewest rows that begin in the fuller of two adjacent stretches, up to `most_rows`.

    A single stretch with few rows thus sets no limit, because its long lists must be decoded in any case. Raises
    ExpansionError for a huge list.
    """
    fewest = most_rows
    previous_rows = most_rows
    # A list may span pages. This counts the elements of the latest stretches in which no row begins.
    list_values = 0
    for stretch in leaf.list_pages.stretches(stretch_values, most_rows):
        fewest = min(fewest, max(previous_rows, stretch.rows))
        previous_rows = stretch.rows
        list_values = 0 if stretch.rows else list_values + stretch.values
        if list_values > _MOST_PAGE_VALUES:
            raise ExpansionError(
                f"a row with at least {list_values:,} elements of the list {leaf.path}; the limit "
                f"is {_MOST_PAGE_VALUES:,}. Remove that row, or shorten its list"
            )
    return fewest


def _stored_text_bytes(leaf: _Leaf, *, is_large: bool) -> float:
    """Return the bytes per value of the strings that a leaf's pages hold in full.

    In a large row group, this is the size in the densest page, because the long strings may all be next to each other.
    """
    if not leaf.is_text:
        return 0.0
    if is_large and leaf.size_bytes > _LARGE_PAGE_BYTES:
        return max((page.size_bytes / page.values for page in leaf.pages if page.values), default=0)
    return leaf.size_bytes / max(leaf.values, 1)


def _rows_of_unknown_strings(leaf: _Leaf) -> int:
    """Return the rows per step for a leaf in which each string may be as long as a whole page."""
    longest = (
        leaf.size_bytes if leaf.size_bytes <= MAX_RECORD_BYTES else leaf.largest_page.size_bytes
    )
    return 2 * CHUNK_BYTES // max(longest, 1)


def _find_dictionary(column: Any) -> Any:
    """Return the dictionary of a column that has one leaf, or None if it has none."""
    kind = column.type
    if pa.types.is_dictionary(kind):
        return column.dictionary
    if isinstance(kind, pa.BaseExtensionType):
        return _find_dictionary(column.storage)
    if not kind.num_fields:
        return None
    return _find_dictionary(column.field(0) if pa.types.is_struct(kind) else column.values)
