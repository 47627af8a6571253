"""Resolve time zone names in strings, such as EDT, GMT+2 and Europe/Berlin."""

from __future__ import annotations

import re
from types import MappingProxyType
from typing import TYPE_CHECKING

from trilith.model.columns.zones import Zone, load_zone

if TYPE_CHECKING:
    from collections.abc import Mapping

# UTC offsets in hours. Ambiguous abbreviations (AST, BST, CST, IST) are omitted.
_OFFSET_HOURS: Mapping[str, float] = MappingProxyType(
    {
        "UTC": 0,
        "GMT": 0,
        "UT": 0,
        "Z": 0,
        "WET": 0,
        "WEST": 1,
        "CET": 1,
        "MEZ": 1,
        "CEST": 2,
        "MESZ": 2,
        "SAST": 2,
        "EET": 2,
        "EEST": 3,
        "MSK": 3,
        "PKT": 5,
        "WIB": 7,
        "AWST": 8,
        "HKT": 8,
        "SGT": 8,
        "JST": 9,
        "KST": 9,
        "ACST": 9.5,
        "ACDT": 10.5,
        "AEST": 10,
        "AEDT": 11,
        "NZST": 12,
        "NZDT": 13,
        "NDT": -2.5,
        "NST": -3.5,
        "EDT": -4,
        "EST": -5,
        "CDT": -5,
        "MDT": -6,
        "MST": -7,
        "PDT": -7,
        "PST": -8,
        "AKDT": -8,
        "AKST": -9,
        "HST": -10,
    }
)
_OFFSET = re.compile(r"(?:UTC|GMT|UT)? ?([+-])(\d\d?)(?::?(\d\d))?", re.IGNORECASE)
# Matches a zone name, in both RE2 and Python.
ZONE_NAME = r"(?:[A-Za-z]+/[A-Za-z_]+(?:[/-][A-Za-z_]+)*|(?:UTC|GMT|UT)? ?[+-]\d\d?(?::?\d\d)?|[A-Za-z]{1,5})"


def find_zone(name: str, local: Zone | None) -> Zone | None:
    """Return the time zone with this name, or None if the name is unknown or ambiguous.

    local: The zone whose own abbreviations take precedence, which resolves ambiguous names.
    """
    if local is not None and name in local.abbreviations:
        return Zone.with_fixed_offset(local.abbreviations[name])
    if name.upper() in _OFFSET_HOURS:
        return Zone.with_fixed_offset(round(_OFFSET_HOURS[name.upper()] * 3_600))

    match = _OFFSET.fullmatch(name)
    if match is not None:
        sign, hours, minutes = match.groups(default="0")
        ahead_s = int(hours) * 3_600 + int(minutes) * 60
        return Zone.with_fixed_offset(-ahead_s if sign == "-" else ahead_s)

    try:
        return load_zone(name) if "/" in name else None
    except ValueError:
        return None
