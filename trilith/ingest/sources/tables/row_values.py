"""Compare rows of a table across files: by hashes of their values, or with column statistics."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.ingest.stream.row_hashes import to_canonical_type

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import U64, Bool
    from trilith.ingest.sources.tables.lake_table import Bounds, TableFile

# Writers truncate string statistics. A prefix followed by this character is an upper bound again.
_LAST_CHARACTER = "\U0010ffff"


def multiset_match_mask(hashes: U64, pool: U64) -> Bool:
    """Return a mask of the hashes found in `pool`. A value that is in `pool` n times matches at most n times."""
    order = np.argsort(hashes, kind="stable")
    ordered = hashes[order]
    pool = np.sort(pool)

    earlier_copies = np.arange(len(ordered)) - np.searchsorted(ordered, ordered)
    copies_in_pool = np.searchsorted(pool, ordered, "right") - np.searchsorted(pool, ordered)
    is_matched = np.empty(len(hashes), np.bool_)
    is_matched[order] = earlier_copies < copies_in_pool
    return is_matched


def has_bounds(kind: pa.DataType) -> bool:
    """Return whether min/max statistics are reliable for a type. Float statistics are not, as they omit NaN."""
    checks = (pt.is_integer, pt.is_date, pt.is_timestamp, pt.is_string, pt.is_large_string)
    return any(check(kind) for check in checks)


def combined_bounds(files: Sequence[TableFile]) -> Bounds:
    """Return each column's minimum and maximum over all files, if every file has statistics for the column."""
    per_file = [file.bounds() for file in files]
    if not per_file:
        return {}

    combined = {}
    for name in per_file[0]:
        if all(name in bounds for bounds in per_file):
            lows, highs = zip(*(bounds[name] for bounds in per_file), strict=True)
            combined[name] = min(lows), max(highs)
    return combined


def in_bounds(rows: pa.RecordBatch, bounds: Bounds) -> Bool:
    """Return a mask of the rows whose values lie within the given minimum and maximum of each column."""
    inside = np.ones(rows.num_rows, np.bool_)
    for name, (low, high) in bounds.items():
        values = to_canonical_type(rows[name])
        limits = (low, high + _LAST_CHARACTER if isinstance(high, str) else high)
        with suppress(pa.ArrowException, OverflowError, TypeError):  # the file has another type
            lowest, highest = (pa.scalar(limit, values.type) for limit in limits)
            fits: Any = pc.and_(pc.greater_equal(values, lowest), pc.less_equal(values, highest))
            inside &= fits.fill_null(True).to_numpy(zero_copy_only=False)
    return inside
