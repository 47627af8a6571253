"""The stored history that a job's tables are in, and its writer (docs/design/open-tables.md#positions)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.block.fields import FieldReader
from trilith.ps.loop import Position
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import LOOP_HISTORY

if TYPE_CHECKING:
    from trilith.ps.store.location import Location


class LoopHistory(NamedTuple):
    """A run of steps.

    number: Position.history, which no other history of any store has.
    epoch: The newest checkpoint when it began. Earlier ones may belong to other histories.
    origin: The position in an earlier history that equals the first state of this one, if any does.
    writer: The ID of the only session that may add steps, or None.
    """

    number: int
    epoch: int = 0
    origin: Position | None = None
    writer: str | None = None

    def earliest_equal(self, position: Position) -> Position:
        """Return the position under which a state first occurred. The state's mark is named after it."""
        if self.origin is not None and position == Position(self.number, self.origin.step):
            return self.origin
        return position


def read_loop_history(location: Location) -> LoopHistory:
    """Return the stored history. Raises StoreError, such as FileMissingError if there is none."""
    payload = decode_record(FileKind.LOOP_HISTORY, location.read(LOOP_HISTORY), LOOP_HISTORY)
    fields = FieldReader(LOOP_HISTORY, payload, "history", 4)
    number = fields.read_int()
    epoch = fields.read_int()
    origin = fields.read_optional_nested("origin")
    position = None if origin is None else Position(origin.read_int(), origin.read_int())
    return LoopHistory(number, epoch, position, fields.read_optional_str())


def write_loop_history(location: Location, history: LoopHistory) -> None:
    """Atomically replace the stored history. Raises StoreUnavailableError."""
    location.write(LOOP_HISTORY, [encode_record(FileKind.LOOP_HISTORY, [*history])])
