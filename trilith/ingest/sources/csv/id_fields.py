"""Read plain delimited text without building every string: IDs as integers, or only a few fields (docs/design/sources.md#values).

Fields are located by `cuts`, the byte positions of the separators around them. For the two lines "a,bc" and "d,e",
the cuts are [-1, 1, 4, 6, 8], and field i of the whole text is text[cuts[i] + 1 : cuts[i + 1]]. The text ends with
a newline, so the cut -1 also indexes a newline.
"""

from __future__ import annotations

import codecs
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.arrow import arrow_array
from trilith.ingest.kernels.fields import LANES, compute_field_ids, copy_substrings, find_field_ends
from trilith.ingest.stream.events import line_column_name
from trilith.model.columns.missing import USUAL_MISSING, MissingStrings
from trilith.model.fids import MISSING_IDENTITY, aliases, column_fids


class IdColumns(NamedTuple):
    """The columns of which only the feature IDs are used, and the job's missing values."""

    names: frozenset[str]
    missing: MissingStrings

    def parse(
        self,
        data: bytes,
        n: int,
        delimiter: str,
        quote: str | None,
        fields: list[str],
        select: list[str],
    ) -> dict[str, Any] | None:
        """Return the selected columns of n records of UTF-8, or None if they need Arrow's parser.

        An ID becomes its identity (model.fids), an integer with the same feature ID. One more column has the
        records' lines. The last selected column keeps its strings, by which repeated headers are found.

        fields, select: The names of all fields of a record, and of those to return.
        """
        ids = {name: fields.index(name) for name in select[:-1] if name in self.names}
        data = data.replace(b"\r\n", b"\n") if b"\r" in data else data
        if not ids or not delimiter.isascii() or b"\r" in data or data.startswith(codecs.BOM_UTF8):
            return None

        # `cuts` has the position of each delimiter and newline, after a -1 for the start of the text.
        text = np.frombuffer(data, np.uint8)
        total_fields = n * len(fields)
        cuts = np.empty(1 + total_fields + LANES, np.int32)
        # The quote 0 makes the kernel ignore quotes, which are checked below. It needs LANES spare elements.
        if find_field_ends(text, ord(delimiter), 0, cuts[1:]) != total_fields:
            return None
        cuts[0] = -1
        cuts = cuts[: total_fields + 1]
        # These are the starts of the lines. If every record has all fields, each start follows a newline.
        line_starts = cuts[:: len(fields)] + 1
        if (text[line_starts[1:] - 1] != ord("\n")).any():
            return None

        # Field f of record r is text[before[r, f] + 1 : ends[r, f]].
        before = cuts[:-1].reshape(n, -1)
        ends = cuts[1:].reshape(n, -1)
        if quote and ord(quote) in data:
            is_quote = text == ord(quote)
            # A quoted field starts and ends with a quote, and has at least two bytes. No other quotes may occur.
            is_quoted = is_quote[before + 1] & is_quote[ends - 1] & (ends - before > 2)
            if np.count_nonzero(is_quote) != 2 * np.count_nonzero(is_quoted):
                return None  # quotes enclose a delimiter, a newline or another quote
            before = before + is_quoted
            ends = ends - is_quoted

        identities = np.empty((len(ids), n), np.uint64)
        missing_aliases = aliases(self.missing)
        id_fields = np.array([*ids.values()])
        missing = np.uint64(MISSING_IDENTITY)
        if not compute_field_ids(
            text, before, ends, id_fields, missing, missing_aliases, identities
        ):
            return None

        columns = dict(zip(ids, map(arrow_array, identities.view(np.int64)), strict=True))
        for name in select:
            if name not in ids:
                field = fields.index(name)
                columns[name] = _substrings(data, before[:, field] + 1, ends[:, field])
        return columns | {line_column_name(delimiter, quote, ids): _string_array(line_starts, data)}


def skim_fields(
    data: bytes, n: int, delimiter: str, quote: str | None, fields: list[str], select: list[str]
) -> tuple[dict[str, Any], Any, Any] | None:
    """Split n records of UTF-8, or return None if none is valid, or if a quote or line end violates RFC 4180.

    Returns the valid records' selected columns, all records' lines, and a mask of the valid ones, which have all fields.
    """
    quote_char = quote or "\xff"  # a byte that UTF-8 never has
    # Arrow drops a byte order mark from the first record that it is given.
    if not (delimiter + (quote or "")).isascii() or (b"\xef" in data and codecs.BOM_UTF8 in data):
        return None

    # `cuts` is as in IdColumns.parse(), and `newlines` has the indices of the cuts that separate records.
    text = np.frombuffer(data, np.uint8)
    width = len(fields)
    cuts = np.empty(n * (width + 1) + 2 * LANES, np.int32)
    count = find_field_ends(text, ord(delimiter), ord(quote_char), cuts[1:])
    cuts[0] = -1
    newlines = np.arange(n + 1) * width  # correct if every record has all fields
    if count != n * width or (text[cuts[newlines]] != ord("\n")).any():
        newlines = np.flatnonzero(text[cuts[: count + 1]] == ord("\n"))
    # If the kernel has failed, `count` is -1 and no record is found.
    is_valid = np.diff(newlines) == width
    if len(is_valid) != n or not is_valid.any() or cuts[newlines[-1]] != len(text) - 1:
        return None

    columns = dict[str, Any].fromkeys(select, pa.nulls(int(is_valid.sum())))
    for name in select:
        if name not in fields:
            continue
        preceding_cuts = newlines[:-1][is_valid] + fields.index(name)
        begins = cuts[preceding_cuts] + 1
        ends = cuts[preceding_cuts + 1]
        # Exclude the carriage return of a CRLF line end, and then the quotes around a field.
        ends -= text.take(ends - 1) == ord("\r")
        is_quoted = text.take(begins) == ord(quote_char)
        values = _substrings(data, begins + is_quoted, ends - is_quoted)
        columns[name] = (
            pc.replace_substring(values, 2 * quote_char, quote_char) if is_quoted.any() else values
        )
    return columns, _string_array(cuts[newlines] + 1, data), is_valid


def warm_up_id_fields() -> None:
    """Compile the kernels that read IDs, which a file's first chunk does not reach."""
    ids = IdColumns(frozenset("a"), USUAL_MISSING)
    names = ["a", "b"]
    columns: Any = ids.parse(
        data=b"1,2\n", n=1, delimiter=",", quote=None, fields=names, select=names
    )
    column_fids(np.uint64(0), columns["a"])


def _substrings(text: bytes, begins: Any, ends: Any) -> Any:
    """Return text[begins[i]:ends[i]] for each i, as an Arrow array. Both arguments are int32[n]."""
    # These small arrays use Arrow's pool, because they would fragment the heap that holds the chunks.
    allocate: Any = pa.allocate_buffer
    starts = np.frombuffer(allocate(4 * (len(begins) + 1)), np.int32)
    starts[0] = 0
    np.cumsum(ends - begins, dtype=np.int32, out=starts[1:])
    values = np.frombuffer(allocate(starts[-1]), np.uint8)
    copy_substrings(np.frombuffer(text, np.uint8), begins, starts, values)
    return _string_array(starts, values)


def _string_array(starts: Any, text: Any) -> Any:
    buffers: Any = [None, pa.py_buffer(starts), pa.py_buffer(text)]
    return pa.Array.from_buffers(pa.string(), len(starts) - 1, buffers)
