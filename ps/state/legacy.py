"""Read state tables and quantiles in the format of releases up to 499ec90.

Those releases stored no event sort keys (ps.state.event_order), described statistics in a sentence, and kept no sketch
behind their quantiles.
"""

from __future__ import annotations

import json
import re
from typing import Any

from trilith.ps.state.event_order import ENTRY, ORDER_WORDS

# The name of the dense variable with the quantiles of numeric inputs.
QUANTILES = "quantiles"
# For example: tally of 2 over 3600, 86400 s with sums of ["price"]
_COUNTERS = re.compile(r"tally of (\d+) over ([\d, ]+) s(?: with sums of (.*))?")
# A row of these tables is a list of entries of ENTRY words, and has a sort key of ORDER_WORDS words for each entry.
_ORDER_PER_ENTRY = ("@histories", "@attributes")
# A row of these tables has one sort key.
_ORDER_PER_ROW = ("@statistics", "@vectors")


def parse_counter_settings(stored: str) -> dict[str, Any] | None:
    """Parse statistics settings from an older release's text format. Return None for any other string."""
    match = _COUNTERS.match(stored)
    if match is None:
        return None
    outcomes, windows_s, numbers = match.groups()
    return {
        "outcomes": int(outcomes),
        "windows_s": json.loads(f"[{windows_s}]"),
        "numbers": json.loads(numbers or "[]"),
    }


def width_with_sort_keys(table: str, width: int) -> int:
    """Return the width that an older release's state table rows have once event sort keys are added."""
    if table in _ORDER_PER_ENTRY:
        return width + ORDER_WORDS * (width // ENTRY)
    return width + ORDER_WORDS if table in _ORDER_PER_ROW else width


def width_without_sort_keys(table: str, width: int) -> int:
    """Return a state table's row width without its event sort keys, as older releases stored it."""
    if table in _ORDER_PER_ENTRY:
        return width // (ENTRY + ORDER_WORDS) * ENTRY
    return width - ORDER_WORDS if table in _ORDER_PER_ROW else width
