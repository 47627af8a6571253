"""Reports load nothing, have labels, and may be empty."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.browser import LEAST_INK, browser, chart_coverage, open_page
from tests.e2e.slates import check_self_contained, spec
from trilith.tools.report.charts import (
    LineChart,
    ReferenceLine,
    Series,
    ShadedBand,
    latency_chart,
    line_chart,
)
from trilith.tools.report.intervals import ConfidenceInterval, build_axis, interval_chart
from trilith.tools.report.page import DataTable, Page, Plot, Tile, render_page
from trilith.worker.metrics.verdict import Verdict

if TYPE_CHECKING:
    from pathlib import Path

    from playwright.sync_api import Browser


__all__ = ["browser"]

LINES = LineChart(
    "two <lines> & more",
    "seconds",
    "share",
    (Series("a", [0, 1, 2, 3], [0.1, None, 0.3, 0.2], 0), Series("b", [0, 3], [0.2, 0.2], 1)),
    "{:.2f}",
    bands=(ShadedBand(1, 2, "here"),),
    levels=(ReferenceLine(0.5, "bar"),),
)
BARS = latency_chart(np.repeat([*range(47), 48.0], [3, 5] * 24))


def page() -> Page:
    return Page(
        "Title <b>",
        "about & so on",
        (Tile("t", "1", "fine", True), Tile("u", "2", "not", False), Tile("v", "3")),
        (Plot("p", "c", line_chart(LINES), (("a", 0),)), Plot("q", "d", BARS)),
        (("key", "value <x>"),),
        (("source", "<script>alert(1)</script>"),),
        Verdict(False, "worse & <worse>"),
        (DataTable("t", "c", ("by", "n"), (("<i>", "1"), ("b", "2")), frozenset({1})),),
    )


def test_report_loads_no_external_resources_and_escapes_all_text() -> None:
    html = render_page(page())
    check_self_contained(html)
    assert "<script>alert" not in html
    assert "Title &lt;b&gt;" in html
    assert "prefers-color-scheme: dark" in html


def test_charts_are_labeled_and_include_every_point() -> None:
    assert 'aria-label="two &lt;lines&gt; &amp; more"' in line_chart(LINES)
    lines, bars = spec(line_chart(LINES)), spec(BARS)
    assert lines["data"] == [[[0, 1, 2, 3], [0.1, None, 0.3, 0.2]], [[0, 3], [0.2, 0.2]]]
    assert (lines["decimals"], lines["unit"]) == (2, "")
    assert bars["data"] == [[list(range(48)), [3, 5] * 24]]


@pytest.mark.slow
def test_charts_are_drawn_with_gaps_bands_and_levels(browser: Browser, tmp_path: Path) -> None:
    file = tmp_path / "report.html"
    file.write_text(render_page(page()), encoding="utf-8")
    with open_page(browser, file.as_uri()) as seen:
        assert len(chart_coverage(seen)) == 2
        assert min(chart_coverage(seen)) > LEAST_INK
        seen.locator(".u-over").first.hover(position={"x": 2, "y": 20})
        seen.locator(".tip", has_text="b 0.20").wait_for()


def test_empty_charts_show_a_notice() -> None:
    empty = LineChart("e", "x", "y", (Series("a", [], [], 0), Series("b", [1], [None], 1)))
    assert "nothing was measured" in line_chart(empty)
    assert "nothing was measured" in latency_chart(np.empty(0))


@pytest.mark.parametrize(
    ("low", "high"),
    [(0, 1), (0, 19_398_444), (0.7412, 0.7923), (5, 5), (0, 0), (-3, 8), (1e-6, 2e-6)],
)
def test_axes_cover_their_values_in_round_steps(low: float, high: float) -> None:
    found = build_axis(low, high, 0.0, 100.0)
    assert found.low <= low <= high <= found.high
    assert 2 <= len(found.ticks) <= 12
    labels = [found.format_tick(tick) for tick in found.ticks]
    assert len(set(labels)) == len(labels)
    assert all(-1e-6 <= found.to_pixel(tick) <= 100.0 + 1e-6 for tick in found.ticks)


def test_large_numbers_are_in_thousands_and_millions() -> None:
    millions = build_axis(0, 20e6, 0, 1)
    assert millions.format_tick(millions.ticks[-1]) == "20 M"
    thousands = build_axis(0, 40_000, 0, 1)
    assert thousands.format_tick(thousands.ticks[1]) == "10 k"


def test_markup_in_the_name_of_a_trial_is_shown_as_text() -> None:
    chart = interval_chart([ConfidenceInterval("a<b>", 0.1, 0.01, 0)], "loss", "loss")
    assert "<b>" not in chart
    assert "<title>a&lt;b&gt;: " in chart
