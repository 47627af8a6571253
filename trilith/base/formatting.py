"""Format numbers, durations, sizes, timestamps and lists for display."""

from __future__ import annotations

import re
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

UNKNOWN = "–"
# The most characters in a progress line.
LINE_COLUMNS = 100
REASONS_SHOWN = 3
# A list of up to this many lines fits on a screen, and is shown in full.
LINES_SHOWN = 40
# Messages mark commands and keys with backticks, as Markdown does.
CODE_SPAN = re.compile(r"`([^`]+)`")


def format_number(value: float | None, digits: int = 0) -> str:
    """Format a number with thousands separators, or None as a dash."""
    return UNKNOWN if value is None else f"{value:,.{digits}f}"


def format_count(n: int, noun: str) -> str:
    """Format a count with its noun: 1 file, 2 files."""
    return f"{n:,} {noun}{'' if n == 1 else 's'}"


def format_compact(value: float) -> str:
    """Format a count of any size in a few characters: 9,999, 12.3k, 1.23M, 456B."""
    if value < 10_000:
        return f"{value:,.0f}"
    rounded = float(f"{value:.3g}")
    for power, unit in enumerate("kMBT", start=1):
        if rounded < 1_000 ** (power + 1):
            return f"{rounded / 1_000**power:g}{unit}"
    return f"{rounded:.3g}"


def format_metric(value: float | None, digits: int = 4) -> str:
    """Format a metric with a fixed number of decimals, or None as a dash."""
    return UNKNOWN if value is None else f"{value:.{digits}f}"


def format_amount(value: float | None) -> str:
    """Format a number of any magnitude to four significant digits, or None as a dash."""
    if value is None:
        return UNKNOWN
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:.4g}"


def format_rate(per_s: float | None) -> str:
    """Format a rate per second, or None as a dash."""
    return UNKNOWN if per_s is None else f"{per_s:,.0f}/s"


def format_seconds(value: float | None) -> str:
    """Format a short duration, such as 250 ms or 1.50 s. From one minute up, format as format_elapsed() does."""
    if value is None:
        return UNKNOWN
    if value >= 60:
        return format_elapsed(value)
    return f"{value * 1e3:.0f} ms" if value < 1 else f"{value:.2f} s"


def format_elapsed(value_s: float) -> str:
    """Format a duration of any length: 3.4 s, 2 min 05 s, 1 h 03 min, 4 d 02 h."""
    if value_s < 60:
        return f"{value_s:.1f} s"
    minutes, rest = divmod(round(value_s), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    hours, minutes = divmod(minutes, 60)
    if hours < 48:
        return f"{hours} h {minutes:02d} min"
    return f"{hours // 24} d {hours % 24:02d} h"


def format_timestamp(ts_us: int | None) -> str:
    """Format a timestamp in UTC to the second, or a missing timestamp as a dash."""
    if ts_us is None or ts_us <= 0:
        return UNKNOWN
    return datetime.fromtimestamp(ts_us / 1e6, UTC).strftime("%Y-%m-%d %H:%M:%S")


def format_bytes(n_bytes: float) -> str:
    """Format a number of bytes: 512 B, 20 KiB, 4.7 GiB."""
    for unit in ("B", "KiB", "MiB"):
        if n_bytes < 1024:
            return f"{n_bytes:,.0f} {unit}"
        n_bytes /= 1024
    return f"{n_bytes:,.1f} GiB"


def shorten(text: str, width: int = LINE_COLUMNS) -> str:
    """Return the text as one line of at most `width` characters, with dots in place of the rest."""
    line = text.replace("\n", " ")
    return line if len(line) <= width else f"{line[: max(width - 3, 0)]}..."[:width]


def as_prose(text: str) -> str:
    """Replace the backticks in text from outside, such as a file's name, so that no part of it is shown as a command."""
    return text.replace("`", "'")


def pack_lines(
    fields: Iterable[str], width: int = LINE_COLUMNS, separator: str = "  "
) -> list[str]:
    """Join fields, in order, into lines of at most `width` characters. Only a longer field is cut."""
    lines: list[str] = []
    for field in fields:
        if lines and len(lines[-1]) + len(separator) + len(field) <= width:
            lines[-1] += separator + field
        else:
            lines.append(shorten(field, width))
    return lines


def limit_similar[T](lines: Sequence[T], key: Callable[[T], object]) -> list[tuple[T, list[T]]]:
    """Return the lines to show, each with the omitted lines that would follow it.

    A list that is longer than a screen is grouped by key. A group of more than six lines shows only its first three,
    and the third carries the omitted ones.
    """
    if len(lines) <= LINES_SHOWN:
        return [(line, []) for line in lines]

    groups: dict[object, list[T]] = {}
    for line in lines:
        groups.setdefault(key(line), []).append(line)

    shown: list[tuple[T, list[T]]] = []
    for group in groups.values():
        count = REASONS_SHOWN if len(group) > 2 * REASONS_SHOWN else len(group)
        *first_lines, last_line = group[:count]
        shown += [(line, []) for line in first_lines]
        shown.append((last_line, group[count:]))
    return shown


def list_names(names: Collection[str], most: int = 8) -> str:
    """Join the first names for a message."""
    listed = ", ".join([*names][:most])
    others = len(names) - most
    return f"{listed} and {others:,} more" if others > 0 else listed


def limit_reasons(reasons: Iterable[str]) -> list[str]:
    """Return the first three reasons of a problem, followed by the number of the others."""
    all_reasons = list(reasons)
    more = len(all_reasons) - REASONS_SHOWN
    return [*all_reasons[:REASONS_SHOWN], f"and {more:,} more"] if more > 0 else all_reasons


def summarize_reasons(reasons: Iterable[str], separator: str = "; ") -> str:
    """Join the result of limit_reasons()."""
    return separator.join(limit_reasons(reasons))


def limit_reason_counts(
    counts: Mapping[str, int], shown: int = REASONS_SHOWN
) -> list[tuple[str, int]]:
    """Return the most frequent reasons with their counts, followed by the total of the others."""
    ranked = Counter(counts).most_common()
    if others := [count for _, count in ranked[shown:]]:
        summary = f"one of {len(others):,} other reasons" if len(others) > 1 else "one other reason"
        ranked[shown:] = [(summary, sum(others))]
    return ranked


def summarize_reason_counts(counts: Mapping[str, int], separator: str) -> str:
    """Join the result of limit_reason_counts(), each written as "12 × no label"."""
    return separator.join(f"{count:,} × {reason}" for reason, count in limit_reason_counts(counts))
