"""Encode event log records as Arrow record batches, with each schema stored once per segment file."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.types as pt

from trilith.ingest.errors import RecordsError
from trilith.model.columns.arrow import to_simplest_type

if TYPE_CHECKING:
    from collections.abc import Mapping

# The limit for a client's request. More columns indicate a mistake, and would make every small frame large. The log
# itself has no limit, because the joiner adds columns to records that were already accepted.
MOST_COLUMNS = 10_000


def to_storage_format(records: pa.RecordBatch) -> pa.RecordBatch:
    """Return the records in their stored form, without metadata and with dictionaries decoded.

    Raises RecordsError for missing or duplicate columns, unsupported types, or invalid data such as a string
    that is not UTF-8.
    """
    names = records.schema.names
    if not names:
        raise RecordsError("the records have no columns; do not send empty records")
    if len(set(names)) < len(names):
        [(twice, _)] = Counter(names).most_common(1)
        raise RecordsError(f"two columns are called {twice!r}; rename one")

    columns = []
    for name, column in zip(names, records.columns, strict=True):
        try:
            column.validate(full=True)
            is_encoded = _needs_dictionary(column.type)
            columns.append(to_simplest_type(column) if is_encoded else column)
        except (pa.ArrowException, ValueError, TypeError) as error:
            raise RecordsError(
                f"column {name!r} ({column.type}) cannot be stored: {error}"
            ) from error
        if is_encoded and _needs_dictionary(columns[-1].type):
            raise RecordsError(
                f"column {name!r} has dictionaries within {column.type}; decode them first"
            )
    return pa.RecordBatch.from_arrays(columns, names=names)


def _needs_dictionary(kind: Any) -> bool:
    """Return whether a type, or one nested in it, is a dictionary, run-end encoded or an extension type."""
    if (
        pt.is_dictionary(kind)
        or pt.is_run_end_encoded(kind)
        or isinstance(kind, pa.BaseExtensionType)
    ):
        return True
    return any(_needs_dictionary(kind.field(i).type) for i in range(kind.num_fields))


def encode_records(records: pa.RecordBatch) -> memoryview:
    """Serialize records as the body of one event log entry. Raises RecordsError."""
    try:
        return memoryview(records.serialize())
    except pa.ArrowException as error:
        raise RecordsError(f"Arrow cannot store these records: {error}") from error


def decode_records(body: memoryview, schema: pa.Schema) -> pa.RecordBatch:
    """Deserialize the records in the body of one event log entry, without copying."""
    return pa.ipc.read_record_batch(pa.py_buffer(body), schema)


def encode_schema(schema: pa.Schema) -> memoryview:
    return memoryview(schema.serialize())


def decode_schema(body: memoryview) -> pa.Schema:
    return pa.ipc.read_schema(pa.py_buffer(body))


def cast_null_columns(records: pa.RecordBatch, like: pa.Schema) -> pa.RecordBatch | None:
    """Cast all-null columns to their types in the schema `like`. Return None if the schemas differ otherwise."""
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
