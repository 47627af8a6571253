"""The number of active workers follows the model's age and the stream's density."""

from __future__ import annotations

import numpy as np
import pytest

from tests.cluster.coordinator.scripted import Job
from tests.e2e.jobs import job_text
from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.partitions.parallelism import Parallelism
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.worker.accounting.state import WorkerState
from trilith.worker.metrics.heads import new_metrics
from trilith.worker.metrics.retrieval import RetrievalSample
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.batching import BatchSizeGrowth, DensityLimit

BATCH, AGE = 1_024, 262_144
SAMPLE = 64 * BATCH
TOP_K = MetricsSpec(top_k=1, has_labels=False)


class Training:
    def __init__(self, examples=100 * AGE, cpus=None, **train):
        self.parallelism = Parallelism(TrainingSettings(**{"batch_size": BATCH, **train}), cpus)
        self.examples, self.time_us = examples, 10**15
        self.parallelism.observe(self.examples, self.time_us)

    def active_after(self, *rates):
        """Train on one sample at each event rate."""
        active = []
        for rate in rates:
            self.examples += SAMPLE
            self.time_us += round(1e6 * SAMPLE / rate)
            self.parallelism.observe(self.examples, self.time_us)
            active.append(self.parallelism.worker_limit(8).workers)
        return active


def limits_at(rate, train):
    """Return the limits of a mature job at an event rate."""
    parallelism = Parallelism(train, None)
    for examples in (100 * AGE, 101 * AGE):
        parallelism.observe(examples, round(10**6 * examples / rate))
    return parallelism


def job_settings(kind):
    slates = {"column": "user_id", "items": ["item"]}
    keys = {
        "fm": {"model": {"kind": "fm"}},
        "statistics": {"model": {"kind": "deepfm"}, "statistics": "auto"},
        "slates": {"model": {"kind": "deepfm"}, "statistics": "auto", "slates": slates},
    }
    return resolve_plan(parse_job(job_text(train=None, **keys[kind]))).train


@pytest.mark.parametrize(("batch_size", "age"), [(8, 8_192), (BATCH, AGE), (65_536, 1 << 22)])
def test_active_workers_double_as_training_progresses(batch_size, age):
    ages = [0, 2 * age - 1, 2 * age, 4 * age, 6 * age - 1, 6 * age]
    limits = [
        Training(examples, batch_size=batch_size).parallelism.worker_limit(6) for examples in ages
    ]
    assert [limit.workers for limit in limits] == [1, 1, 2, 4, 4, 6]
    assert limits[3].reason == f"the model is young; more workers start at {6 * age:,} examples"
    assert not limits[-1].reason


def test_sparse_stream_gets_more_workers_at_the_rate_that_its_reason_gives():
    training = Training()
    assert training.active_after(100) == [2]
    reason = training.parallelism.worker_limit(8).reason
    assert reason.startswith("the stream is sparse; more workers start at 237 examples per second")
    assert training.active_after(*[236] * 5_000)[-1] == 2
    assert training.active_after(*[237] * 5_000)[-1] == 4
    assert training.active_after(*[206] * 5_000)[-1] == 4
    assert training.active_after(*[205] * 5_000)[-1] == 2


def test_max_drift_replaces_the_limit_on_the_lag():
    assert Training(max_drift_s=3_600.0).active_after(5) == [8]
    assert Training(max_drift_s=10.0).active_after(50) == [1]


@pytest.mark.parametrize("mean", range(60, 620, 20))
def test_day_and_night_do_not_change_the_worker_count(mean):
    training, active = Training(), []
    seconds = np.arange(0, 12 * 86_400, 60)
    totals = np.cumsum(60 * mean * (1 + 0.8 * np.sin(2 * np.pi * seconds / 86_400)))
    for elapsed_s in np.diff(np.interp(np.arange(0, totals[-1], SAMPLE), totals, seconds)):
        active += training.active_after(SAMPLE / elapsed_s)
    assert len(set(active[len(active) // 3 :])) == 1


@pytest.mark.parametrize("surge", [1_500, 3_000, 10_000])
def test_surge_soon_gets_enough_workers_to_keep_up_and_loses_them_when_it_ends(surge):
    worker_examples_per_s = BATCH / 0.8
    training = Training()
    assert training.active_after(*[50] * 1_000)[-1] == 1
    assert training.active_after(surge, surge, surge)[-1] * worker_examples_per_s >= surge
    assert training.active_after(50, 50)[-1] == 1


def test_collapse_of_traffic_removes_the_workers_until_it_ends():
    training = Training()
    assert training.active_after(*[900] * 10_000)[-1] == 8
    assert training.active_after(10, 10, 10) == [8, 8, 2]  # as for a rate of 80
    assert training.active_after(900, 900) == [2, 8]


def test_uneven_surge_does_not_change_the_worker_count():
    training = Training()
    training.active_after(*[50] * 1_000)
    active = training.active_after(*([2_500] * 3 + [1_000] * 3) * 5)
    assert active == [1, 1] + [4] * 28


def test_single_gap_in_a_log_does_not_change_the_worker_count():
    assert Training().active_after(900, 900, 0.01, 900, 900, 0.01, 0.01) == [8] * 6 + [1]


@pytest.mark.parametrize("takes_turns", [False, True])
@pytest.mark.parametrize("kind", ["fm", "statistics", "slates"])
def test_lag_never_costs_more_than_half_a_percent_of_log_loss(kind, takes_turns):
    # These are the increases of the log loss per second of lag on Globo (docs/design/parallel-training.md#workers).
    cost_per_s = 0.001 if kind == "slates" and takes_turns else 0.000_33
    train = job_settings(kind)
    costs = []
    for rate in np.geomspace(1, 100_000, 200):
        active = limits_at(rate, train).worker_limit(32, takes_turns=takes_turns).workers
        costs.append(cost_per_s * (active - 1) * train.full_batch_size / rate)
    assert 0.004 < max(costs) <= 0.005


@pytest.mark.parametrize("kind", ["fm", "statistics", "slates"])
def test_log_with_10_000_examples_per_second_gets_32_workers_even_after_a_sparse_start(kind):
    training = Training()
    training.parallelism = Parallelism(job_settings(kind), None)
    training.active_after(*[1_000] * 20)
    assert training.parallelism.worker_limit(32).workers == 4
    for _ in range(2_000):
        training.examples += 100 * AGE
        training.time_us += 100 * AGE * 100
        training.parallelism.observe(training.examples, training.time_us)
    assert training.parallelism.worker_limit(32) == (32, "")


@pytest.mark.parametrize(("rate", "divided", "in_turns"), [(50, 1, 1), (600, 8, 2), (2_000, 8, 8)])
def test_recommender_needs_a_denser_log_to_take_turns(rate, divided, in_turns):
    growth = BatchSizeGrowth(18, 2, density=DensityLimit(256, 30_000_000))
    training = Training(batch_size=256, growth=growth, needs_user_order=True)
    assert training.active_after(rate) == [divided]
    limit = training.parallelism.worker_limit(8, takes_turns=True)
    assert (limit.workers, "split by user" in limit.reason) == (in_turns, in_turns < 8)


@pytest.mark.parametrize(
    ("kind", "rate", "in_turns"),
    [("statistics", 2_000, 8), ("slates", 2_000, 2), ("slates", 7_000, 8)],
)
def test_statistics_of_slates_need_a_denser_log_to_take_turns(kind, rate, in_turns):
    parallelism = limits_at(rate, job_settings(kind))
    assert parallelism.worker_limit(8).workers == 8
    assert parallelism.worker_limit(8, takes_turns=True).workers == in_turns


def test_first_assignment_after_a_restart_knows_that_the_stream_is_sparse():
    job = Job(ManualClock(), workers=2)
    job.ownership._parallelism = Parallelism(TrainingSettings(batch_size=BATCH), None)
    metrics, ones = new_metrics(MetricsSpec()), np.ones(3, np.float32)
    metrics.update(ones / 2, ones, np.arange(1_000, 1_003) * 3_600_000_000)
    job.members.reset(WorkerState(metrics.to_dict(), examples=100 * AGE), 0)
    for worker, process in job.processes.items():
        job.send_heartbeat(worker, process=process)
    job.ownership.rebalance()
    assert len(set(job.ownership.partition_owners().values())) == 1
    assert "sparse" in job.ownership.active.reason


@pytest.mark.parametrize("spec", [MetricsSpec(), TOP_K])
@pytest.mark.parametrize(
    ("hourly", "active"), [([1, 1], 8), ([1, 100, 1], 4), ([5_000] * 3 + [40] * 73, 2)]
)
def test_restarted_job_takes_the_event_rate_from_its_latest_metrics(spec, hourly, active):
    metrics = new_metrics(spec)
    for hour, count in enumerate(hourly, 1_000):
        times_us, ones = np.full(count, hour * 3_600_000_000), np.ones(count, np.float32)
        items = np.ones((count, 1), np.uint64)
        if spec.has_labels:
            metrics.update(ones / 2, ones, times_us)
        else:
            sample = RetrievalSample(np.arange(count), items[:, 0], items, items, 1.0, items[:, 0])
            metrics.retrieval.update(sample, times_us)
    parallelism = Training(batch_size=1, metrics=spec, max_drift_s=100.0).parallelism
    assert parallelism.needs_rate
    parallelism.estimate_rate(WorkerState(metrics.to_dict()))
    assert (parallelism.worker_limit(8).workers, parallelism.needs_rate) == (active, False)
    parallelism.observe(10**15, 0)
    assert parallelism.needs_rate == (active == 8)


@pytest.mark.parametrize(("passes", "active"), [(1, 8), (2, 1)])
def test_constant_event_time_counts_as_a_high_rate_only_with_a_single_pass(passes, active):
    assert Training(passes=passes).active_after(50, *[float("inf")] * 60)[-1] == active


def test_rollback_resets_the_worker_ramp_up():
    training = Training()
    training.examples, training.time_us = 2 * AGE, 10**14
    assert training.active_after(900, 900) == [2, 2]


def test_threads_are_limited_to_the_cpus():
    reason = "this process can use 3 CPU(s); add CPUs, or use --cluster"
    assert Training(cpus=3).parallelism.worker_limit(8) == (3, reason)


def test_active_workers_all_setting_activates_every_worker():
    assert Training(0, cpus=1, active_workers="all").active_after(0.1) == [8]


@pytest.mark.parametrize(("batches", "active"), [(63.99, 8), (64, 1)])
def test_event_rate_is_sampled_over_at_least_64_batches(batches, active):
    training = Training()
    training.parallelism.observe(
        training.examples + int(batches * BATCH), training.time_us + 10**11
    )
    assert training.parallelism.worker_limit(8).workers == active


@pytest.mark.parametrize(
    ("density", "workers", "active"), [(343, 6, 6), (343, 7, 4), (342, 6, 4), (68, 2, 1)]
)
def test_all_workers_are_active_if_the_other_batches_cover_at_most_15_seconds(
    density, workers, active
):
    training = Training()
    training.active_after(density)
    assert training.parallelism.worker_limit(workers).workers == active


def test_unknown_or_earlier_event_times_do_not_count_as_a_low_event_rate():
    parallelism = Parallelism(TrainingSettings(batch_size=BATCH), None)
    assert parallelism.worker_limit(8) == (
        1,
        f"the model is young; more workers start at {2 * AGE:,} examples",
    )
    for number, time_us in enumerate((0, 0, 10**15, 10**15 - 1, 10**14), 100):
        parallelism.observe(number * AGE, time_us)
        assert parallelism.worker_limit(8).workers == 8
