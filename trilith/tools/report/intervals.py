"""An SVG chart of values with confidence intervals, one per row, around a zero line."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.tools.report.axes import BOTTOM, HEIGHT, RIGHT, TOP, axis, element, frame, text

if TYPE_CHECKING:
    from collections.abc import Sequence

# The width reserved for names, and how many characters fit in it.
_LEFT = 218
_NAME_LETTERS = 31
# More rows would be unreadable.
MOST_INTERVALS = 14


@dataclass(frozen=True, slots=True)
class ConfidenceInterval:
    """A value with its two-sided margin, if known. `color` indexes the page's palette."""

    name: str
    value: float
    margin: float | None
    color: int


def interval_chart(intervals: Sequence[ConfidenceInterval], label: str, x_label: str) -> str:
    """Return the first MOST_INTERVALS intervals as SVG. `label` is for screen readers."""
    shown = intervals[:MOST_INTERVALS]
    if not shown:
        return frame(label, [text("nothing was measured", _LEFT, (TOP + BOTTOM) / 2)])
    low = min(0.0, *(one.value - (one.margin or 0.0) for one in shown))
    high = max(0.0, *(one.value + (one.margin or 0.0) for one in shown))
    x = axis(low, high, _LEFT, RIGHT)
    step = (BOTTOM - TOP) / len(shown)
    parts = []
    for tick in x.ticks:
        at = x.place(tick)
        parts.append(element("line", x1=at, x2=at, y1=TOP, y2=BOTTOM, class_="grid"))
        anchor = "end" if at > RIGHT - 4 else "middle"
        parts.append(text(x.label(tick), at, BOTTOM + 18, text_anchor=anchor, class_="tick"))
    zero = x.place(0.0)
    parts.append(element("line", x1=zero, x2=zero, y1=TOP, y2=BOTTOM, class_="mark"))
    middle = (_LEFT + RIGHT) / 2
    parts.append(text(x_label, middle, HEIGHT - 8, text_anchor="middle", class_="label"))
    for number, one in enumerate(shown):
        y = TOP + step * (number + 0.5)
        name = one.name if len(one.name) <= _NAME_LETTERS else f"{one.name[: _NAME_LETTERS - 1]}…"
        parts.append(text(name, _LEFT - 10, y + 4, text_anchor="end", class_="note strong"))
        at, said = x.place(one.value), f"{one.name}: {one.value:+.5f}"
        if one.margin is not None:
            ends = x.place(one.value - one.margin), x.place(one.value + one.margin)
            parts.append(
                element("line", x1=ends[0], x2=ends[1], y1=y, y2=y, class_=f"line c{one.color}")
            )
            said += f" ± {one.margin:.5f}"
        dot = element("title", said)
        parts.append(element("circle", dot, cx=at, cy=y, r=4.5, class_=f"bar c{one.color}"))
    return frame(label, parts)
