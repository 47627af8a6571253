"""A model that stays worse than the base-rate baseline is reported with its likely cause."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.cluster.status_page.synthetic import job_at
from tests.job.test_task_conformance import TASKS, job_text, resolve
from tests.worker.counted import Page, Stream
from trilith.cluster.status_page.health import find_problems
from trilith.job.training_setup import training_setup
from trilith.worker.metrics.assessment import assess_job_quality
from trilith.worker.metrics.diagnosis import diagnose_underperformance
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics
from trilith.worker.metrics.worker_skew import WorkerSkew

HOUR = 10_000


def plan(**train):
    return Stream({"p": [Page(0, 1, (1,), ((1,),))]}, "none", changes={"statistics": None}).plan(
        1_024, **train
    )


def measured(*hours):
    """Return the metrics of hours in which the logit is (signal * truth + noise * random + bias)."""
    metrics, rng = ProgressiveMetrics(MetricsSpec(frozen_s=None)), np.random.default_rng(1)
    for hour, (signal, noise, bias) in enumerate(hours):
        truth = rng.normal(size=HOUR)
        labels = rng.random(HOUR) < 1 / (1 + np.exp(-truth))
        logits = signal * truth + noise * rng.normal(size=HOUR) + bias
        predictions = (1 / (1 + np.exp(-logits))).astype(np.float32)
        metrics.update(predictions, labels.astype(np.float32), np.full(HOUR, hour * 3_600 * 10**6))
    return metrics


GOOD, NOISY, OVERCONFIDENT, BIASED = (1, 0, 0), (0, 1, 0), (6, 0, 0), (1, 0, 2)


@pytest.mark.parametrize(
    ("hours", "is_reported"),
    [
        ([NOISY] * 4, False),
        ([NOISY] * 6, True),
        ([GOOD] * 30 + [NOISY] * 6, True),
        ([NOISY] * 30 + [GOOD] * 6, False),
        ([GOOD] * 10 + [NOISY, GOOD], False),
    ],
)
def test_only_sustained_and_current_underperformance_is_reported(hours, is_reported):
    found = diagnose_underperformance(
        measured(*hours), WorkerSkew(), training_setup(plan(), in_one_process=True)
    )
    assert (found is not None) == is_reported


@pytest.mark.parametrize(
    ("hour", "skew", "options", "advice"),
    [
        (NOISY, WorkerSkew(3, 86_400), {"max_drift": "7d"}, "lower train.max_drift"),
        (NOISY, WorkerSkew(3, 86_400), {"grain": "batch"}, "little signal"),
        (BIASED, WorkerSkew(), {}, "times the mean label"),
        (NOISY, WorkerSkew(), {}, "train.grain: batch"),
        (NOISY, WorkerSkew(), {}, "little signal"),
        (OVERCONFIDENT, WorkerSkew(), {}, "trilith tune"),
        (NOISY, WorkerSkew(), {"grain": "batch"}, "little signal"),
        (OVERCONFIDENT, WorkerSkew(), {"grain": "batch"}, "trilith tune"),
    ],
)
def test_likely_cause_comes_with_a_suggested_fix(hour, skew, options, advice):
    found = diagnose_underperformance(
        measured(*[hour] * 6), skew, training_setup(plan(**options), in_one_process=True)
    )
    assert advice in found.cause


@pytest.mark.parametrize("options", [{}, {"grain": "batch"}])
def test_a_long_run_that_has_lost_its_gain_is_blamed_on_a_change_of_the_data(options):
    metrics = measured(*[GOOD] * 30, *[NOISY] * 6)
    setup = training_setup(plan(**options), in_one_process=True)
    found = diagnose_underperformance(metrics, WorkerSkew(), setup)
    assert "predicted the earlier labels, but not the latest" in found.cause


def test_a_model_that_becomes_overconfident_late_is_blamed_on_its_steps():
    metrics = measured(*[GOOD] * 60, *[OVERCONFIDENT] * 6)
    setup = training_setup(plan(), in_one_process=True)
    found = diagnose_underperformance(metrics, WorkerSkew(), setup)
    assert "the learning rate is too high" in found.cause


def test_cluster_job_is_also_advised_to_train_in_batches():
    found = diagnose_underperformance(
        measured(*[NOISY] * 6), WorkerSkew(), training_setup(plan(), in_one_process=False)
    )
    assert "train.grain: batch" in found.cause


def test_high_staleness_is_diagnosed_and_the_status_page_warns():
    pipelined = plan()
    pipelined = replace(pipelined, cluster=replace(pipelined.cluster, staleness=16))
    metrics, skew = measured(*[NOISY] * 6), WorkerSkew(16)
    assert (
        "staleness"
        not in diagnose_underperformance(
            metrics,
            skew,
            training_setup(pipelined, in_one_process=True, staleness=pipelined.cluster.staleness),
        ).cause
    )
    found = diagnose_underperformance(
        metrics,
        skew,
        training_setup(pipelined, in_one_process=False, staleness=pipelined.cluster.staleness),
    )
    assert "cluster.staleness" in found.cause
    job = replace(job_at(100, np.random.default_rng(1)), underperformance=found)
    [problem] = [problem for problem in find_problems(job) if problem.kind == "quality"]
    assert "above the base-rate baseline over the last 50,000 examples" in problem.text
    assert found.cause in problem.advice


@pytest.mark.parametrize("task", ["Task", "Bandit", "Feed"])
def test_advice_names_the_initial_bias_only_if_the_job_may_set_it(task):
    config, size = resolve(job_text(TASKS[task])), 6 * HOUR
    metrics = ProgressiveMetrics(config.train.metrics)
    labels = (np.arange(size) % 500 == 0).astype(np.float32)
    metrics.update(np.full(size, 0.1, np.float32), labels, np.zeros(size, np.int64))
    found = diagnose_underperformance(
        metrics, WorkerSkew(), training_setup(config, in_one_process=True)
    )
    for advice in (found.cause, assess_job_quality(metrics).text):
        assert ("initial_bias" in advice) == (task == "Task")
