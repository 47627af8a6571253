"""Format numbers, durations, sizes and timestamps for display."""

from __future__ import annotations

from datetime import UTC, datetime

UNKNOWN = "–"


def format_number(value: float | None, digits: int = 0) -> str:
    """Format a number with thousands separators, or None as a dash."""
    return UNKNOWN if value is None else f"{value:,.{digits}f}"


def format_count(n: int, noun: str) -> str:
    """Format a count with its noun: 1 file, 2 files."""
    return f"{n:,} {noun}{'' if n == 1 else 's'}"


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
