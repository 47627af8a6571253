"""Read the ID columns of plain delimited text as integers, without building strings first (docs/design/sources.md#values)."""

from __future__ import annotations

import codecs
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import arrow_array
from trilith.ingest.kernels.fields import LANES, compute_field_ids, find_field_ends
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
        """
        ids = {name: fields.index(name) for name in select[:-1] if name in self.names}
        data = data.replace(b"\r\n", b"\n") if b"\r" in data else data
        if not ids or not delimiter.isascii() or b"\r" in data or data.startswith(codecs.BOM_UTF8):
            return None
        text, size = np.frombuffer(data, np.uint8), n * len(fields)
        cuts = np.empty(1 + size + LANES, np.int32)
        if find_field_ends(text, ord(delimiter), cuts[1:]) != size:
            return None
        cuts[0], cuts = -1, cuts[: size + 1]
        lines = cuts[:: len(fields)] + 1
        if (text[lines[1:] - 1] != ord("\n")).any():
            return None
        before, ends = cuts[:-1].reshape(n, -1), cuts[1:].reshape(n, -1)
        if quote and ord(quote) in data:
            is_quote = text == ord(quote)
            is_quoted = is_quote[before + 1] & is_quote[ends - 1] & (ends - before > 2)
            if np.count_nonzero(is_quote) != 2 * np.count_nonzero(is_quoted):
                return None  # quotes enclose a delimiter, a newline or another quote
            before, ends = before + is_quoted, ends - is_quoted
        out, known = np.empty((len(ids), n), np.uint64), aliases(self.missing)
        places, missing = np.array([*ids.values()]), np.uint64(MISSING_IDENTITY)
        if not compute_field_ids(text, before, ends, places, missing, known, out):
            return None
        columns = dict(zip(ids, map(arrow_array, out.view(np.int64)), strict=True))
        for name, at in ((name, fields.index(name)) for name in select if name not in ids):
            # Every second string is the text between two values.
            starts = np.stack([before[:, at] + 1, ends[:, at]], axis=1, dtype=np.int32).ravel()
            columns[name] = _string_array(starts, data).take(np.arange(0, 2 * n, 2))
        return columns | {line_column_name(delimiter, quote, ids): _string_array(lines, data)}


def warm_up_id_fields() -> None:
    """Compile the kernels that read IDs, which a file's first chunk does not reach."""
    ids, names = IdColumns(frozenset("a"), USUAL_MISSING), ["a", "b"]
    columns: Any = ids.parse(
        data=b"1,2\n", n=1, delimiter=",", quote=None, fields=names, select=names
    )
    column_fids(np.uint64(0), columns["a"])


def _string_array(starts: Any, text: bytes) -> Any:
    buffers: Any = [None, pa.py_buffer(starts), pa.py_buffer(text)]
    return pa.Array.from_buffers(pa.string(), len(starts) - 1, buffers)
