"""A plain reference for readers of base snapshots in pieces."""

from copy import deepcopy
from dataclasses import replace

from trilith.ps.store.formats.rows import merge_newest


def assemble_base(pieces):
    """Return the whole base snapshot that a stream of pieces describes."""
    for piece in pieces:
        if piece.base:
            parts = {}
        for name, rows in piece.tables.items():
            parts.setdefault(name, []).append(deepcopy(rows))
    tables = {
        name: replace(merge_newest(deltas), removed=deltas[0].removed[:0])
        for name, deltas in parts.items()
    }
    return replace(piece, base=True, tables=tables)
