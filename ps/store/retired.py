"""Read and write the stream offsets of deleted input files, which checkpoints share in one file (ADR 0129).

In their place, a checkpoint has one partition per pass. It is named after that file and holds their sum.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.fields import Fields
from trilith.ps.store.envelope import FileKind, open_record, seal_record
from trilith.ps.store.names import retired_in

if TYPE_CHECKING:
    from trilith.ps.store.location import Location
    from trilith.ps.stream import Positions


def write_retired(location: Location, file: str, offsets: Positions) -> None:
    """Write a file of retired offsets. Raises StoreUnavailableError."""
    location.write(file, [seal_record(FileKind.RETIRED, [file, sorted(offsets.items())])])


def with_retired(location: Location, positions: Positions) -> Positions:
    """Return a checkpoint's offsets, with the retired offsets in place of their sums. Raises StoreError."""
    for file in retired_in(positions):
        fields = Fields(
            file, open_record(FileKind.RETIRED, location.read(file), file), "offsets", 2
        )
        if fields.text() != file:
            raise fields.malformed("the file does not match its name")
        positions = expanded(positions, fields.numbers_by_name("position"))
    return positions


def expanded(positions: Positions, retired: Positions) -> Positions:
    """Return the offsets with `retired`, which was read from their file, in place of the sums."""
    for file in retired_in(positions):
        active = {name: at for name, at in positions.items() if not name.startswith(file)}
        positions = retired | active
    return positions
