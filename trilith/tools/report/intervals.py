"""An SVG chart of values with confidence intervals, one per row, around a zero line."""

from __future__ import annotations

import math
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

# The size of the drawing, and the edges of the plot within it, in pixels.
WIDTH = 620
HEIGHT = 300
RIGHT = WIDTH - 14
TOP = 16
BOTTOM = HEIGHT - 46
# The distance between ticks is one of these numbers times a power of ten.
_ROUND_STEPS = (1.0, 2.0, 2.5, 5.0, 10.0)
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
        return svg_frame(label, [svg_text("nothing was measured", _LEFT, (TOP + BOTTOM) / 2)])

    low = min(0.0, *(interval.value - (interval.margin or 0.0) for interval in shown))
    high = max(0.0, *(interval.value + (interval.margin or 0.0) for interval in shown))
    axis = build_axis(low, high, _LEFT, RIGHT)

    parts = list(_draw_axis(axis, x_label))
    row_height = (BOTTOM - TOP) / len(shown)
    for row, interval in enumerate(shown):
        parts += _draw_interval(interval, axis, y=TOP + row_height * (row + 0.5))
    return svg_frame(label, parts)


def _draw_axis(axis: Axis, label: str) -> Iterable[str]:
    """Yield the grid with its ticks, the zero line and the label."""
    for tick in axis.ticks:
        x = axis.to_pixel(tick)
        anchor = (
            "end" if x > RIGHT - 4 else "middle"
        )  # keeps the last tick's text inside the drawing
        yield svg_element("line", x1=x, x2=x, y1=TOP, y2=BOTTOM, class_="grid")
        yield svg_text(axis.format_tick(tick), x, BOTTOM + 18, text_anchor=anchor, class_="tick")

    zero = axis.to_pixel(0.0)
    yield svg_element("line", x1=zero, x2=zero, y1=TOP, y2=BOTTOM, class_="mark")
    yield svg_text(label, (_LEFT + RIGHT) / 2, HEIGHT - 8, text_anchor="middle", class_="label")


def _draw_interval(interval: ConfidenceInterval, axis: Axis, y: float) -> Iterable[str]:
    """Yield a row's name, a line for its margin, and a dot for its value."""
    name = interval.name
    if len(name) > _NAME_LETTERS:
        name = f"{name[: _NAME_LETTERS - 1]}…"
    yield svg_text(name, _LEFT - 10, y + 4, text_anchor="end", class_="note strong")

    caption = f"{interval.name}: {interval.value:+.5f}"
    if interval.margin is not None:
        left = axis.to_pixel(interval.value - interval.margin)
        right = axis.to_pixel(interval.value + interval.margin)
        yield svg_element("line", x1=left, x2=right, y1=y, y2=y, class_=f"line c{interval.color}")
        caption += f" ± {interval.margin:.5f}"

    tooltip = svg_element("title", escape(caption))
    x = axis.to_pixel(interval.value)
    yield svg_element("circle", tooltip, cx=x, cy=y, r=4.5, class_=f"bar c{interval.color}")


@dataclass(frozen=True, slots=True)
class Axis:
    """A linear map from the values low..high to the coordinates begin..end, which may be reversed."""

    low: float
    high: float
    begin: float
    end: float
    ticks: tuple[float, ...]
    decimals: int

    def to_pixel(self, value: float) -> float:
        return self.begin + (value - self.low) / (self.high - self.low) * (self.end - self.begin)

    def format_tick(self, tick: float) -> str:
        """Format a tick, using k and M for large numbers."""
        step = self.ticks[1] - self.ticks[0] if len(self.ticks) > 1 else self.high - self.low
        for size, unit in ((1e6, " M"), (1e3, " k")):
            is_large = max(abs(self.low), abs(self.high)) >= 10 * size
            fits_two_decimals = step >= size / 20
            if is_large and fits_two_decimals:
                text = f"{tick / size:.2f}".rstrip("0").rstrip(".")
                return f"{text}{unit}" if tick else "0"
        return f"{tick:,.{self.decimals}f}"


def build_axis(low: float, high: float, begin: float, end: float) -> Axis:
    """Return an axis that covers low..high in roughly five round steps, starting and ending on a tick."""
    if not high > low:  # widen an empty range
        margin = abs(low) * 0.05 or 0.5
        low = low - margin
        high = high + margin
    step = _round_tick_step((high - low) / 5)
    # The ticks are the multiples first..last of the step. 1e-9 keeps a rounding error from adding a tick.
    first = math.floor(low / step + 1e-9)
    last = math.ceil(high / step - 1e-9)
    ticks = tuple(number * step for number in range(first, last + 1))
    return Axis(first * step, last * step, begin, end, ticks, _decimal_places(step))


def svg_element(name: str, content: str = "", **attributes: object) -> str:
    """Return an SVG element. Underscores in attribute names become dashes, and a trailing one is dropped."""
    written = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{escape(_format_coordinate(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    return f"<{name}{written}>{content}</{name}>" if content else f"<{name}{written}/>"


def svg_text(content: str, x: float, y: float, **attributes: object) -> str:
    return svg_element("text", escape(content), x=x, y=y, **attributes)


def svg_frame(label: str, parts: Iterable[str]) -> str:
    """Wrap parts in an SVG element. `label` is for screen readers."""
    box = f"0 0 {WIDTH} {HEIGHT}"
    return svg_element("svg", "".join(parts), viewBox=box, role="img", aria_label=label)


def _round_tick_step(step: float) -> float:
    size = 10.0 ** math.floor(math.log10(step))
    return next(size * factor for factor in _ROUND_STEPS if size * factor >= step * (1 - 1e-9))


def _decimal_places(step: float) -> int:
    for decimals in range(10):
        if math.isclose(round(step, decimals), step, rel_tol=1e-6):
            return decimals
    return 10


def _format_coordinate(value: object) -> str:
    """Round coordinates to two decimals, which looks the same in half the bytes."""
    return f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
