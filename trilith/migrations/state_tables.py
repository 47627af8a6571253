"""Migrate the state tables and quantiles of releases up to 499ec90.

Their rows had no event sort keys (ps.state.event_order). Sort keys are the last words of a row, and 0 is a valid key, so
each row is padded with zeros. Their quantiles get empty sketches, which start from the stored quantiles at the next update.
"""

from __future__ import annotations

import json
import re
from math import prod
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.base.arrays import F32

# The name of the dense variable with the quantiles of numeric inputs.
QUANTILES = "quantiles"
# A sketch has this many floats for each weight of that variable.
_SKETCH_FLOATS = 20

# For example: tally of 2 over 3600, 86400 s with sums of ["price"]
_COUNTERS = re.compile(r"tally of (\d+) over ([\d, ]+) s(?: with sums of (.*))?")
# A row of counters starts with three times and the two words of an item. A summed column has six cells.
_COUNTER_HEAD_WORDS = 5
_CELLS_PER_SUM = 6

_ENTRY_WORDS = 3
_SORT_KEY_WORDS = 2
# A row of these tables is a list of entries, and has a sort key for each entry.
_SORTED_PER_ENTRY = ("@histories", "@attributes")
# A row of these tables has one sort key.
_SORTED_PER_ROW = ("@statistics", "@vectors")


def migrate_table(name: str, width: int, rule: str) -> tuple[int, str] | None:
    """Return the new width and merge rule of a stored table, or None if it needs no migration."""
    if counters := _COUNTERS.match(rule):
        return _migrate_counters(*counters.groups())

    if rule != "sgd":  # the stored name of the rule Overwrite
        return None
    sort_keys = width // _ENTRY_WORDS if name in _SORTED_PER_ENTRY else int(name in _SORTED_PER_ROW)
    return (width + _SORT_KEY_WORDS * sort_keys, "latest by event order") if sort_keys else None


def _migrate_counters(outcomes: str, windows: str, sums: str | None) -> tuple[int, str]:
    windows_s = json.loads(f"[{windows}]")
    numbers = json.loads(sums or "[]")
    settings = {"outcomes": int(outcomes), "windows_s": windows_s, "numbers": numbers}

    # Each outcome has a time. Each cell has two words, for the two panes of its window.
    cells = len(windows_s) * (int(outcomes) + _CELLS_PER_SUM * len(numbers))
    width = _COUNTER_HEAD_WORDS + int(outcomes) + 2 * cells + _SORT_KEY_WORDS
    return width, f"windowed counters {json.dumps(settings)}"


def migrate_variable(name: str, shape: tuple[int, ...], optimizer: str) -> tuple[int, str] | None:
    """Return the new state size and optimizer of a stored dense variable, or None if it needs no migration."""
    if (name, optimizer) != (QUANTILES, "running_mean"):
        return None
    return _SKETCH_FLOATS * prod(shape), "quantile_sketch"


def pad_rows(rows: F32, width: int) -> F32:
    """Pad rows, float32[n, at most `width`], with sort keys of zero."""
    # Imported here, so that ps-admin can read a manifest without loading numpy.
    import numpy as np

    return np.pad(rows, ((0, 0), (0, width - rows.shape[1])))


def width_without_sort_keys(table: str, width: int) -> int:
    """Return the width that a state table's rows had before their migration."""
    if table in _SORTED_PER_ENTRY:
        return width // (_ENTRY_WORDS + _SORT_KEY_WORDS) * _ENTRY_WORDS
    return width - _SORT_KEY_WORDS if table in _SORTED_PER_ROW else width
