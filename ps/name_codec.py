"""Encode the names of IDs as rows of floats, and decode them (ADR 0024).

A name begins in the first of the tables NAME_TABLES, and continues under the same fid in as many others as it needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.features import NAME_TABLES, NAMES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    import numpy.typing as npt

    from trilith.base.arrays import F32, I64, U8, U64, Bool
    from trilith.ps.block.block import TableDelta

    # Returns the rows of some fids in a table of names; zeros for a fid without a row.
    ReadRows = Callable[[str, U64], F32]

NAME_WIDTHS = dict(zip(NAME_TABLES, (16, 64, 320, 2_368), strict=True))
# Three bytes fit into a float32 as an integer, which passes every check for finite values.
_FLOAT_BYTES = 3
# UTF-8 has neither byte. One ends each name that fills the first table, and the other stands for NUL, which pads rows.
_END, _NUL = b"\xff", b"\xfe"
_FIRST_BYTES = NAME_WIDTHS[NAMES] * _FLOAT_BYTES
# Longer names are cut off.
MOST_NAME_BYTES = sum(NAME_WIDTHS.values()) * _FLOAT_BYTES - len(_END)
_CUT = "…"


def encoded_names(fids: U64, names: npt.NDArray[np.object_]) -> dict[str, tuple[U64, F32]]:
    """Return fids and rows by table, for n names as UTF-8 bytes. A table that no name reaches is left out, except the first."""
    texts: list[bytes] = names.tolist()
    if b"\0" in b"".join(texts):
        texts = [text.replace(b"\0", _NUL) for text in texts]
    found = {NAMES: (fids, _rows(texts, NAME_WIDTHS[NAMES]))}
    places = np.flatnonzero(_bytes(found[NAMES][1][:, -1:])[:, -1])
    rests = {at: texts[at][_FIRST_BYTES:] + _END for at in places.tolist()}
    for table in NAME_TABLES[1:]:
        if not rests:
            break
        found[table] = fids[[*rests]], _rows([*rests.values()], NAME_WIDTHS[table])
        size = NAME_WIDTHS[table] * _FLOAT_BYTES
        rests = {at: rest[size:] for at, rest in rests.items() if len(rest) > size}
    return found


def have_whole_names(fids: U64, read: ReadRows) -> Bool:
    """Return which fids have a name that is not cut off."""
    whole = np.zeros(len(fids), np.bool_)
    for table, places, raw in _parts(fids, read):
        if table == NAMES:
            whole = (raw[:, 0] != 0) & (raw[:, -1] == 0)
        else:
            whole[places] = (raw == _END[0]).any(axis=1)
    return whole


def decoded_names(fids: U64, read: ReadRows) -> tuple[list[str], list[bool]]:
    """Return the name of each fid, and whether it is whole. It is empty if there is none, and ends in an ellipsis if it is cut off."""
    texts = [b""] * len(fids)
    for _, places, raw in _parts(fids, read):
        for at, part in zip(
            places.tolist(), raw.view(f"S{raw.shape[1]}")[:, 0].tolist(), strict=True
        ):
            texts[at] += part
    whole = [0 < len(text) < _FIRST_BYTES or text.endswith(_END) for text in texts]
    # Decoding drops the end mark, and a character that is cut in two.
    names = [text.replace(_NUL, b"\0").decode(errors="ignore") for text in texts]
    for at in np.flatnonzero(np.logical_not(whole)).tolist():
        names[at] += _CUT if names[at] else ""
    return names, whole


def stored_names(fids: U64, tables: Mapping[str, TableDelta]) -> list[str | None]:
    """Return the name of each fid, or None. tables: rows of a checkpoint, sorted by fid."""

    def read(table: str, wanted: U64) -> F32:
        rows, stored = np.zeros((len(wanted), NAME_WIDTHS[table]), np.float32), tables.get(table)
        if stored is not None and stored.fids.size:
            places = np.minimum(np.searchsorted(stored.fids, wanted), stored.fids.size - 1)
            there = stored.fids[places] == wanted
            rows[there] = stored.weights[places[there]]
        return rows

    if NAMES not in tables:
        return [None] * len(fids)
    return [name or None for name in decoded_names(fids, read)[0]]


def _parts(fids: U64, read: ReadRows) -> Iterator[tuple[str, I64, U8]]:
    """Yield for each table the indexes of the names that reach it, and their bytes in it."""
    places = np.arange(len(fids))
    for table in NAME_TABLES:
        if not len(places):
            return
        raw = _bytes(read(table, fids[places]))
        yield table, places, raw
        places = places[(raw[:, -1] != 0) & (raw[:, -1] != _END[0])]


def _rows(texts: list[bytes], width: int) -> F32:
    raw = np.array(texts, f"S{width * _FLOAT_BYTES}").view(np.uint8)
    words = np.zeros((len(texts), width, 4), np.uint8)
    words[:, :, :_FLOAT_BYTES] = raw.reshape(len(texts), width, _FLOAT_BYTES)
    return words.view("<u4")[:, :, 0].astype(np.float32)


def _bytes(rows: F32) -> U8:
    """Return uint8[n, 3 * width]."""
    words = np.ascontiguousarray(rows, "<u4").view(np.uint8).reshape(*rows.shape, 4)
    return words[:, :, :_FLOAT_BYTES].copy().reshape(len(rows), rows.shape[1] * _FLOAT_BYTES)
