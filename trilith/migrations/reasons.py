"""Recover the codes of reasons that earlier releases stored as text alone.

The patterns describe the wording of those releases, so they do not follow today's messages. Each code is the value of
a ReasonCode.
"""

from __future__ import annotations

import re

# The first match applies.
_REJECTION_PATTERNS = {
    "label_time": r"^label\.known_at",
    "failed_check": r"^check",
    "time_jump": r"too far ahead",
    "no_time": r"^event time '[^']*' is missing",
    "invalid_time": r"^event time",
    "no_label": r"^label.* is missing",
    "invalid_click": r"^label.* a feed's click",
    "negative_label": r"^label.* is negative",
    "large_label": r"^label.* is beyond",
    "invalid_label": r"^label",
    "no_default": r"is missing and has no default",
    "ambiguous_number": r"two readings",
    "computed_column": r"^computed",
    "truncated_list": r"list that was cut short",
    "not_a_number": r"is not a number",
    "several_values": r"holds several values",
    "not_text": r"an object, or",
    "invalid_vector": r"no list of \d+ numbers|value that is no number",
    "out_of_range": r"transform|beyond|infinite",
    "encoding": r"encoding|UTF-8|NUL byte",
    "field_count": r"fields$",
    "quoting": r"quote|carriage return",
    "not_json": r"^not JSON",
    "column_type": r"source\.columns says",
    "too_long": r"longer than",
    "gradient": r"gradient",
}


def rejection_code(text: str) -> str:
    """Return the code for a reason in a worker's state or in a dead-letter file."""
    matching = (code for code, pattern in _REJECTION_PATTERNS.items() if re.search(pattern, text))
    return next(matching, "other")


def hold_code(text: str) -> str:
    """Return the code for a reason of a hold in the serving record."""
    return "live_model_alarm" if text.startswith("live model ") else "other"
