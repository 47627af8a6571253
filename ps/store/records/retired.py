"""Read and write the stream offsets of deleted input files, which checkpoints share in one file (docs/design/checkpoints.md#retention).

Instead of these retired offsets, a checkpoint lists one pseudo-partition for each pass over the data. The name of
that partition starts with the shared file's name, and its offset is the sum of the retired offsets.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import retired_offset_files

if TYPE_CHECKING:
    from trilith.ps.store.location import Location
    from trilith.ps.stream import Positions


def write_retired_offsets(location: Location, file: str, offsets: Positions) -> None:
    """Write a file of retired offsets. Raises StoreUnavailableError."""
    location.write(file, [encode_record(FileKind.RETIRED, [file, sorted(offsets.items())])])


def load_retired_offsets(location: Location, positions: Positions) -> Positions:
    """Return a checkpoint's offsets, with the retired offsets in place of their sums. Raises StoreError."""
    for file in retired_offset_files(positions):
        fields = FieldReader(
            file, decode_record(FileKind.RETIRED, location.read(file), file), "offsets", 2
        )
        if fields.read_str() != file:
            raise fields.corruption_error("the file does not match its name")
        positions = expand_retired_offsets(positions, fields.read_ints_by_name("position"))
    return positions


def expand_retired_offsets(positions: Positions, retired: Positions) -> Positions:
    """Return the offsets with `retired`, which was read from their file, in place of the sums."""
    for file in retired_offset_files(positions):
        active = {name: offset for name, offset in positions.items() if not name.startswith(file)}
        positions = retired | active
    return positions
