"""The status page of a job on Ray, in a browser that stays open while processes are replaced."""

from __future__ import annotations

from contextlib import suppress

import psutil
import pytest

from tests.browser import browser, open_page
from tests.cluster.fleet.running import SHARDS, running_on_cluster
from tests.cluster.status_page.reading import has_gap
from tests.conditions import DEADLINE_S, until
from tests.ports import free_port

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

__all__ = ["browser"]

# Ray may restart the coordinator before the test looks at the banner, so the page records each of its states.
RECORD_BANNERS = """() => {
  const banner = document.getElementById("health");
  window.banners = [];
  const record = () => banners.push(`${banner.className}: ${banner.querySelector("h2").textContent}`);
  new MutationObserver(record).observe(banner, {attributes: true, childList: true, subtree: true});
}"""


def wait_for_healthy_processes(page) -> None:
    def count(selector: str, text: str) -> int:
        return page.locator(f"#members {selector}", has_text=text).count()

    until(
        lambda: (
            count("td", "up to date") == SHARDS
            and count("th", "learning") == 2
            and count(".state:is(.bad, .warning)", "") == 0
            and "The served model is" in page.locator("#summary").inner_text()
        ),
        lambda: page.locator("main").inner_text(),
    )


@pytest.mark.slow
def test_page_follows_a_failover_and_a_restart_of_the_coordinator(tmp_path, cluster, browser):
    section = {"listen": f"127.0.0.1:{free_port()}"}
    with (
        running_on_cluster(tmp_path, cluster, rest_s=0.1, status_page=section) as job,
        open_page(browser, job.page_url, has_outage=True) as page,
    ):
        page.set_default_timeout(DEADLINE_S * 1e3)
        wait_for_healthy_processes(page)

        assert job.target.failover(0).source == "standby"
        page.locator("#incidents li", has_text="operator: fail").first.wait_for()
        wait_for_healthy_processes(page)

        page.evaluate(RECORD_BANNERS)
        coordinator = psutil.Process(job.target.status().pid)
        coordinator.suspend()
        try:
            outage = "health bad: The coordinator has not responded"
            until(lambda: outage in " ".join(page.evaluate("banners")), "the banner shows it")
        finally:
            with suppress(
                psutil.NoSuchProcess
            ):  # the job's processes kill a coordinator that hangs
                coordinator.kill()

        page.locator("#incidents li", has_text="took over").wait_for()
        wait_for_healthy_processes(page)
        assert f"process {job.target.status().pid} " in page.locator("footer").inner_text()
        assert has_gap(page, "Training")
