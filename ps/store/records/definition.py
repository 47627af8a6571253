"""The stored definition of a store's model, which lets a program open the store without its job file."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import DEFINITION

if TYPE_CHECKING:
    from trilith.ps.store.location import Location


class Definition(NamedTuple):
    """The job keys that concern a model (job.definition) as JSON, and the folder of the job's Python modules."""

    text: str
    folder: str


def read_definition(location: Location) -> Definition:
    """Read a store's definition. Raises StoreError, such as FileMissingError for the store of an older release."""
    payload = decode_record(FileKind.DEFINITION, location.read(DEFINITION), DEFINITION)
    fields = FieldReader(DEFINITION, payload, "definition", 2)
    return Definition(fields.read_str(), fields.read_bytes().decode(errors="surrogateescape"))


def write_definition(location: Location, definition: Definition) -> None:
    """Atomically replace a store's definition. Raises StoreUnavailableError."""
    fields: list[object] = [definition.text, definition.folder.encode(errors="surrogateescape")]
    location.write(DEFINITION, [encode_record(FileKind.DEFINITION, fields)])
