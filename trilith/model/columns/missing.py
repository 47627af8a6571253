"""Strings that mean a missing value, such as "NULL" and "NaN"."""

from __future__ import annotations

from dataclasses import dataclass, field

from trilith.model.columns.canonical import FractionRules

# The strings that pandas reads as missing by default, and \N of Hive, MySQL and PostgreSQL.
USUAL = (
    "NULL",
    "null",
    "None",
    "NaN",
    "nan",
    "-NaN",
    "-nan",
    "<NA>",
    "N/A",
    "n/a",
    "#N/A",
    "#N/A N/A",
    "#NA",
    "1.#IND",
    "-1.#IND",
    "1.#QNAN",
    "-1.#QNAN",
    "NaT",
    "\\N",
)

# Strings that trackers write when they have no ID. Each has an embedding like any category, but identifies
# nothing; see model.fids.is_anonymous().
PLACEHOLDERS = (
    *("undefined", "Undefined", "UNDEFINED", "[object Object]"),
    *("(not set)", "(none)", "(null)", "<null>", "<nil>", "Null"),
    *("00000000-0000-0000-0000-000000000000", "0" * 32, "0" * 24),
)


@dataclass(frozen=True)
class MissingStrings(FractionRules):
    """The strings that are treated as missing values, in addition to the empty string and NaN.

    texts: Markers for every column. They match by value, so "-1" also matches the integer -1.
    in_numbers: Markers for numbers, labels and times only, because an ID such as "NA" (Namibia) is valid.
    """

    texts: tuple[str, ...] = USUAL
    in_numbers: tuple[str, ...] = ("NA",)
    is_usual: bool = field(init=False, repr=False, compare=False)
    _hash: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_usual", (self.texts, self.in_numbers) == (USUAL, ("NA",)))
        # Precompute the hash, since this is a cache key for every column of every request.
        object.__setattr__(self, "_hash", hash((self.texts, self.in_numbers)))

    def __hash__(self) -> int:
        return self._hash


USUAL_MISSING = MissingStrings()
