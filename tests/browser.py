"""A browser without a window for tests of pages, and what they look like in it."""

from __future__ import annotations

import shutil
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from playwright.sync_api import Browser, Page

# git ignores it.
SCREENSHOTS = Path(__file__).parents[1] / "runs" / "screenshots"
PROGRAMS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
# Least share of a chart that its lines and labels cover.
LEAST_INK = 0.01
# For whatever a page must show; on a busy machine it takes its time.
TIMEOUT_MS = 60_000.0
_QUIET = (
    *("--disable-gpu", "--disable-quic", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)

Look = Literal["light", "dark", "phone"]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Chromium, where this machine has it."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if program is None:
        pytest.skip(f"no browser is installed ({', '.join(PROGRAMS)})")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        opened = playwright.chromium.launch(executable_path=program, args=_QUIET)
        yield opened
        opened.close()


@contextmanager
def open_page(
    browser: Browser, url: str, look: Look = "light", *, has_outage: bool = False
) -> Iterator[Page]:
    """A page at a URL. When the block ends, its console must be empty and nothing may have come from elsewhere.

    With `has_outage`, the console may report failed requests.
    """
    is_phone = look == "phone"
    context = browser.new_context(
        viewport={"width": 390, "height": 844} if is_phone else {"width": 1280, "height": 800},
        device_scale_factor=2 if is_phone else 1.5,
        color_scheme="dark" if look == "dark" else "light",
        is_mobile=is_phone,
        has_touch=is_phone,
        locale="en-GB",
        timezone_id="UTC",
    )
    context.set_default_timeout(TIMEOUT_MS)
    page = context.new_page()
    messages: list[str] = []
    page.on("console", lambda message: messages.append(f"{message.type}: {message.text}"))
    page.on("pageerror", lambda error: messages.append(f"error: {error}"))
    requested: list[str] = []
    page.on("request", lambda request: requested.append(request.url))
    try:
        page.goto(url)
        yield page
        if has_outage:
            messages = [text for text in messages if "Failed to load resource" not in text]
        assert messages == []
        origin = url.rstrip("/") if url.startswith("http") else url
        assert [url for url in requested if not url.startswith((origin, "data:", "blob:"))] == []
    except Exception:
        print(page.evaluate("document.body.innerText"))
        raise
    finally:
        context.close()


def take_screenshot(page: Page, name: str) -> None:
    """The whole page as SCREENSHOTS/name.png, for people to look at."""
    SCREENSHOTS.mkdir(parents=True, exist_ok=True)
    width = page.viewport_size["width"] if page.viewport_size else 1280
    # Charts are drawn anew for a window of another size; a picture of more than the window would come before that.
    page.set_viewport_size(
        {"width": width, "height": page.evaluate("document.documentElement.scrollHeight")}
    )
    page.evaluate(
        "() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
    )
    page.screenshot(path=SCREENSHOTS / f"{name}.png")


def chart_coverage(page: Page) -> list[float]:
    """Of each chart, the share of its area that something is drawn on."""
    found: list[float] = page.evaluate(
        """() => [...document.querySelectorAll("canvas")].map((canvas) => {
          const copy = document.createElement("canvas");
          copy.width = canvas.width;
          copy.height = canvas.height;
          const context = copy.getContext("2d", {willReadFrequently: true});
          context.drawImage(canvas, 0, 0);
          const {data} = context.getImageData(0, 0, copy.width, copy.height);
          let drawn = 0;
          for (let place = 3; place < data.length; place += 4) drawn += data[place] > 0;
          return drawn / (copy.width * copy.height);
        })"""
    )
    return found
