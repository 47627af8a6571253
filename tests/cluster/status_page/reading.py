"""Read the status page in a browser."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.sync_api import Locator, Page


def card(page: Page, title: str) -> Locator:
    return page.locator("#charts article", has=page.get_by_role("heading", name=title, exact=True))


def chart_values(page: Page, title: str) -> list[float | None]:
    """Return the points of a chart's first line. None interrupts the line."""
    card(page, title).locator("canvas").wait_for()
    return page.evaluate(
        """async (title) => {
          const {CARDS} = await import("./cards.js");
          return CARDS.find((card) => card.title === title).chart.data[1];
        }""",
        title,
    )


def has_gap(page: Page, title: str) -> bool:
    """Return whether a chart's line is interrupted and then continues."""
    values = chart_values(page, title)
    known = [place for place, value in enumerate(values) if value is not None]
    return bool(known) and None in values[known[0] : known[-1]]


def fits_window(page: Page) -> bool:
    """Return whether the page needs no sideways scrolling. A phone widens innerWidth to fit, so that cannot tell."""
    return page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"]
