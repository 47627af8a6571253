"""Chart axes with round ticks, and SVG helpers."""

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
    """A linear map from the values low..high to the coordinates begin..end, which may be reversed."""

    low: float
    high: float
    begin: float
    end: float
    ticks: tuple[float, ...]
    decimals: int

    def place(self, value: float) -> float:
        return self.begin + (value - self.low) / (self.high - self.low) * (self.end - self.begin)

    def label(self, tick: float) -> str:
        """Format a tick, using k and M for large numbers."""
        step = self.ticks[1] - self.ticks[0] if len(self.ticks) > 1 else self.high - self.low
        for size, unit in ((1e6, " M"), (1e3, " k")):
            if max(abs(self.low), abs(self.high)) >= 10 * size and step >= size / 20:
                text = f"{tick / size:.2f}".rstrip("0").rstrip(".")
                return f"{text}{unit}" if tick else "0"
        return f"{tick:,.{self.decimals}f}"


def axis(low: float, high: float, begin: float, end: float, *, about: int = 5) -> Axis:
    """Return an axis that covers low..high in roughly `about` round steps, starting and ending on a tick."""
    if not high > low:
        margin = abs(low) * 0.05 or 0.5
        low, high = low - margin, high + margin
    step = _round_step((high - low) / about)
    first, last = math.floor(low / step + 1e-9), math.ceil(high / step - 1e-9)
    ticks = tuple(number * step for number in range(first, last + 1))
    return Axis(first * step, last * step, begin, end, ticks, _decimals(step))


def element(name: str, content: str = "", **attributes: object) -> str:
    """Return an SVG element. Underscores in attribute names become dashes, and a trailing one is dropped."""
    written = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{escape(_number(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    return f"<{name}{written}>{content}</{name}>" if content else f"<{name}{written}/>"


def text(content: str, x: float, y: float, **attributes: object) -> str:
    return element("text", escape(content), x=x, y=y, **attributes)


def frame(label: str, parts: Iterable[str]) -> str:
    """Wrap parts in an SVG element. `label` is for screen readers."""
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
    for decimals in range(10):
        if math.isclose(round(step, decimals), step, rel_tol=1e-6):
            return decimals
    return 10


def _number(value: object) -> str:
    """Round coordinates to two decimals, which looks the same in half the bytes."""
    return f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
