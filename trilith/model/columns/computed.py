"""Columns computed by user-defined functions, identically in training and serving.

A function receives whole columns and must depend on nothing else, to avoid training-serving skew.
"""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa

from trilith.base.code_digest import container_digest
from trilith.base.job_code.files import Entry
from trilith.base.job_code.pinning import import_entry, is_received, read_source
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.plain_values import (
    column_to_numbers,
    column_to_strings,
    number_lists,
    string_lists,
)
from trilith.model.columns.values import unify_types
from trilith.model.errors import FeatureError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings

# The number of rows computed twice to check that a function is deterministic.
_CHECKED_ROWS = 256
# The subject reported when a row is rejected because a function raised.
SUBJECT = "computed"
# An error column holds the exception's type, this separator and the message for each failed row.
_TYPE_SEPARATOR = ":"

# How a function receives a column of n rows:
# - number: float64[n], with NaN if missing. For a list column, it is a list of n arrays.
# - text: A list of n strings, with None if missing. For a list column, each row is a list of strings or None.
# - numbers, texts: A list of n arrays or of n lists of strings, even if the column has scalars.
Kind = Literal["number", "text", "numbers", "texts"]


@dataclass(frozen=True, slots=True)
class ComputedColumn:
    """A column computed by a user-defined function. It hides any input column with the same name.

    `of` maps the input columns, in argument order, to their types. `function` returns one result per row.
    """

    name: str
    function: Callable[..., Any]
    of: Mapping[str, Kind]

    @property
    def error_column(self) -> str:
        """The name of the extra column that holds each row's error if the function fails on any row."""
        return f"function of {self.name}"

    def failure_masks(self, columns: pa.RecordBatch) -> Mapping[str, Bool]:
        """Return a bool[n] mask of the rows on which the function failed, for each exception type."""
        if self.error_column not in columns.schema.names:
            return {}
        reported = columns.column(self.error_column).to_pylist()
        # A row that did not fail has None in place of the name of an exception type.
        type_of_row = np.array(
            [text and text.partition(_TYPE_SEPARATOR)[0] for text in reported], object
        )
        type_names = sorted(set(type_of_row.tolist()) - {None})
        return {type_name: type_of_row == type_name for type_name in type_names}

    def compute(
        self, columns: Mapping[str, Column], size: int, missing: MissingStrings
    ) -> tuple[Column, Column | None]:
        """Compute `size` rows, and return the column and a column of errors (None if no row failed).

        An input column with a single value is broadcast to all rows.
        Raises FeatureError if the function returns the wrong number of values.
        """
        arguments = [
            _to_function_argument(columns[name], kind, size, missing)
            for name, kind in self.of.items()
        ]
        parts: list[Column] = []
        failures: list[str | None] = []
        self._compute(arguments, size, parts, failures)
        column: Any = pa.concat_arrays(unify_types(parts)) if len(parts) > 1 else parts[0]
        return column, pa.array(failures, pa.string()) if any(failures) else None

    def _compute(
        self, arguments: Sequence[Any], size: int, parts: list[Column], failures: list[str | None]
    ) -> None:
        """Append the values of `size` rows to `parts`, bisecting the rows if the function raises.

        failures: Gets one entry per row, which is the row's error message or None. A failed row's value is null.
        """
        try:
            result = self.function(*arguments)
            column: Any = result if isinstance(result, pa.Array) else pa.array(result)
        except Exception as error:  # noqa: BLE001  # any error in user code is reported per row
            if size > 1:
                half = size // 2
                self._compute([values[:half] for values in arguments], half, parts, failures)
                self._compute([values[half:] for values in arguments], size - half, parts, failures)
                return
            column = pa.nulls(size)
            failures.append(f"{type(error).__name__}{_TYPE_SEPARATOR} {error}")
        else:
            failures += [None] * size

        if len(column) != size:
            raise FeatureError(
                self.name,
                f"the function returned {len(column)} values for {size} rows; return one value per "
                "row",
            )
        parts.append(column)


def add_computed_columns(
    computed: Sequence[ComputedColumn],
    batch: pa.RecordBatch,
    shared: pa.RecordBatch | None = None,
    missing: MissingStrings = USUAL_MISSING,
) -> tuple[pa.RecordBatch, pa.RecordBatch | None]:
    """Add the computed columns to the per-row columns `batch` and the one-row columns `shared`.

    A column that needs only shared inputs is computed once. Raises FeatureError if an input is missing.
    """
    for column in computed:
        shared_names = [] if shared is None else shared.schema.names
        absent = [
            name
            for name in column.of
            if name not in shared_names and name not in batch.schema.names
        ]
        if absent:
            raise FeatureError(column.name, f"column {absent[0]!r} is missing")

        if shared is not None and all(name in shared_names for name in column.of):
            shared_inputs = {name: shared.column(name) for name in column.of}
            values, failures = column.compute(shared_inputs, size=1, missing=missing)
            shared = _set_computed_column(shared, column, values, failures)
            continue

        columns: dict[str, Any] = {}
        for name in column.of:
            if name in batch.schema.names:
                columns[name] = batch.column(name)
            elif shared is not None:
                columns[name] = shared.column(name)
        values, failures = column.compute(columns, batch.num_rows, missing)
        batch = _set_computed_column(batch, column, values, failures)
    return batch, shared


def nondeterministic_columns(
    computed: Sequence[ComputedColumn],
    columns: pa.RecordBatch,
    missing: MissingStrings = USUAL_MISSING,
) -> list[str]:
    """Return the computed columns whose functions give different values when called twice on the same rows.

    Such a function is stateful, random or reads a clock. Errors are ignored here and reported elsewhere.
    """
    names: list[str] = []
    rows = columns.slice(0, _CHECKED_ROWS)
    for column in computed:
        if not rows.num_rows or any(name not in rows.schema.names for name in column.of):
            continue
        inputs = {name: rows.column(name) for name in column.of}
        with suppress(FeatureError):
            first, failures = column.compute(inputs, rows.num_rows, missing)
            again, _ = column.compute(inputs, rows.num_rows, missing)
            if not _are_close(first.to_pylist(), again.to_pylist()):
                names.append(column.name)
            # A later function may read this column.
            rows = _set_computed_column(rows, column, first, failures)
    return names


def nondeterminism_warning(name: str) -> str:
    """Return the warning for a computed column whose function is not deterministic."""
    return (
        f"computed.{name}: the function returned different values for the same rows, so serving would "
        "see different inputs than training. Remove any state, randomness or clock reads. To count IDs "
        "consistently in training and serving, use `statistics: auto`"
    )


def _are_close(first: Any, other: Any) -> bool:
    """Return whether two values are equal up to rounding, treating NaN as equal to NaN."""
    if isinstance(first, list) and isinstance(other, list):
        return len(first) == len(other) and all(map(_are_close, first, other, strict=True))
    if isinstance(first, float) and isinstance(other, float):
        return math.isclose(first, other, rel_tol=1e-6) or (first != first and other != other)
    return bool(first == other)


def import_function(path: str, folder: Path) -> Callable[..., Any]:
    """Import the function "module:name", also searching the job file's directory, and pin its code for the run.

    Raises FeatureError if there is no such function.
    """
    module, colon, name = path.partition(":")
    if not (module and colon and name):
        raise FeatureError(path, "not a valid function reference; write MODULE:NAME")
    from trilith.base.collector import enable_gc_at_exit

    enable_gc_at_exit()
    try:
        target: Any = import_entry(Entry.of(path, folder))
        for part in name.split("."):
            target = getattr(target, part)
    except (ImportError, AttributeError) as error:
        raise FeatureError(path, f"cannot be imported: {error}") from error

    if not callable(target):
        raise FeatureError(path, "the imported object is not callable")
    container_digest(path)  # this records the containers before the code can change them
    function: Callable[..., Any] = target
    return function


def conflicting_source_path(path: str, folder: Path, *, sees_edits: bool = False) -> Path | None:
    """Return the path of the imported module if its source differs from the file in `folder`, else None.

    sees_edits: Whether it is also a conflict if the run's own file has been edited since the run began.
    """
    entry = Entry.of(path, folder)
    local_file = folder / f"{entry.module.replace('.', '/')}.py"
    imported_name = getattr(sys.modules.get(entry.module), "__file__", None)
    if imported_name is None:
        return None

    imported_file = Path(imported_name)
    is_own_file = is_received(entry) or imported_file == local_file.absolute()
    if is_own_file and not sees_edits:
        return None

    try:
        is_same = local_file.read_bytes() == read_source(imported_file)
    except OSError:  # there is nothing to compare
        return None
    return None if is_same else imported_file


def _to_function_argument(column: Column, kind: Kind, size: int, missing: MissingStrings) -> Any:
    """Convert an Arrow column to the argument of a user function, repeating a single value `size` times."""
    repeated = size if len(column) == 1 else 1
    match kind:
        case "text":
            return column_to_strings(column) * repeated
        case "texts":
            return string_lists(column) * repeated
        case "numbers":
            return number_lists(column, missing) * repeated
    values = column_to_numbers(column, missing)
    if isinstance(values, list):
        return values * repeated
    return np.repeat(values, repeated) if repeated > 1 else values


def _set_computed_column(
    batch: pa.RecordBatch, computed: ComputedColumn, column: Column, failures: Column | None
) -> pa.RecordBatch:
    columns = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns[computed.name] = column
    if failures is not None:
        columns[computed.error_column] = failures
    return pa.RecordBatch.from_pydict(columns)
