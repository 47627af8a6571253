"""The status page of a job with four labels and 50 slices, in which one label breaks in one slice."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from tests.browser import Look, browser, open_page, take_screenshot
from tests.cluster.status_page.reading import card, fits_window
from tests.conditions import DEADLINE_S
from trilith.api.loop import Loop
from trilith.job import parse_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Iterator

    from playwright.sync_api import Browser

pytestmark = pytest.mark.system

__all__ = ["browser"]

SEED = 1
# Each label's logit for an average item.
BIASES = {"click": -1.0, "like": -1.8, "share": -2.4, "buy": -2.0}
WINDOWS = 7
WINDOW_S = 600
EXAMPLES = WINDOWS * 12_000
# This is 2026-03-01 09:00 UTC.
BEGIN_S = 1_772_355_600
BROKEN = "BR"
HOSTILE = "<img/src=x>" + "long" * 15
COUNTRIES = ["US", "IN", "JP", "DE", BROKEN, HOSTILE, *(f"country-{n}" for n in range(44))]
SHARES = [0.25, 0.15, 0.1, 0.06, 0.05, 0.005, *[0.385 / 44] * 44]


def ranking_log() -> pa.Table:
    """Return a log in which no purchase of the country BROKEN is recorded in the last two windows."""
    random = np.random.default_rng(SEED)
    seconds = np.arange(EXAMPLES) * WINDOWS * WINDOW_S // EXAMPLES
    items = random.integers(40, size=EXAMPLES)
    countries = random.choice(COUNTRIES, size=EXAMPLES, p=SHARES)
    labels = {}
    for name, bias in BIASES.items():
        logits = bias + random.normal(size=40)[items]
        labels[name] = (random.logistic(size=EXAMPLES) < logits).astype(np.int64)

    labels["buy"][(countries == BROKEN) & (seconds >= (WINDOWS - 2) * WINDOW_S)] = 0
    users = random.integers(300, size=EXAMPLES)
    columns = {"at": BEGIN_S + seconds, "user": users, "item": items, "country": countries}
    return pa.table(columns | labels)


@pytest.fixture(scope="module")
def page_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("ranker")
    pq.write_table(ranking_log(), folder / "log.parquet")
    job = {
        "job": "ranker",
        "source": {"format": "parquet", "path": "log.parquet"},
        "event_time": {"column": "at", "unit": "s"},
        "labels": [{"column": name} for name in BIASES],
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "deepfm"},
        "train": {
            "batch_size": 1_000,
            "metrics": {"window": f"{WINDOW_S}s", "group_by": ["country"], "user": "user"},
        },
        "serve": {"listen": "127.0.0.1:0"},
        "guard": "off",
    }
    parsed = parse_job(yaml.safe_dump(job), file="job.yaml", folder=folder)
    with Loop(resolve_plan(parsed)) as loop:
        loop.wait_for(EXAMPLES, DEADLINE_S)
        yield loop.page_url


@pytest.mark.parametrize("look", ["light", "phone"])
def test_broken_slice_stands_out(page_url: str, browser: Browser, look: Look) -> None:
    with open_page(browser, page_url, look) as page:
        page.locator("#label-periods", has_text="2026-03-01 09:50:00 to 10:").wait_for()
        page.locator("#label-table tbody tr", has_text="24,000").nth(3).wait_for()
        card(page, "AUC within users: click").filter(has_text="2026-03-01 09:50:00").wait_for()
        take_screenshot(page, f"status-labels-{look}")
        assert page.locator("#label-table bdi").all_inner_texts() == list(BIASES)
        assert "AUC within users" in page.locator("#label-table thead").text_content()

        # The page opens on the label with the problem, and lists the broken slice first.
        assert f"where country is {BROKEN!r}" in page.locator("#health").inner_text()
        assert page.locator("#slice-labels [aria-pressed=true]").inner_text() == "buy"
        slices = page.locator("#slices tbody bdi")
        assert slices.first.inner_text() == BROKEN
        assert page.locator("#slices tr.warning bdi").all_inner_texts() == [BROKEN]

        page.get_by_role("button", name="Show all").click()
        page.get_by_role("button", name="like").click()
        assert set(slices.all_inner_texts()) == set(COUNTRIES)
        assert page.locator("#slices tr.warning, img").count() == 0
        assert fits_window(page)
        for table in page.locator("#quality .table").all():
            assert table.evaluate("(table) => table.scrollWidth <= table.clientWidth")
