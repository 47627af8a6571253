"""Parse HTML reports for the resources that they load and the data of their charts."""

from __future__ import annotations

import json
import re
from html import unescape
from html.parser import HTMLParser
from typing import Any


class Links(HTMLParser):
    """Every attribute that could make a page load something."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in ("link", "img", "iframe", "object", "embed", "base"):
            self.found.append(tag)
        self.found += [
            f"{tag} {name}" for name, _ in attrs if name in ("src", "href", "xlink:href")
        ]


def check_self_contained(html: str) -> None:
    """A page loads nothing."""
    links = Links()
    links.feed(html)
    assert links.found == []
    # Who made uPlot stands at its head.
    assert not re.search(r"https?://(?!github.com/leeoniya/uPlot )|url\(|@import", html)


def spec(drawing: str) -> dict[str, Any]:
    """What a chart tells the browser."""
    found = re.search(r'data-chart="([^"]+)"', drawing)
    assert found is not None
    reported: dict[str, Any] = json.loads(unescape(found[1]))
    return reported
