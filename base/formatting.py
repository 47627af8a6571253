"""Figures as people read them: numbers, durations, sizes, instants."""

from __future__ import annotations

from datetime import UTC, datetime

UNKNOWN = "–"


def number(value: float | None, digits: int = 0) -> str:
    """A number with thousands set apart, or a dash if it is unknown."""
    return UNKNOWN if value is None else f"{value:,.{digits}f}"


def count(n: int, noun: str) -> str:
    """A number and its noun: 1 file, 2 files."""
    return f"{n:,} {noun}{'' if n == 1 else 's'}"


def metric(value: float | None, digits: int = 4) -> str:
    """A metric, or a dash if it is unknown yet."""
    return UNKNOWN if value is None else f"{value:.{digits}f}"


def amount(value: float | None) -> str:
    """A number of any size, to four digits, or a dash if it is unknown."""
    if value is None:
        return UNKNOWN
    return f"{value:,.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:.4g}"


def rate(per_s: float | None) -> str:
    """Things per second."""
    return UNKNOWN if per_s is None else f"{per_s:,.0f}/s"


def seconds(value: float | None) -> str:
    """A duration that is short as a rule: 250 ms, 1.50 s; from a minute on as span() has it."""
    if value is None:
        return UNKNOWN
    if value >= 60:
        return span(value)
    return f"{value * 1e3:.0f} ms" if value < 1 else f"{value:.2f} s"


def span(value_s: float) -> str:
    """A duration of any length: 3.4 s, 2 min 05 s, 1 h 03 min, 4 d 02 h."""
    if value_s < 60:
        return f"{value_s:.1f} s"
    minutes, rest = divmod(round(value_s), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    hours, minutes = divmod(minutes, 60)
    if hours < 48:
        return f"{hours} h {minutes:02d} min"
    return f"{hours // 24} d {hours % 24:02d} h"


def instant(ts_us: int | None) -> str:
    """A time in UTC, to the second; a dash if there is none."""
    if ts_us is None or ts_us <= 0:
        return UNKNOWN
    return datetime.fromtimestamp(ts_us / 1e6, UTC).strftime("%Y-%m-%d %H:%M:%S")


def size(n_bytes: float) -> str:
    """An amount of memory, rounded: 512 B, 20 KiB, 4.7 GiB."""
    for unit in ("B", "KiB", "MiB"):
        if n_bytes < 1024:
            return f"{n_bytes:,.0f} {unit}"
        n_bytes /= 1024
    return f"{n_bytes:,.1f} GiB"
