"""The course of a job: requests counted over restarts, half an hour in full, a day in means."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
from numpy.random import default_rng

from tests.cluster.status_page.synthetic import healthy_job, job_at, with_staleness
from trilith.base.metrics import sum_records
from trilith.cluster.status_page.history import EVERY_S, Sample, StatusHistory
from trilith.serving.server.request_counts import LATENCY_BUCKETS_S, RequestCounts

if TYPE_CHECKING:
    from trilith.cluster.status_page.snapshot import JobSnapshot


def test_last_half_hour_is_kept_in_full_and_the_last_day_as_averages() -> None:
    _, history, _ = healthy_job()
    fine, coarse = history.series(), history.series(coarse=True)
    assert len(fine.at_s) == 900
    assert len(coarse.at_s) == 900 // 60
    assert coarse.columns[0, 0] == pytest.approx(fine.columns[:60, 0].mean(), rel=1e-5)
    assert history.series(fine.at_s[-3]).at_s == fine.at_s[-2:]


@pytest.mark.parametrize("samples", [11, 60, 70])
def test_spike_has_the_same_peak_in_both_spans(samples: int) -> None:
    history, dice = StatusHistory(), default_rng(3)
    for number in range(samples):
        job = job_at(EVERY_S * (number + 1), dice)
        history.record(with_staleness(job, 2.0) if number == 10 else job)
    column = Sample._fields.index("staleness_s")
    for is_coarse in (False, True):
        assert history.series(coarse=is_coarse).columns[:, column].max() == 2.0


def with_responses(job: JobSnapshot, process: str, calls: int) -> JobSnapshot:
    replica = job.replicas[0]
    counts = replace(replica.counts, requests=RequestCounts({"OK": calls}))
    return replace(job, replicas=[replace(replica, process=process, counts=counts)])


def test_restarted_replica_counts_from_zero() -> None:
    history, dice = StatusHistory(), default_rng(3)
    for number, (process, calls) in enumerate([("a", 100), ("a", 160), ("b", 20), ("b", 50)]):
        history.record(with_responses(job_at(EVERY_S * number, dice), process, calls))
    assert history.lately.calls == 60 + 20 + 30
    assert history.latest.requests_per_s == pytest.approx(110 / (3 * EVERY_S))


def test_requests_served_before_a_takeover_do_not_count_as_recent() -> None:
    """Replicas report to it one after another, some after its page has begun."""
    history, job = StatusHistory(), job_at(0.0, default_rng(3))
    history.record(replace(job, replicas=[]))
    for number, calls in enumerate([7_000_000, 7_000_040], 1):
        history.record(with_responses(job_at(EVERY_S * number, default_rng(3)), "a", calls))
    assert history.lately.calls == 40


def test_percentiles_are_computed_from_histogram_buckets() -> None:
    # A thousand calls that took 1 to 10 ms, evenly.
    took_s = [0.001 + 0.009 * number / 999 for number in range(1_000)]
    by_latency = [0] * (len(LATENCY_BUCKETS_S) + 1)
    for seconds in took_s:
        by_latency[next(i for i, bound in enumerate(LATENCY_BUCKETS_S) if seconds <= bound)] += 1
    counts = sum_records(RequestCounts, [RequestCounts({"OK": 1_000}, tuple(by_latency))])
    assert counts.percentile_s(50) == pytest.approx(0.0055, rel=0.05)
    assert counts.percentile_s(99) == pytest.approx(0.0099, rel=0.05)
    assert RequestCounts().percentile_s(99) is None
