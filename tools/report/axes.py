"""Axes with round ticks, and the SVG around a chart."""

from __future__ import annotations

import math
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

WIDTH, HEIGHT = 620, 300
RIGHT, TOP, BOTTOM = WIDTH - 14, 16, HEIGHT - 46

_ROUND_STEPS = (1.0, 2.0, 2.5, 5.0, 10.0)


@dataclass(frozen=True, slots=True)
class Axis:
    """Maps values low..high to coordinates begin..end (which may run backwards), with ticks."""

    low: float
    high: float
    begin: float
    end: float
    ticks: tuple[float, ...]
    decimals: int

    def place(self, value: float) -> float:
        return self.begin + (value - self.low) / (self.high - self.low) * (self.end - self.begin)

    def label(self, tick: float) -> str:
        """A tick's text; large numbers in thousands and millions."""
        step = self.ticks[1] - self.ticks[0] if len(self.ticks) > 1 else self.high - self.low
        for size, unit in ((1e6, " M"), (1e3, " k")):
            if max(abs(self.low), abs(self.high)) >= 10 * size and step >= size / 20:
                text = f"{tick / size:.2f}".rstrip("0").rstrip(".")
                return f"{text}{unit}" if tick else "0"
        return f"{tick:,.{self.decimals}f}"


def axis(low: float, high: float, begin: float, end: float, *, about: int = 5) -> Axis:
    """An axis that covers low to high in about so many round steps, from tick to tick."""
    if not high > low:
        margin = abs(low) * 0.05 or 0.5
        low, high = low - margin, high + margin
    step = _round_step((high - low) / about)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    ticks = tuple(number * step for number in range(first, last + 1))
    return Axis(first * step, last * step, begin, end, ticks, _decimals(step))


def element(name: str, content: str = "", **attributes: object) -> str:
    """An element. In attribute names an underscore means a dash; one at the end is dropped."""
    written = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{escape(_number(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    return f"<{name}{written}>{content}</{name}>" if content else f"<{name}{written}/>"


def text(content: str, x: float, y: float, **attributes: object) -> str:
    return element("text", escape(content), x=x, y=y, **attributes)


def frame(label: str, parts: Iterable[str]) -> str:
    """A whole chart. label: its text for screen readers."""
    return element(
        "svg",
        "".join(parts),
        viewBox=f"0 0 {WIDTH} {HEIGHT}",
        role="img",
        aria_label=label,
    )


def _round_step(step: float) -> float:
    size = 10.0 ** math.floor(math.log10(step))
    return next(size * each for each in _ROUND_STEPS if size * each >= step * (1 - 1e-9))


def _decimals(step: float) -> int:
    """How many decimals ticks need to differ in print."""
    for decimals in range(10):
        if math.isclose(round(step, decimals), step, rel_tol=1e-6):
            return decimals
    return 10


def _number(value: object) -> str:
    """Coordinates to a hundredth of a unit: as fine as the eye sees, in half the bytes."""
    return f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
