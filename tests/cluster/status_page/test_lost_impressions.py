"""The status reports lost impressions with their reasons."""

from dataclasses import replace

import pytest

from tests.cluster.status_page.test_health import WELL
from trilith.cluster.status_page.health import problems_of
from trilith.ingest.joiner.records import JoinCounts
from trilith.serving.server.request_counts import RequestCounts, sum_counts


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
def test_drops_are_reported_while_they_happen_or_are_a_notable_share(written, is_current, levels):
    total = counts(written, {"too large": 1, "write failed": 4})
    before = counts(written, {"too large": 1}) if is_current else total
    found = problems_of(job_with(total, sum_counts([total.since(before)])))
    assert [one.level for one in found] == levels
    for one in found:
        reasons = "(write failed: 4, too large: 1)"
        assert one.text == f"Replicas have dropped 5 of {written + 5:,} impressions {reasons}"
        assert one.advice.startswith("free space")


def test_the_advice_is_for_the_reason_of_the_current_drops():
    total = counts(10, {"queue full": 9, "write failed": 1})
    [found] = problems_of(job_with(total, counts(0, {"write failed": 1})))
    assert found.advice.startswith("free space")


def test_the_joiners_drops_are_reported_but_not_its_duplicates():
    [found] = problems_of(replace(WELL, joined=JoinCounts(100, duplicates=50, too_late=2)))
    assert found.text == "The joiner has dropped 2 of 100 impressions (too late: 2)"
    assert "join.remember" in found.advice
