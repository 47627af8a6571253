"""Columns that a function of one's own computes, the same in training and in serving.

A function is given whole columns and must depend on nothing else: what a model learned from is what it is asked with.
"""

from __future__ import annotations

import importlib
import math
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa

from trilith.model.errors import FeatureError
from trilith.model.missing import USUAL_MISSING
from trilith.model.plain_values import number_lists, numbers_given, text_lists, texts_given
from trilith.model.values import unified

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import Bool
    from trilith.model.arrow import Column
    from trilith.model.missing import MissingTexts

# Of rows that a function is asked twice for.
_ASKED_TWICE = 256
# The subject of rejections for what a function raised.
SUBJECT = "computed"

# number: float64[n], NaN where there is none. text: a list of n texts, None where there is none. Both are lists of lists
# for a column of lists; numbers, texts: for any column.
Kind = Literal["number", "text", "numbers", "texts"]


@dataclass(frozen=True, slots=True)
class ComputedColumn:
    """name: of the new column; it hides one of the records. of: the columns that it is computed from, and as
    what the function is given them, in order. function: returns n values, or n lists of values.
    """

    name: str
    function: Callable[..., Any]
    of: Mapping[str, Kind]

    @property
    def failures(self) -> str:
        """The name of the column that says why the function failed for a row, where it did for any."""
        return f"function of {self.name}"

    def failed(self, columns: pa.RecordBatch) -> Mapping[str, Bool]:
        """The rows for which the function failed, bool[n], by the kind of error, as with_computed() wrote them down."""
        if self.failures not in columns.schema.names:
            return {}
        told = columns.column(self.failures).to_pylist()
        raised = np.array([text and text.partition(":")[0] for text in told], object)
        return {kind: raised == kind for kind in sorted(set(raised.tolist()) - {None})}

    def compute(
        self, columns: Mapping[str, Column], size: int, missing: MissingTexts
    ) -> tuple[Column, Column | None]:
        """The column of so many rows, and that of failures; None: there are none. columns: what it is computed
        from; one of a single value holds for all rows.

        Raises FeatureError if the function returns another number of values.
        """
        given = [_given(columns[name], kind, size, missing) for name, kind in self.of.items()]
        parts: list[Column] = []
        failures: list[str | None] = []
        self._compute(given, size, parts, failures)
        column: Any = pa.concat_arrays(unified(parts)) if len(parts) > 1 else parts[0]
        return column, pa.array(failures, pa.string()) if any(failures) else None

    def _compute(
        self, given: Sequence[Any], size: int, parts: list[Column], failures: list[str | None]
    ) -> None:
        """Add the values of so many rows to parts; where the function fails, those of each half."""
        try:
            found = self.function(*given)
            column: Any = found if isinstance(found, pa.Array) else pa.array(found)
        except Exception as error:  # noqa: BLE001  # whatever a function of the user's raises, he is told
            if size > 1:
                half = size // 2
                self._compute([one[:half] for one in given], half, parts, failures)
                self._compute([one[half:] for one in given], size - half, parts, failures)
                return
            column = pa.nulls(size)
            failures.append(f"{type(error).__name__}: {error}")
        else:
            failures += [None] * size
        if len(column) != size:
            raise FeatureError(
                self.name, f"its function returned {len(column)} values for {size} rows"
            )
        parts.append(column)


def with_computed(
    computed: Sequence[ComputedColumn],
    each: pa.RecordBatch,
    shared: pa.RecordBatch | None = None,
    missing: MissingTexts = USUAL_MISSING,
) -> tuple[pa.RecordBatch, pa.RecordBatch | None]:
    """The columns with the computed ones. each: n rows. shared: one row that holds for all of them; what needs
    nothing else is computed once. Raises FeatureError for a column that is missing.
    """
    for one in computed:
        of_all = [] if shared is None else shared.schema.names
        absent = [name for name in one.of if name not in of_all and name not in each.schema.names]
        if absent:
            raise FeatureError(one.name, f"column {absent[0]!r} is missing")
        if shared is not None and all(name in of_all for name in one.of):
            found = one.compute({name: shared.column(name) for name in one.of}, 1, missing)
            shared = _replaced(shared, one, *found)
            continue
        columns: dict[str, Any] = {}
        for name in one.of:
            if name in each.schema.names:
                columns[name] = each.column(name)
            elif shared is not None:
                columns[name] = shared.column(name)
        each = _replaced(each, one, *one.compute(columns, each.num_rows, missing))
    return each, shared


def unsteady(
    computed: Sequence[ComputedColumn],
    columns: pa.RecordBatch,
    missing: MissingTexts = USUAL_MISSING,
) -> list[str]:
    """The columns whose functions give the first rows other values when they are asked again.

    Such a function keeps a state, draws at random or reads a clock. What cannot be computed is met, and told, elsewhere.
    """
    found: list[str] = []
    rows = columns.slice(0, _ASKED_TWICE)
    for one in computed:
        if not rows.num_rows or any(name not in rows.schema.names for name in one.of):
            continue
        given = {name: rows.column(name) for name in one.of}
        with suppress(FeatureError):
            first = one.compute(given, rows.num_rows, missing)
            again = one.compute(given, rows.num_rows, missing)
            if not _are_same(first[0].to_pylist(), again[0].to_pylist()):
                found.append(one.name)
            rows = _replaced(rows, one, *first)
    return found


def unsteady_note(name: str) -> str:
    """What a person is told of a column that unsteady() has found."""
    return (
        f"computed.{name}: asked twice for the same rows, its function gives other values. So it counts, draws or reads a clock, and "
        "the model is asked with other numbers than it learned from. `statistics: auto` counts ids the same in training and serving"
    )


def _are_same(one: Any, other: Any) -> bool:
    """Whether two values are equal, but for rounding; NaN is NaN."""
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(_are_same, one, other))
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=1e-6) or (one != one and other != other)
    return bool(one == other)


def imported(path: str, folder: Path) -> Callable[..., Any]:
    """The function "module:name"; modules beside the job file are found as well.

    Raises FeatureError where there is none.
    """
    module, colon, name = path.partition(":")
    if not (module and colon and name):
        raise FeatureError(path, "is no function; write MODULE:NAME")
    sys.path.insert(0, str(folder))
    try:
        found: Any = importlib.import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
    except (ImportError, AttributeError) as error:
        raise FeatureError(path, f"cannot be imported: {error}") from error
    finally:
        sys.path.remove(str(folder))
    if not callable(found):
        raise FeatureError(path, "is no function")
    function: Callable[..., Any] = found
    return function


def other_source(path: str, folder: Path) -> Path | None:
    """The file from which this process has the module of "module:name", if one of that name in a folder is another text."""
    module = path.partition(":")[0]
    own, known = (
        folder / f"{module.replace('.', '/')}.py",
        getattr(sys.modules.get(module), "__file__", None),
    )
    if known is None or not own.is_file() or not Path(known).is_file():
        return None
    return None if own.read_bytes() == Path(known).read_bytes() else Path(known)


def _given(column: Column, kind: Kind, size: int, missing: MissingTexts) -> Any:
    """What the function gets. A single text is repeated as one object, so that a long one is in memory once."""
    repeated = size if len(column) == 1 else 1
    match kind:
        case "text":
            return texts_given(column) * repeated
        case "texts":
            return text_lists(column) * repeated
        case "numbers":
            return number_lists(column, missing) * repeated
    values = numbers_given(column, missing)
    if isinstance(values, list):
        return values * repeated
    return np.repeat(values, repeated) if repeated > 1 else values


def _replaced(
    batch: pa.RecordBatch, one: ComputedColumn, column: Column, failures: Column | None
) -> pa.RecordBatch:
    columns = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns[one.name] = column
    if failures is not None:
        columns[one.failures] = failures
    return pa.RecordBatch.from_pydict(columns)
