"""A mark is the name of the snapshot that holds the tables at one position."""

from __future__ import annotations

import re

from trilith.base.errors import SpecError
from trilith.ps.loop import Position

_MARK = re.compile(r"step-([0-9]{1,18})-([0-9a-f]{1,15})")


def mark_name(position: Position) -> str:
    return f"step-{position.step}-{position.history:x}"


def parse_mark(mark: object) -> Position:
    """Return the position that a mark names. Raises SpecError if the value is no mark."""
    match = _MARK.fullmatch(mark) if isinstance(mark, str) else None
    if match is None:
        raise SpecError(
            f"{mark!r:.80} is not a mark of a job's tables; pass a value that mark() has returned, such "
            "as 'step-1200-6587e1c3a9f20'"
        )
    return Position(history=int(match[2], 16), step=int(match[1]))
