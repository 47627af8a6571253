"""Find how densely the long lists of a Parquet column lie together, without decoding their elements.

Each element has a *repetition level*, which is 0 if it begins a row. pyarrow does not reveal these levels, so this
module reads the first ones of a few pages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np
import pyarrow as pa

from trilith.ingest.sources.formats.expansion import parse_varint, read_at

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from io import IOBase

    from trilith.ingest.sources.formats.expansion import Page

# pyarrow's names of codecs, by their names in a file's metadata.
_CODECS = {
    "SNAPPY": "snappy",
    "GZIP": "gzip",
    "BROTLI": "brotli",
    "ZSTD": "zstd",
    "LZ4": "lz4_raw",
    "LZ4_RAW": "lz4_raw",
}
# The levels of a version 1 page follow their size, which takes this many bytes.
_PREFIX_BYTES = 4


class Stretch(NamedTuple):
    """Consecutive pages of a list column, with their number of elements and the number of rows that begin in them."""

    values: int
    rows: int


class ListPages(NamedTuple):
    """The pages of one list column in a row group. `compression` is the codec's name in the metadata."""

    raw: IOBase
    pages: Sequence[Page]
    compression: str
    max_repetition_level: int

    def stretches(self, least_values: float, enough_rows: int) -> Iterator[Stretch]:
        """Divide the pages into stretches of at least `least_values` elements, and omit a shorter remainder.

        Counting stops at `enough_rows`, so one page of each stretch is usually all that is read.
        """
        pages = []
        values = 0
        for page in self.pages:
            pages.append(page)
            values += page.values
            if values < least_values:
                continue

            rows = 0
            while pages and rows < enough_rows:
                rows += self._count_rows(pages.pop(), enough_rows - rows)
            yield Stretch(values, rows)
            pages = []
            values = 0

    def _count_rows(self, page: Page, enough_rows: int) -> int:
        """Count the rows that begin in a page. A page whose levels cannot be read counts as one row."""
        if page.rows is not None:
            return page.rows
        if not page.values:
            return 0

        data = read_at(self.raw, page.position, page.stored_bytes)
        try:
            if self.compression != "UNCOMPRESSED":
                codec = cast("Any", _CODECS[self.compression])
                data = pa.decompress(data, page.size_bytes, codec, asbytes=True)
            bits = self.max_repetition_level.bit_length()
            return _count_zero_levels(data, page.values, bits, enough_rows)
        except LookupError, ValueError, OSError:  # if the page is damaged, pyarrow will report that
            return 1


def _count_zero_levels(page: bytes, levels: int, bits: int, enough: int) -> int:
    """Count the zeros among a page's first `levels` levels of `bits` bits each, until there are enough.

    The levels are in Parquet's hybrid encoding, in which a run either repeats one value or packs groups of eight.
    """
    at = _PREFIX_BYTES
    zeros = 0
    while levels > 0 and zeros < enough:
        header, at = parse_varint(page, at)
        length, is_packed = divmod(header, 2)
        if not length:
            raise ValueError("a run of levels is empty")

        if is_packed:
            count = min(8 * length, levels)
            packed = np.frombuffer(page, np.uint8, (count * bits + 7) // 8, at)
            level_bits = np.unpackbits(packed, count=count * bits, bitorder="little")
            zeros += count - int(np.count_nonzero(level_bits.reshape(count, bits).any(axis=1)))
            at += length * bits
        else:
            count = min(length, levels)
            zeros += 0 if page[at] else count
            at += 1  # lists are never nested so deeply that a level needs two bytes
        levels -= count
    return zeros
