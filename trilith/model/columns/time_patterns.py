"""Parse string columns with a strptime pattern. Directives behave as in Python or are rejected."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from functools import cache
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.base.units import timestamp_us
from trilith.model.columns.arrow import null_mask, take_rows, to_int64_filled, to_string_list
from trilith.model.columns.zone_names import ZONE_NAME, find_zone

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.zones import Zone

# Sentinels for an invalid time and for an ambiguous time zone name.
UNREADABLE = -1
UNKNOWN_ZONE = -2
# A directive with its flags and its letter, or literal text.
_TOKEN = re.compile(r"%([-_0^#EO]*)(.?)|([^%]+)", re.DOTALL)
# Compound directives (in the C locale) and aliases.
_EXPANSIONS: Mapping[str, str] = MappingProxyType(
    {
        "c": "%a %b %d %H:%M:%S %Y",
        "r": "%I:%M:%S %p",
        "F": "%Y-%m-%d",
        "R": "%H:%M",
        **dict.fromkeys("Dx", "%m/%d/%y"),
        **dict.fromkeys("TX", "%H:%M:%S"),
        "e": "%d",
        "h": "%b",
        "k": "%H",
        "l": "%I",
        "P": "%p",
        "n": " ",
        "t": " ",
    }
)
# The most digits of each numeric directive.
_DIGITS: Mapping[str, int] = MappingProxyType(
    {**dict.fromkeys("dmyHMSIC", 2), "Y": 4, "j": 3, "w": 1, "u": 1}
)
_REGEXES: Mapping[str, str] = MappingProxyType(
    {
        **{name: rf"\s*\d{{1,{most}}}" for name, most in _DIGITS.items()},
        **dict.fromkeys("aAbB", r"\pL+\.?"),
        "f": r"\d{1,9}",
        "p": r"[ap]\.?m\.?",
        "z": r"(?:z|[+-]\d\d:?(?:\d\d)?)",
        "Z": ZONE_NAME,
    }
)
# Only Python's strptime handles week numbers.
_WEEK_DIRECTIVES = frozenset("GVUW")
# Directives that Arrow parses correctly, except for days that do not exist in the month.
_ARROW_DIRECTIVES = frozenset("aAbBdHIMmpSYyz%")
_MONTHS = "january february march april may june july august september october november december"
_MONTH_NAMES = {
    name: number
    for number, month in enumerate(_MONTHS.split(), start=1)
    for name in (month, month[:3], month[:4])
}
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND_US = 1_000_000
_DAY_US = 86_400_000_000
# Arrow turns February 30 into March 2. With a UTC offset, the result can be as late as the 4th.
_FIRST_DAYS = 4


class _Token(NamedTuple):
    """A directive, such as the letter "Y" for %Y, or literal text. The other field is empty."""

    letter: str = ""
    text: str = ""


class TimePattern:
    """A compiled strptime pattern that parses string columns. Thread-safe."""

    def __init__(self, pattern: str) -> None:
        """Compile a strptime pattern. Raises ValueError if it is invalid or lacks a year."""
        self._tokens = list(_tokenize_pattern(pattern))
        # A final literal Z is read as the UTC offset %z.
        if self._tokens[-1:] == [_Token(text="Z")]:
            self._tokens[-1] = _Token(letter="z")
        letters = [letter for letter, _ in self._tokens if letter and letter != "%"]
        self._validate_directives(pattern, letters)

        self._letters = frozenset(letters)
        # The pattern without flags and compound directives, for Arrow's and Python's strptime.
        self._plain = "".join(f"%{letter}" if letter else text for letter, text in self._tokens)
        form = "".join(_token_regex(letter, text) for letter, text in self._tokens)
        self._regex = rf"(?i)^\s*{form}\s*$"
        # An all-digit pattern may arrive as a number that has lost its leading zeros, so read() pads it to
        # this width. The width is 0 for other patterns.
        is_number = all(letter in _DIGITS for letter, _ in self._tokens)
        self._width = sum(_DIGITS[letter] for letter in letters) if is_number else 0

    def read(self, texts: Column, zone: Zone | None = None) -> I64:
        """Parse strings into microseconds since 1970 (int64[n]), or UNREADABLE or UNKNOWN_ZONE on failure.

        zone: Applies to strings without a zone and resolves ambiguous zone names. The default is UTC.
        """
        if self._width:
            texts = pc.utf8_lpad(texts, self._width, "0")
        if self._letters & _WEEK_DIRECTIVES:
            return self._local_to_utc(_parse_each(texts, self._parse_with_strptime), zone)
        if not self._letters <= _ARROW_DIRECTIVES:
            return self._parse_with_regex(texts, zone)

        # Parse with Arrow, and then check with the regex the rows that failed (day 1 below) or fell on the first days
        # of a month, which may be overflows such as February 30.
        parsed: Any = pc.strptime(texts, format=self._plain, unit="us", error_is_null=True)
        times = to_int64_filled(parsed.cast(pa.int64()))
        day_of_month = np.asarray(pc.day(parsed).fill_null(1).to_numpy(zero_copy_only=False))
        doubtful = np.flatnonzero((day_of_month <= _FIRST_DAYS) & ~null_mask(texts))
        times = self._local_to_utc(np.where(null_mask(parsed), np.int64(UNREADABLE), times), zone)
        if len(doubtful):
            times[doubtful] = self._parse_with_regex(take_rows(texts, doubtful), zone)
        return times

    def _local_to_utc(self, times: I64, zone: Zone | None) -> I64:
        if zone is None or "z" in self._letters:
            return times
        return np.where(times == UNREADABLE, times, zone.to_utc_us(times))

    def _parse_with_strptime(self, text: str) -> int:
        when = datetime.strptime(text.strip(), self._plain)  # noqa: DTZ007  # read() applies the zone
        return timestamp_us(when)

    def _parse_with_regex(self, texts: Column, zone: Zone | None) -> I64:
        """Do the work of read() with the regex, which has a group named after each directive's letter."""
        matches: Any = pc.extract_regex(texts, self._regex)
        is_valid = ~null_mask(matches)
        fields: dict[str, Any] = dict(
            zip((f.name for f in matches.type), matches.flatten(), strict=True)
        )

        def field_values(letter: str, default: int = 0) -> I64:
            if letter not in fields:
                return np.full(len(texts), default, np.int64)
            digits: Any = pc.utf8_trim_whitespace(fields[letter])
            is_chosen: Any = pa.array(is_valid)
            filled: Any = pc.if_else(is_chosen, digits, "0")
            return to_int64_filled(filled.cast(pa.int64()))

        days, is_valid_date = self._days_since_epoch(field_values, fields)
        hours = field_values("H")
        minutes = field_values("M")
        seconds = field_values("S")
        # Second 60 is a leap second.
        is_valid &= is_valid_date & (hours < 24) & (minutes < 60) & (seconds <= 60)
        if "I" in fields:
            clock_hours = field_values("I")
            is_valid &= (clock_hours >= 1) & (clock_hours <= 12)
            is_pm = pc.starts_with(pc.utf8_lower(fields["p"]), "p").fill_null(False)
            hours = clock_hours % 12 + 12 * is_pm.to_numpy(zero_copy_only=False).astype(np.int64)

        times = days * _DAY_US + ((hours * 60 + minutes) * 60 + seconds) * _SECOND_US
        if "f" in fields:
            # Pad or cut the fraction to six digits, which are its microseconds.
            fraction: Any = pc.utf8_slice_codeunits(pc.utf8_rpad(fields["f"], 6, "0"), 0, 6)
            times = times + to_int64_filled(fraction.cast(pa.int64()))

        zone_names = fields.get("z", fields.get("Z"))
        if zone_names is not None:
            times = _named_zones_to_utc(times, zone_names, zone)
        elif zone is not None:
            times = zone.to_utc_us(times)
        return np.where(is_valid, times, np.int64(UNREADABLE))

    def _days_since_epoch(
        self, field_values: Callable[..., I64], fields: Mapping[str, Any]
    ) -> tuple[I64, Bool]:
        """Return the days since 1970, and a mask of the valid dates.

        field_values: Returns the integers of a directive, or its second argument (default 0) if the pattern lacks it.
        fields: The matched strings, by the letter of their directive.
        """
        years = field_values("Y")
        if "y" in fields:  # as in POSIX, 69 to 99 mean 1969 to 1999
            years = field_values("y")
            century = (
                field_values("C") * 100 if "C" in fields else np.where(years < 69, 2_000, 1_900)
            )
            years = years + century

        names = fields.get("b", fields.get("B"))
        months = field_values("m", 1) if names is None else _month_numbers(names)
        is_valid = (years > 0) & (months >= 1) & (months <= 12)
        # M8[M] counts months since 1970, and M8[D] days. A day that the month lacks lands in another month.
        month = ((np.where(is_valid, years, 1970) - 1970) * 12 + months - 1).astype("M8[M]")

        days = field_values("d", 1)
        date = month.astype("M8[D]") + (days - 1)
        is_valid &= (days >= 1) & (date.astype("M8[M]") == month)
        if "j" in fields:  # the day of the year
            days = field_values("j")
            date = month.astype("M8[Y]").astype("M8[D]") + (days - 1)
            is_valid &= (days >= 1) & (date.astype("M8[Y]") == month.astype("M8[Y]"))
        return date.astype(np.int64), is_valid

    def _validate_directives(self, pattern: str, letters: Sequence[str]) -> None:
        for letter in letters:
            if letter not in _REGEXES and letter not in _WEEK_DIRECTIVES:
                raise ValueError(
                    f"time pattern {pattern!r} has the unknown directive %{letter}; for fractional "
                    "seconds, use %f"
                )
            if letters.count(letter) > 1:
                raise ValueError(
                    f"time pattern {pattern!r} has %{letter} twice; use each directive only once"
                )

        if not {"Y", "y", "G"} & set(letters):
            raise ValueError(f"time pattern {pattern!r} has no year; add %Y or %y")
        if "I" in letters and "p" not in letters:
            raise ValueError(
                f"time pattern {pattern!r} has the 12-hour directive %I without %p (AM or PM); add %p, "
                "or use %H for a 24-hour clock"
            )
        if _WEEK_DIRECTIVES & set(letters):
            plain = "".join(f"%{letter}" if letter else text for letter, text in self._tokens)
            datetime.strptime(_EPOCH.strftime(plain), plain)  # noqa: DTZ007  # its error names what is missing


@cache
def compile_time_pattern(pattern: str) -> TimePattern:
    """Return the cached TimePattern for a strptime pattern."""
    return TimePattern(pattern)


def _tokenize_pattern(pattern: str) -> Iterator[_Token]:
    """Split a pattern into directives and literal text. Flags are dropped, and compound directives are expanded."""
    for _, letter, text in _TOKEN.findall(pattern):
        if letter in _EXPANSIONS:
            yield from _tokenize_pattern(_EXPANSIONS[letter])
        else:
            yield _Token(text="%%") if letter == "%" else _Token(letter, text)


def _token_regex(letter: str, text: str) -> str:
    if letter:
        return f"(?P<{letter}>{_REGEXES.get(letter, '')})"
    parts = re.split(r"(\s+)", text.replace("%%", "%"))
    return "".join(r"\s*" if part.isspace() else re.escape(part) for part in parts)


def _month_numbers(names: Any) -> I64:
    """Convert English month names to month numbers, with 0 for unknown names."""
    lower = pc.utf8_rtrim(pc.utf8_lower(names), ".")
    places: Any = pc.index_in(lower, pa.array(_MONTH_NAMES))
    # An unknown name gets the index -1, which the `+ 1` below turns into the leading 0.
    numbers = np.array([0, *_MONTH_NAMES.values()], np.int64)
    return numbers[to_int64_filled(places.fill_null(-1).cast(pa.int64())) + 1]


def _named_zones_to_utc(local_us: I64, names: Any, zone: Zone | None) -> I64:
    """Convert local times to UTC, using the zone name of each row."""
    encoded: Any = names.dictionary_encode()
    codes = to_int64_filled(encoded.indices.cast(pa.int64()).fill_null(-1))
    times = local_us.copy()
    for code, name in enumerate(encoded.dictionary.to_pylist()):
        in_zone = codes == code
        tz = find_zone(name, zone)
        times[in_zone] = UNKNOWN_ZONE if tz is None else tz.to_utc_us(local_us[in_zone])
    return times


def _parse_each(texts: Column, read: Callable[[str], int]) -> I64:
    """Parse strings one by one with `read`, treating ValueError as UNREADABLE."""
    times = np.full(len(texts), UNREADABLE, np.int64)
    for row, text in enumerate(to_string_list(texts)):
        try:
            times[row] = UNREADABLE if text is None else read(text)
        except ValueError:
            continue
    return times
