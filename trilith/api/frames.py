"""Read the columns of pandas, Polars and Arrow tables, without importing pandas or Polars."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import time, timedelta
from typing import Any

import numpy as np
import pyarrow as pa

from trilith.ingest.errors import RecordsError

_ACCEPTED = "pass a pandas or Polars DataFrame, an Arrow table, a dict of columns, a list of records or a path"
_PLAIN = frozenset({int, str, bool, type(None)})


def is_table(data: object) -> bool:
    """Return whether `data` holds columns, as opposed to a path or an iterable of records."""
    return (
        isinstance(data, Mapping)
        or _is_instance_if_imported(data, "pandas", "DataFrame")
        or _is_arrow(data)
    )


def to_plain_value(value: Any) -> Any:
    """Convert a value that a record cannot hold, such as a set or a duration. Missing values become None."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is float:
        return value if value == value else None  # only NaN differs from itself

    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, np.timedelta64):
        return to_plain_value(float(value / np.timedelta64(1, "s")))
    if isinstance(value, set | frozenset):
        return sorted(value, key=str)
    if kind.__name__ in ("NAType", "NaTType"):  # the missing values of pandas
        return None
    if isinstance(value, time) or _is_instance_if_imported(value, "pandas", "Period", "Interval"):
        return str(value)
    return value


class Frame:
    """Named columns of equal length. A column is converted only if it is used. Raises RecordsError."""

    def __init__(self, data: Any) -> None:
        pairs = [(str(name), column) for name, column in _named_columns(data)]
        self._columns = dict(pairs)
        self._counts = Counter(name for name, _ in pairs)
        self._converted: dict[str, Any] = {}

        lengths = {name: _column_length(name, column) for name, column in pairs}
        self.rows = next(iter(lengths.values()), 0)
        for name, length in lengths.items():
            if length != self.rows:
                raise RecordsError(
                    f"column {name} has {length:,} values, but the first column has {self.rows:,}"
                )

        # The columns that may be features by default.
        self.names = [*self._columns]
        if _is_instance_if_imported(data, "pandas", "DataFrame"):
            # A named index, such as the time, can be used as a column but is no feature by default.
            for name in filter(None, data.index.names):
                self._columns.setdefault(str(name), data.index.get_level_values(name))

    def add(self, name: str, values: Any) -> None:
        """Add or replace a column, such as the label. A new one is not in `names`, and so is no feature by default.

        If `values` is a Series such as df["click"], the column of that name is removed from `names`, because it would
        reveal the label.
        """
        has_one_column = getattr(values, "shape", ())[1:] == (1,)
        if has_one_column and is_table(values):
            [(_, values)] = _named_columns(values)

        origin = str(getattr(values, "name", name))
        self.names = [column for column in self.names if column != origin]
        if _column_length(name, values) != self.rows:
            raise RecordsError(f"y has {len(values):,} values, but the data has {self.rows:,} rows")
        self._columns[name] = values
        self._counts[name] = 1

    def table(self, names: Iterable[str]) -> pa.Table:
        """Return the columns that have these names or contain them as members ("user.id")."""
        wanted = set()
        for name in names:
            wanted.add(name)
            while "." in name:
                name = name.rpartition(".")[0]
                wanted.add(name)

        present = self._columns.keys() & wanted
        # The result keeps the order of the data's columns. A single column needs no scan for that.
        ordered = self._columns if len(present) > 1 else present
        columns = {name: self._arrow_column(name) for name in ordered if name in present}
        # The placeholder column keeps the row count of a table that has none of the names.
        return pa.table(columns or {"nothing": pa.nulls(self.rows)})

    def _arrow_column(self, name: str) -> Any:
        if self._counts[name] > 1:
            raise RecordsError(
                f"the data has {self._counts[name]} columns named {name}; rename them"
            )
        if name not in self._converted:
            _require_encodable_name(name)
            self._converted[name] = _as_arrow(name, self._columns[name])
        return self._converted[name]


def _named_columns(data: Any) -> Iterable[tuple[Any, Any]]:
    if _is_instance_if_imported(data, "polars", "LazyFrame"):
        data = data.collect()
    if isinstance(data, Mapping) or _is_instance_if_imported(data, "pandas", "DataFrame"):
        return list(data.items())
    if _is_instance_if_imported(data, "polars", "DataFrame"):
        return list(data.to_dict().items())
    if isinstance(data, np.ndarray) and data.dtype.names:
        return [(name, data[name]) for name in data.dtype.names]
    if _is_arrow(data) and not _is_series(data):
        table = pa.table(data)
        return list(zip(table.column_names, table.columns, strict=True))

    records = list(data) if isinstance(data, Iterable) else [data]
    if not all(isinstance(record, Mapping) for record in records):
        raise RecordsError(f"found {type(data).__name__}, which has no named columns; {_ACCEPTED}")
    names = dict.fromkeys(name for record in records for name in record)
    return [(name, [record.get(name) for record in records]) for name in names]


def _require_encodable_name(name: str) -> None:
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise RecordsError(
            f"the column name {name!r} has an unpaired surrogate, such as half of an emoji; rename the column"
        ) from error


def _column_length(name: str, column: Any) -> int:
    if isinstance(column, str | bytes | Mapping) or not hasattr(column, "__len__"):
        raise RecordsError(
            f"{name} is a single value, not a column; use predict_one or learn_one for one record"
        )
    return len(column)


def _as_arrow(name: str, column: Any) -> Any:
    array = _try_arrow_conversion(column)
    if array is None or _needs_plain_values(array.type):
        from trilith.ingest.events_service.python_records import values_to_column

        values = column.to_pylist() if hasattr(column, "to_pylist") else column
        return values_to_column(name, [to_plain_value(value) for value in values])
    return array


def _needs_plain_values(kind: Any) -> bool:
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    is_of_pandas = getattr(kind, "extension_name", "").startswith("pandas.")
    return is_of_pandas or pa.types.is_duration(kind) or pa.types.is_time(kind)


def _try_arrow_conversion(column: Any) -> Any:
    """Return a column as an Arrow array, or None if Arrow cannot convert it faithfully."""
    if isinstance(column, pa.Array | pa.ChunkedArray):
        return column
    if _is_instance_if_imported(column, "polars", "Series"):
        return None if str(column.dtype) in ("Object", "Int128", "UInt128") else column.to_arrow()
    if isinstance(column, np.ndarray) and column.ndim == 2:
        column = column[:, 0] if column.shape[1] == 1 else list(column)

    is_typed = str(getattr(column, "dtype", "object")).lower() != "object"
    try:
        array: Any = pa.array(column, from_pandas=True)
    except pa.ArrowException, OverflowError, TypeError, ValueError:
        return None

    # Among Python objects, Arrow silently turns booleans into floats and numbers into times.
    is_doubtful = pa.types.is_floating(array.type) or pa.types.is_temporal(array.type)
    return array if is_typed or not is_doubtful else None


def _is_series(data: object) -> bool:
    return any(_is_instance_if_imported(data, module, "Series") for module in ("pandas", "polars"))


def _is_arrow(data: object) -> bool:
    is_lazy = _is_instance_if_imported(data, "polars", "LazyFrame")
    return is_lazy or hasattr(data, "__arrow_c_stream__")


def _is_instance_if_imported(data: object, module: str, *names: str) -> bool:
    """Return whether `data` has one of a module's classes. It cannot if the module was never imported."""
    # Without the module, each class is replaced by (), of which nothing is an instance.
    return isinstance(data, tuple(getattr(sys.modules.get(module), name, ()) for name in names))


def as_records(data: Any) -> list[dict[str, Any]]:
    """Return one record, several records or a DataFrame as a list of records. Raises RecordsError."""
    if isinstance(data, Mapping):
        data = [data]
    elif not isinstance(data, list | tuple | Iterator):
        frame = Frame(data)
        data = frame.table(frame.names).to_pylist()
    records = [*data]
    if not all(isinstance(record, Mapping) for record in records):
        raise RecordsError("each record must be a mapping such as {'item': 'lamp'}")
    return [{str(name): to_plain_value(record[name]) for name in record} for record in records]
