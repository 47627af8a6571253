"""The status page of examples/closed-loop.yaml in a browser, while an operator works with the job."""

from __future__ import annotations

import re
import shlex
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

from tests.browser import browser, open_page
from tests.cli.admin.commands import run
from tests.cluster.status_page.reading import card, chart_values, has_gap
from tests.conditions import DEADLINE_S, until
from tests.ports import free_port
from trilith.api.loop import Loop
from trilith.job import parse_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = pytest.mark.system

__all__ = ["browser"]

EXAMPLES = Path(__file__).parents[3] / "examples"
HISTORY_EXAMPLES = 240
DAY_S = 86_400


@pytest.fixture
def start(tmp_path: Path):
    """Return a function that starts the job, always with the same store and page. The store's path needs quotes."""
    job = yaml.safe_load((EXAMPLES / "closed-loop.yaml").read_text())
    job["stages"]["history"]["path"] = str(EXAMPLES / job["stages"]["history"]["path"])
    job["source"]["path"] = "events/examples"
    job["serve"] |= {"listen": "127.0.0.1:0", "http": "127.0.0.1:0"}
    job["events"] = {"path": "events", "listen": "127.0.0.1:0"}
    job["join"] = {"labels": {"cooked": {"window": "1s"}}}
    job["store"] = {"url": "the store"}
    job["guard"] = {"columns": {"minutes": {"min": 0, "max": 600}}}
    job["status_page"] = {"listen": f"127.0.0.1:{free_port()}"}
    text = yaml.safe_dump(job)
    return lambda: Loop(
        resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path), follow=True)
    )


def send(loop: Loop, requests: int, minutes: int = 30) -> None:
    """Send requests that each yield two examples, with feedback on a quarter of them."""
    candidates = [{"recipe": recipe, "minutes": minutes} for recipe in ("r12", "r14")]
    for number in range(requests):
        context = {"reader": f"reader-{number}", "device": "phone"}
        prediction = loop.predict(context, candidates, places=2, timeout_s=DEADLINE_S)
        if number % 4 == 0:
            loop.feedback(prediction, "r12", "cooked")
    loop.flush()


def model_version(page: Page) -> int:
    about = page.locator("#about", has_text="model version").inner_text()
    return int(re.search(r"version ([\d,]+)", about)[1].replace(",", ""))


@pytest.mark.slow
def test_page_describes_live_traffic_and_its_problems(start, browser: Browser) -> None:
    with start() as loop, open_page(browser, loop.page_url) as page:
        loop.wait_for(HISTORY_EXAMPLES, DEADLINE_S)
        page.locator("#summary", has_text="The served model is").wait_for()
        assert max(filter(None, chart_values(page, "Staleness"))) < DAY_S  # the history is older

        # The calibration leaves the history's last window, and names its period.
        today = f"{datetime.now(UTC):%Y-%m-%d}"
        send(loop, 20)
        calibration = card(page, "Calibration").locator(
            "p", has_text=re.compile(r"UTC\s+40 examples")
        )
        calibration.wait_for()
        assert max(re.findall(r"\d{4}-\d\d-\d\d", calibration.inner_text())) >= today

        # Staleness rises while examples wait for paused training.
        assert run("pause", "training", "-t", loop.admin_address).exit_code == 0
        send(loop, 400, minutes=1_800)
        command = page.locator("#problems code", has_text="resume")
        command.click()
        paused_s = chart_values(page, "Staleness")[-1]
        until(lambda: chart_values(page, "Staleness")[-1] > paused_s + 3, "staleness rises")

        # The advice has stayed selected through these refreshes, and works as it is.
        program, *arguments = shlex.split(page.evaluate("getSelection().toString()"))
        assert program == "ps-admin"
        assert run(*arguments).exit_code == 0

        problem = page.locator("#health.bad", has_text=re.compile("are quarantined.*minutes"))
        problem.wait_for()
        assert problem.locator("li span").first.inner_text()


@pytest.mark.slow
def test_page_follows_a_job_through_a_restart(start, browser: Browser) -> None:
    with start() as loop, open_page(browser, loop.page_url, has_outage=True) as page:
        loop.wait_for(HISTORY_EXAMPLES, DEADLINE_S)
        page.locator("#summary", has_text="The served model is").wait_for()
        trained_version = model_version(page)
        until(lambda: model_version(page) > trained_version + 3, "the idle job publishes versions")
        last_version = model_version(page)

        loop.close()
        page.locator("#health.bad", has_text="The job has not responded").wait_for()
        assert "training" not in page.locator("#about").inner_text()

        # The last charts are redrawn for a narrow window, although no status arrives.
        plot = card(page, "Staleness").locator("canvas")
        wide_chart = plot.element_handle()
        page.set_viewport_size({"width": 390, "height": 800})
        until(lambda: not wide_chart.evaluate("node => node.isConnected"), "the chart is replaced")
        assert plot.is_visible()

        with start():
            page.locator("#summary", has_text="The served model is").wait_for()
            assert model_version(page) >= last_version
            assert has_gap(page, "Staleness")
            assert page.locator(".gone").count() == 0
