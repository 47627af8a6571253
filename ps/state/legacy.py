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
_COUNTERS = re.compile(r"tally of (\d+) over ([\d, ]+) s(?: with sums of (.*))?")
# Rows of these tables have one event order for each entry, or one for the whole row.
_ORDER_PER_ENTRY = ("@histories", "@attributes")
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
