"""Every form of the status shows the balances, and request IDs that repeat are a problem."""

from dataclasses import replace

import pytest
from rich.console import Console

from tests.cluster.status_page.test_health import WELL
from trilith.cli.admin.status_screen import status_panel
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin.messages import report_from_proto, report_to_proto
from trilith.cluster.coordinator.reports import JobStatus
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.ingest.joiner.balance import join_balances
from trilith.ingest.joiner.records import JoinCounts
from trilith.ingest.joiner.status import JoinStatus

COUNTS = JoinCounts(impressions=10, examples=7, duplicates=1, impressions_waiting=2)


def test_the_terminal_shows_the_balances_that_the_admin_service_sends():
    sent = report_to_proto(pb.JobStatus, replace(WELL.status, balances=join_balances(COUNTS)))
    console = Console(record=True, width=120)
    console.print(status_panel(report_from_proto(JobStatus, sent)))
    assert "10 impressions = 7 joined + 2 waiting + 1 duplicate" in console.export_text()


@pytest.mark.parametrize("joined", [None, COUNTS])
def test_the_balance_of_training_comes_last_and_needs_no_joiner(joined):
    job = replace(WELL, joined=joined, outcomes={"quarantined": 2, "trained": 5})
    assert str(job.balances[-1]) == "7 records = 5 trained + 2 quarantined"
    [family] = [one for one in JobMetrics(lambda: job).collect() if "training_outcomes" in one.name]
    assert {sample.labels["outcome"]: sample.value for sample in family.samples} == job.outcomes


def test_prometheus_outcomes_add_up_to_the_accepted_records():
    families = JobMetrics(lambda: replace(WELL, joined=COUNTS)).collect()
    found = {
        sample.labels.get("outcome"): sample.value
        for family in families
        for sample in family.samples
        if sample.labels.get("kind") == "impressions" and sample.value
    }
    assert found == {None: 10, "joined": 7, "waiting": 2, "duplicate": 1}


@pytest.mark.parametrize(("retries", "problems"), [(19, 0), (20, 1)])
def test_many_repeated_request_ids_are_a_problem(retries, problems):
    joining = JoinStatus(JoinCounts(impressions=200, retries=retries), earlier=JoinCounts())
    found = find_problems(replace(WELL, joining=joining))
    assert [problem.advice for problem in found] == [
        "give each request a unique request_id"
    ] * problems
