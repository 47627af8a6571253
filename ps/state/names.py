"""Store the original string (name) of each feature ID in state tables (docs/design/state.md#names).

Rows have a fixed width, so a long name is split across several tables under the same feature ID. Each float holds three
bytes, lowest first, and a row is padded with zeros. There are three cases:
- A name of under 48 bytes uses only the first table. The padding shows that it is complete.
- A longer name fills the first table, continues in as many tables as it needs, and ends with the mark _END.
- Without that mark, a longer name is truncated: it is too long for all tables, or a later table has evicted its row.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.merge_rules import AttachToEmbedding

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U8, U64, Bool
    from trilith.ps.block.block import TableDelta
    from trilith.ps.table.spec import TableSpec

    # Returns the rows of some fids in a table of names; zeros for a fid without a row.
    ReadRows = Callable[[str, U64], F32]

# The floats per row of each table, in the order in which a name fills them.
_WIDTHS = {"@names": 16, "@names-2": 64, "@names-3": 320, "@names-4": 2_368}
_FIRST, *_CONTINUATIONS = _WIDTHS
# A float32 holds three bytes exactly, as an integer.
_FLOAT_BYTES = 3
# A float is at least this large if its third byte is in use.
_LAST_BYTE = 1 << 16
# UTF-8 has neither of these two bytes. _END ends each name that fills the first table.
_END = b"\xff"
# Rows are padded with zeros, so this byte stands for a NUL within a name.
_NUL = b"\xfe"
_RESTORE_NUL = bytes.maketrans(_NUL, b"\0")
_FIRST_BYTES = _WIDTHS[_FIRST] * _FLOAT_BYTES
# Longer names are cut off.
MOST_NAME_BYTES = sum(_WIDTHS.values()) * _FLOAT_BYTES - len(_END)
_CUT = "…"


def name_table_specs(ttl_s: Mapping[int, int | None]) -> list[TableSpec]:
    """Return the specs of the state tables that store the original strings of feature IDs.

    ttl_s: For each slot, how long a string is kept after its ID was last seen. None keeps it as long as the
        embedding.
    """
    from trilith.ps.state.tables import state_table_spec

    first, *continuations = (
        state_table_spec(table, width, AttachToEmbedding(), ttl_s)
        for table, width in _WIDTHS.items()
    )
    return [first, *(replace(spec, on_full="evict") for spec in continuations)]


def filter_name_tables(tables: Iterable[str]) -> list[str]:
    """Return the given tables that store the original strings of feature IDs."""
    return [table for table in tables if table in _WIDTHS]


def encode_names(fids: U64, names: npt.NDArray[np.object_]) -> dict[str, tuple[U64, F32]]:
    """Encode n UTF-8 names as rows, and return the feature IDs and rows for each name table that is needed."""
    texts: list[bytes] = names.tolist()
    if b"\0" in b"".join(texts):
        texts = [text.replace(b"\0", _NUL) for text in texts]
    first_rows = _bytes_to_rows(texts, _WIDTHS[_FIRST])
    encoded = {_FIRST: (fids, first_rows)}

    # A name that fills its first row continues in the next tables.
    last_bytes = _rows_to_bytes(first_rows[:, -1:])[:, -1]
    long_names = np.flatnonzero(last_bytes)
    # This maps the index of each name to its bytes that are not stored yet.
    rests = {index: texts[index][_FIRST_BYTES:] + _END for index in long_names.tolist()}
    for table in _CONTINUATIONS:
        if not rests:
            break
        encoded[table] = fids[list(rests)], _bytes_to_rows(list(rests.values()), _WIDTHS[table])
        size = _WIDTHS[table] * _FLOAT_BYTES
        rests = {index: rest[size:] for index, rest in rests.items() if len(rest) > size}
    return encoded


def untruncated_name_mask(fids: U64, read: ReadRows) -> Bool:
    """Return a mask of the feature IDs whose original string is stored without truncation."""
    rows = read(_FIRST, fids)
    is_complete: Bool = rows[:, 0] != 0  # a missing name is all zeros
    # A name that fills its first row is complete only if its last chunk has the end mark.
    [long_names] = (rows[:, -1] >= _LAST_BYTE).nonzero()
    if len(long_names):
        # Each chunk overwrites the result of the previous one.
        for _, places, raw in _iter_name_chunks(fids[long_names], read):
            is_complete[long_names[places]] = (raw == _END[0]).any(axis=1)
    return is_complete


def has_overlong_name(fids: U64, read: ReadRows) -> bool:
    """Return whether the original string of any of these feature IDs reaches the maximum stored length."""
    return bool(read(_CONTINUATIONS[-1], fids)[:, -1].any())


def decode_names(fids: U64, read: ReadRows) -> tuple[list[str], list[bool]]:
    """Return each feature ID's original string, and whether it is complete.

    A missing string is empty, and a truncated string ends in an ellipsis.
    """
    if not len(fids):
        return [], []

    # If all names are short, dropping the zero bytes unpacks them at once.
    rows = read(_FIRST, fids).astype("<u4", order="C")
    if not np.count_nonzero(rows[:, -1]):
        # The last float of each row is unused, so it can hold a terminator at which to split. The zero bytes are the
        # padding, and the fourth byte of each word. They are deleted before _NUL is restored.
        rows[:, -1] = _END[0]
        joined = rows.tobytes().translate(_RESTORE_NUL, delete=b"\0")
        short_texts = joined.split(_END)[:-1]
        # A short name is complete unless it is missing.
        return [text.decode(errors="ignore") for text in short_texts], [*map(bool, short_texts)]

    texts = [b""] * len(fids)
    for _, places, raw in _iter_name_chunks(fids, read):
        chunks = raw.view(f"S{raw.shape[1]}")[:, 0].tolist()  # this drops the padding
        for index, chunk in zip(places.tolist(), chunks, strict=True):
            texts[index] += chunk

    is_complete = [0 < len(text) < _FIRST_BYTES or text.endswith(_END) for text in texts]
    # Decoding drops the end mark, and a character that is cut in two.
    names = [text.replace(_NUL, b"\0").decode(errors="ignore") for text in texts]
    for index, name in enumerate(names):
        if name and not is_complete[index]:
            names[index] = name + _CUT
    return names, is_complete


def read_checkpoint_names(fids: U64, tables: Mapping[str, TableDelta]) -> list[str | None]:
    """Return each feature ID's original string, or None, from checkpoint rows sorted by ID."""

    def read_rows(table: str, wanted: U64) -> F32:
        rows = np.zeros((len(wanted), _WIDTHS[table]), np.float32)
        stored = tables.get(table)
        if stored is not None and stored.fids.size:
            places = np.minimum(np.searchsorted(stored.fids, wanted), stored.fids.size - 1)
            present = stored.fids[places] == wanted
            rows[present] = stored.weights[places[present]]
        return rows

    if _FIRST not in tables:
        return [None] * len(fids)
    return [name or None for name in decode_names(fids, read_rows)[0]]


def _iter_name_chunks(fids: U64, read: ReadRows) -> Iterator[tuple[str, I64, U8]]:
    """Yield each table of stored ID strings, the indexes of the strings that reach it, and their bytes."""
    places = np.arange(len(fids))
    for table in _WIDTHS:
        if not len(places):
            return
        raw = _rows_to_bytes(read(table, fids[places]))
        yield table, places, raw
        # A name continues only if its row ends in neither padding nor the end mark.
        places = places[(raw[:, -1] != 0) & (raw[:, -1] != _END[0])]


def _bytes_to_rows(texts: list[bytes], width: int) -> F32:
    """Pack the first 3 * width bytes of each text into float32[n, width], padded with zeros."""
    raw = np.array(texts, f"S{width * _FLOAT_BYTES}").view(np.uint8)
    words = np.zeros((len(texts), width, 4), np.uint8)
    words[:, :, :_FLOAT_BYTES] = raw.reshape(len(texts), width, _FLOAT_BYTES)
    return words.view("<u4")[:, :, 0].astype(np.float32)


def _rows_to_bytes(rows: F32) -> U8:
    """Unpack float32 rows, which store three bytes per float, into uint8[n, 3 * width]."""
    words = np.ascontiguousarray(rows, "<u4").view(np.uint8).reshape(*rows.shape, 4)
    return words[:, :, :_FLOAT_BYTES].copy().reshape(len(rows), rows.shape[1] * _FLOAT_BYTES)
