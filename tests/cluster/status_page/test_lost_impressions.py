"""The status reports lost impressions with their reasons."""

from dataclasses import replace

import pytest

from tests.cluster.status_page.test_health import WELL
from trilith.base.clock import ManualClock
from trilith.base.metrics import sum_records
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.ingest.joiner.records import JoinCounts
from trilith.ingest.joiner.status import JoinStallDetector, JoinStatus
from trilith.serving.server.request_counts import RequestCounts


def counts(written, dropped):
    return RequestCounts(written_impressions=written, dropped_impressions=dropped)


def job_with(total, lately):
    first, *others = WELL.replicas
    replicas = [replace(first, counts=replace(first.counts, requests=total)), *others]
    return replace(WELL, replicas=replicas, lately=lately)


@pytest.mark.parametrize(
    ("written", "is_current", "levels"),
    [(4_994, False, ["warning"]), (4_995, False, []), (4_995, True, ["bad"])],
)
def test_dropped_impressions_are_reported_if_ongoing_or_a_notable_share(
    written, is_current, levels
):
    total = counts(written, {"too large": 1, "write failed": 4})
    before = counts(written, {"too large": 1}) if is_current else total
    found = find_problems(job_with(total, sum_records(RequestCounts, [total.since(before)])))
    assert [problem.level for problem in found] == levels
    for problem in found:
        reasons = "(write failed: 4, too large: 1)"
        assert problem.text == f"Replicas have dropped 5 of {written + 5:,} impressions {reasons}"
        assert problem.advice.startswith("free space")


def test_advice_matches_the_cause_of_the_current_drops():
    total = counts(10, {"queue full": 9, "write failed": 1})
    [found] = find_problems(job_with(total, counts(0, {"write failed": 1})))
    assert found.advice.startswith("free space")


def test_examples_that_the_broker_rejects_are_reported():
    joining = JoinStatus(JoinCounts(100, rejected=2), earlier=JoinCounts())
    [found] = find_problems(replace(WELL, joining=joining))
    assert "(rejected: 2)" in found.text


def test_the_joiners_drops_are_reported_but_not_its_duplicates():
    joining = JoinStatus(JoinCounts(100, duplicates=50, too_late=2), earlier=JoinCounts())
    [found] = find_problems(replace(WELL, joining=joining))
    assert found.text == (
        "In the last 10 minutes, the joiner has dropped 2 of 100 impressions (too late: 2)"
    )
    assert "join.remember" in found.advice


@pytest.mark.parametrize("old_losses", [0, 10**8])
def test_joiner_drops_are_reported_for_ten_minutes_regardless_of_older_drops(old_losses):
    clock, joined = ManualClock(), JoinCounts(10**9, too_late=old_losses)
    watch, texts = JoinStallDetector(clock), {}
    for second in range(0, 1_000, 5):
        joined.impressions += 10
        joined.unusable_impressions += 3 * (second == 105)
        watch.record(joined, second)
        if found := find_problems(replace(WELL, joined=joined, joining=watch.state)):
            texts[second] = found[0].text
        clock.advance_s(5)
    assert [*texts] == [*range(105, 710, 5)]
    assert texts[700].endswith("dropped 3 of 1,200 impressions (unusable: 3)")


def test_counts_reverted_by_a_failed_commit_are_not_reported_as_lost():
    joining = JoinStatus(JoinCounts(100, too_late=1), earlier=JoinCounts(200, too_late=2))
    assert find_problems(replace(WELL, joining=joining)) == []


def test_job_metrics_include_written_and_dropped_impressions_per_replica():
    job = job_with(counts(7, {"write failed": 4}), counts(0, {}))
    found = {
        (sample.name.removeprefix("trilith_serving_"), sample.labels.get("reason")): sample.value
        for family in JobMetrics(lambda: job).collect()
        for sample in family.samples
        if sample.labels.get("replica") == str(job.replicas[0].replica)
    }
    assert found["written_impressions_total", None] == 7
    assert found["dropped_impressions_total", "write failed"] == 4
    assert found["dropped_impressions_total", "queue full"] == 0
