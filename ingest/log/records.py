"""Records as the frames of a log hold them: a schema once a segment, and Arrow record batches of it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.errors import RecordsError
from trilith.model.arrow import plain

if TYPE_CHECKING:
    from collections.abc import Mapping

# A stream's records together; more is a mistake, and would make each small frame large.
MOST_COLUMNS = 10_000


def storable(records: pa.RecordBatch) -> pa.RecordBatch:
    """The records as they are stored: without metadata, and dictionaries decoded.

    Raises RecordsError where they have no columns, two of one name, a type that Arrow cannot store, or
    bytes that are not what their type says, such as text that is not UTF-8.
    """
    names = records.schema.names
    if not names:
        raise RecordsError("the records have no columns; leave empty records out")
    if len(names) > MOST_COLUMNS:
        raise RecordsError(f"the records have {len(names):,} columns; at most {MOST_COLUMNS:,}")
    if len(set(names)) < len(names):
        twice = next(name for name in names if names.count(name) > 1)
        raise RecordsError(f"two columns are called {twice!r}; rename one")
    columns = []
    for name, column in zip(names, records.columns, strict=True):
        try:
            column.validate(full=True)
            columns.append(plain(column) if _needs_dictionary(column.type) else column)
        except (pa.ArrowException, ValueError, TypeError) as error:
            raise RecordsError(
                f"column {name!r} ({column.type}) cannot be stored: {error}"
            ) from error
        if _needs_dictionary(columns[-1].type):
            raise RecordsError(
                f"column {name!r} has dictionaries within {column.type}; decode them before"
            )
    return pa.RecordBatch.from_arrays(columns, names=names)


def _needs_dictionary(kind: Any) -> bool:
    """Whether a column of this type comes with a dictionary of its own, which no frame holds."""
    if (
        pt.is_dictionary(kind)
        or pt.is_run_end_encoded(kind)
        or isinstance(kind, pa.BaseExtensionType)
    ):
        return True
    return any(_needs_dictionary(kind.field(i).type) for i in range(kind.num_fields))


def encode_records(records: pa.RecordBatch) -> memoryview:
    """The body of a frame. Raises RecordsError."""
    try:
        return memoryview(records.serialize())
    except pa.ArrowException as error:
        raise RecordsError(f"Arrow cannot store these records: {error}") from error


def decode_records(body: memoryview, schema: pa.Schema) -> pa.RecordBatch:
    """The records of a frame, in its memory."""
    return pa.ipc.read_record_batch(pa.py_buffer(body), schema)


def encode_schema(schema: pa.Schema) -> memoryview:
    """The body of a schema's frame."""
    return memoryview(schema.serialize())


def decode_schema(body: memoryview) -> pa.Schema:
    return pa.ipc.read_schema(pa.py_buffer(body))


def filled_nulls(records: pa.RecordBatch, like: pa.Schema) -> pa.RecordBatch | None:
    """The records with this schema, if they only lack values of it: null columns get its types.

    None: they do not fit.
    """
    if records.schema == like:
        return records
    kinds: Mapping[str, pa.DataType] = {field.name: field.type for field in like}
    if records.schema.names != like.names:
        return None
    columns: list[Any] = []
    for field, column in zip(records.schema, records.columns, strict=True):
        if field.type == kinds[field.name]:
            columns.append(column)
        elif pt.is_null(field.type):
            columns.append(column.cast(kinds[field.name]))
        else:
            return None
    return pa.RecordBatch.from_arrays(columns, names=like.names)
