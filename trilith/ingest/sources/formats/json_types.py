"""Validation of JSON members against the types that the job file declares."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.reasons import Reason, ReasonCode

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import Bool
    from trilith.ingest.arrow import ArrowArray

JsonType = Literal["string", "int", "number", "bool", "strings", "ints", "numbers", "bools"]

# A string is accepted if it spells a value of the type, as in a CSV file.
_SPELLINGS = {
    "int": r"^\s*[-+]?\d+\s*$",
    "number": r"^\s*[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?\s*$",
    "bool": r"(?i)^\s*(true|false|0|1)\s*$",
}


def find_type_errors(columns: pa.RecordBatch, types: Mapping[str, JsonType]) -> dict[int, str]:
    """Return the rejection reason of each row that has a value of the wrong type."""
    reasons: dict[int, str] = {}
    for name, kind in types.items():
        if name not in columns.schema.names:
            continue
        column: Any = columns[name]
        rows = np.arange(len(column))
        # A plural type, such as "ints", allows lists. `rows` gives the row of each value that is checked.
        scalar = kind.removesuffix("s")
        if pt.is_list(column.type):
            lists = column
            column = lists.flatten()
            rows = np.asarray(pc.list_parent_indices(lists))
            allows_lists = scalar != kind
            fits = _type_mask(column, scalar) if allows_lists else np.zeros(len(column), np.bool_)
        else:
            fits = _type_mask(column, scalar)
        for row in np.unique(rows[~fits]):
            reason = Reason(f"{name} is not {kind}, as source.columns says", ReasonCode.COLUMN_TYPE)
            reasons.setdefault(int(row), reason)
    return reasons


def _type_mask(column: ArrowArray, kind: str) -> Bool:
    """Return a mask of the values that are valid for a scalar type. A null is always valid."""
    stored_type = column.type
    fits: Any
    if pt.is_null(stored_type) or kind == "string":
        return np.ones(len(column), np.bool_)
    if pt.is_string(stored_type):
        fits = pc.match_substring_regex(column, _SPELLINGS[kind])
    elif kind == "bool":
        numbers: Any = column.cast(pa.float64())
        fits = pc.is_in(numbers, pa.array([0.0, 1.0, None]))
    elif pt.is_boolean(stored_type):
        fits = pc.is_null(column)  # true and false are not numbers
    elif kind == "int" and pt.is_floating(stored_type):
        fits = pc.equal(column, pc.floor(column))
    else:
        return np.ones(len(column), np.bool_)
    return np.asarray(fits.fill_null(True).to_numpy(zero_copy_only=False), np.bool_)
