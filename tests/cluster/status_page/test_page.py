"""The status page in a browser, of made-up jobs and of one that runs; and what the running one exports."""

from __future__ import annotations

import json
import re
import urllib.request
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from tests.browser import LEAST_INK, Look, browser, chart_coverage, open_page, take_screenshot
from tests.cluster.status_page.reading import chart_values, fits_window
from tests.cluster.status_page.synthetic import SPIKE_S, healthy_job, unhealthy_job
from tests.conditions import until
from tests.site_job import JOB_TEXT
from tests.worker.test_reach import small_metrics
from trilith.api.loop import Loop
from trilith.base.clock import SystemClock
from trilith.base.rpc.web_server import WebServer
from trilith.cluster.coordinator.reports import GuardStatus, Operation, Problem
from trilith.cluster.status_page.app import StatusApp
from trilith.cluster.status_page.document import status_json
from trilith.demo.site import ClickModel, Site
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.worker.guard.guard import Alarm
from trilith.worker.metrics.label_metrics import LabelMetrics, format_period

if TYPE_CHECKING:
    from collections.abc import Iterator

    from playwright.sync_api import Browser

    from trilith.cluster.status_page.history import StatusHistory
    from trilith.cluster.status_page.incidents import IncidentLog
    from trilith.cluster.status_page.snapshot import JobSnapshot

pytestmark = pytest.mark.system

__all__ = ["browser"]

TIMEOUT_S = 120.0
# Seconds of the site's event time per second.
SPEED = 120.0
# The lowest contrast of a caption with its card, as WCAG 2 defines it.
LEAST_CONTRAST = """() => {
  const luminance = (color) => color.match(/\\d+/g)
    .map((value) => (value <= 10 ? value / 3295 : ((value / 255 + 0.055) / 1.055) ** 2.4))
    .reduce((sum, value, channel) => sum + value * [0.2126, 0.7152, 0.0722][channel], 0.05);
  return Math.min(...[...document.querySelectorAll("#charts p, dd small, thead th, time")].map((caption) => {
    const text = luminance(getComputedStyle(caption).color);
    const card = luminance(getComputedStyle(caption.closest(".card, article")).backgroundColor);
    return Math.max(text / card, card / text);
  }));
}"""


@contextmanager
def served(synthetic: tuple[JobSnapshot, StatusHistory, IncidentLog]) -> Iterator[str]:
    """The URL of a made-up job's page."""

    def reported(after_s: float, coarse: bool) -> bytes:
        return status_json(*synthetic, after_s, coarse=coarse)

    server = WebServer("127.0.0.1", 0, StatusApp(CollectorRegistry(), reported, None))
    try:
        yield f"http://127.0.0.1:{server.port}/"
    finally:
        server.close()


def test_job_of_tables_alone_shows_its_steps_and_no_workers(browser: Browser) -> None:
    job, history, incidents = healthy_job()
    status = replace(job.status, steps=1_200)
    job = replace(job, status=status, workers=[], wanted=replace(job.wanted, workers=0))
    with served((job, history, incidents)) as url, open_page(browser, url, "light") as page:
        page.locator("#charts", has_text="your loop has taken 1,200 steps").wait_for()
        page.locator("#facts", has_text="of your training loop").wait_for()
        assert "Worker" not in page.locator("#members").inner_text()
        assert "layer age" not in page.locator("#members").inner_text()
        assert "Quarantined" not in page.locator("#facts").inner_text()


def test_job_without_a_leader_shows_no_model_version(browser: Browser) -> None:
    job, history, incidents = healthy_job()
    status = replace(job.status, state="failing over", epoch=0, shards=[])
    job = replace(job, status=status, leaders={})
    with served((job, history, incidents)) as url, open_page(browser, url) as page:
        assert "version" not in page.locator("#about", has_text="failing over").inner_text()


def test_running_operation_shows_why_it_is_waiting(browser: Browser) -> None:
    job, history, incidents = healthy_job()
    waiting = Operation("reshard to 3", "room for shard 2", job.status.now_us - 40_000_000, True)
    job = replace(job, status=replace(job.status, operations=(waiting,)))
    with served((job, history, incidents)) as url, open_page(browser, url, "light") as page:
        reported = "In progress for 40 s: reshard to 3, waiting for room for shard 2."
        page.locator("#summary", has_text=reported).wait_for()


@pytest.mark.parametrize("look", ["light", "dark", "phone"])
def test_page_shows_a_healthy_job_at_a_glance(browser: Browser, look: Look) -> None:
    with served(healthy_job()) as url, open_page(browser, url, look) as page:
        page.get_by_role("heading", name="All is well").wait_for()
        page.locator(".charts canvas").nth(5).wait_for()
        take_screenshot(page, f"status-{look}")
        assert len(chart_coverage(page)) == 6
        assert min(chart_coverage(page)) > LEAST_INK
        assert page.locator("#problems li").count() == 0
        assert page.locator("#feed").is_hidden()
        assert page.locator("#quality").is_hidden()
        assert page.evaluate(LEAST_CONTRAST) >= 4.5
        assert "label is neither 0 nor 1" in page.locator("#facts").inner_text().splitlines()
        assert fits_window(page)


@pytest.mark.slow
@pytest.mark.parametrize("look", ["light", "phone"])
def test_recommender_page_shows_coverage_wait_times_and_candidate_sources(
    browser: Browser, look: Look
) -> None:
    job, history, incidents = healthy_job()
    metrics = {**job.status.metrics, **small_metrics().earnings.metrics()}
    job = replace(job, status=replace(job.status, metrics=metrics))
    with served((job, history, incidents)) as url, open_page(browser, url, look) as page:
        page.locator("#sources table").wait_for()
        take_screenshot(page, f"status-feed-{look}")
        text = " ".join(page.locator("#feed").inner_text().split())
        for part in ("coverage 75 %", "median 30 s", "p90 2 min", "trial 5 1 20 % own items 3 2"):
            assert part in text
        assert fits_window(page)


def test_axis_of_a_low_chart_has_distinct_labels_near_its_curve(browser: Browser) -> None:
    draw = """async ([kind, ys]) => {
      const spec = {kind, series: [{name: "", color: 0}], x: "wall", height: 130};
      const plot = charts.draw(document.body, spec, [[0, 1], ys]);
      await new Promise(requestAnimationFrame);
      return plot.axes[1]._values;
    }"""
    with served(healthy_job()) as url, open_page(browser, url) as page:
        for kind, scale in (("metric", 1), ("percent", 100)):
            for high in (0.57, 0.571, 0.576, 0.59, 0.62):
                labels = page.evaluate(draw, [kind, [0.57, high]])
                assert len({*labels}) == len(labels) > 1
                assert all(0.53 < float(label.rstrip(" %")) / scale < 0.63 for label in labels)


def test_page_lists_the_problems_of_an_unhealthy_job(browser: Browser) -> None:
    with served(unhealthy_job()) as url, open_page(browser, url) as page:
        page.get_by_role("heading", name="4 problems need attention").wait_for()
        page.locator(".charts canvas").nth(5).wait_for()
        take_screenshot(page, "status-trouble")
        assert "The guard is holding back" in page.locator("#problems li").first.inner_text()

        half_hour = chart_values(page, "Staleness")
        page.get_by_role("button", name="24 h").click()
        page.locator("button[aria-pressed=true]", has_text="24 h").wait_for()
        until(lambda: chart_values(page, "Staleness") != half_hour, "the chart shows the day")
        assert SPIKE_S in half_hour
        assert SPIKE_S in chart_values(page, "Staleness")


def test_label_of_an_alarm_stands_out_and_names_its_own_period(browser: Browser) -> None:
    job, history, incidents = healthy_job()
    [first] = job.status.labels
    late = replace(first.recent, begin_us=first.recent.begin_us - 3_600_000_000)
    guard = GuardStatus("holding", (str(Alarm("entropy of buy", 2.0, 0.9)),))
    status = replace(job.status, labels=[first, LabelMetrics("buy", late)], guard=guard)
    job = replace(job, status=status)
    with served((job, history, incidents)) as url, open_page(browser, url) as page:
        assert format_period(late) in page.locator("#labels tr.bad", has_text="buy").inner_text()
        assert format_period(first.recent) in page.locator("#label-periods").inner_text()
        assert page.locator("#labels tr.bad").count() == 1


def test_long_text_of_users_wraps_and_stays_text(browser: Browser) -> None:
    job, history, incidents = healthy_job()
    name = "<img/src=x>" + "long_feature_name" * 3
    problem = Problem("bad", f"Requests have the unknown feature {name}", f"remove {name}")
    status = replace(job.status, quarantined={name: 1})
    job = replace(job, status=status, guard_problems=[problem])
    with served((job, history, incidents)) as url, open_page(browser, url, "phone") as page:
        page.get_by_role("heading", name=problem.text).wait_for()
        assert page.locator("img").count() == 0
        assert fits_window(page)


def exported(url: str) -> set[str]:
    """The names of all samples at /metrics."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=TIMEOUT_S) as response:
        families = text_string_to_metric_families(response.read().decode())
        return {sample.name for family in families for sample in family.samples}


def dashboard_metric_names(url: str) -> set[str]:
    """The names of metrics in the dashboard for Grafana."""
    with urllib.request.urlopen(f"{url}/grafana.json", timeout=TIMEOUT_S) as response:
        panels = json.load(response)["panels"]
    requested = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    assert len(requested) > 30
    return {name for query in requested for name in re.findall(r"trilith_\w+", query)}


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of the page of a job that runs in this process, with all parts that a job can have."""
    text = f"{JOB_TEXT}  standbys: 1\n".replace("\nserve:\n", "\nserve:\n  random_share: 0.5\n")
    text = text.replace("metrics: {", "metrics: {group_by: [device], ")
    folder = tmp_path_factory.mktemp("job")
    plan = resolve_plan(parse_job(text, file="job.yaml", folder=folder), follow=True)
    warm_up(plan)
    clock = SystemClock()
    with Loop(plan) as loop:
        # Few visitors: all that a page tells of is there, and the browser has the processor.
        start_us = clock.now_us() - round(TIMEOUT_S * SPEED * 1e6)
        site = Site(loop, clock, ClickModel(), start_us=start_us, speed=SPEED, per_s=50.0)
        site.start()
        try:
            url = loop.page_url
            assert url is not None
            yield url
        finally:
            site.stop()
    with pytest.raises(OSError, match="refused"):  # it ends with the job
        exported(url)


def test_running_job_exports_the_metrics_that_the_dashboard_queries(running: str) -> None:
    # There are samples of it only once something is quarantined.
    requested = dashboard_metric_names(running) - {"trilith_training_quarantined_total"}
    requested.remove("trilith_loop_value_per_request")  # only a job with a value has it
    until(lambda: requested <= exported(running), lambda: f"{requested - exported(running)}")


def test_page_of_a_running_job_updates_live(running: str, browser: Browser) -> None:
    with open_page(browser, running) as page:
        page.locator(".charts canvas").nth(5).wait_for()
        before = page.locator("#about").inner_text()
        page.wait_for_function(
            "before => document.querySelector('#about').innerText !== before", arg=before
        )
        take_screenshot(page, "status-demo")
