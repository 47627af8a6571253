"""Every declared training counter is summed, saved and reported."""

import json
from dataclasses import replace

import pytest

from tests.cluster.status_page.synthetic import healthy_job
from trilith.base.metrics import declared_metrics
from trilith.cli.outcome import outcome_table
from trilith.cluster.status_page.document import status_json
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.tools.report.outcome import run_results
from trilith.worker.accounting.merging import merge_states
from trilith.worker.accounting.state import WorkerState
from trilith.worker.counters import TrainingCounters
from trilith.worker.metrics.progress import RunProgress
from trilith.worker.metrics.progressive import ProgressiveMetrics


@pytest.mark.parametrize("name", declared_metrics(TrainingCounters))
def test_worker_counters_are_summed_and_appear_in_every_report(name):
    metrics = ProgressiveMetrics()
    states = [
        WorkerState(metrics.to_dict(), counters=TrainingCounters(**{name: count}))
        for count in (1_000, 234)
    ]
    counters = WorkerState.decode(merge_states(states).encode()).counters
    assert counters == TrainingCounters(**{name: 1_234})

    results = run_results("job", RunProgress(**counters.counts()), metrics, None)
    assert results[name] == 1_234
    assert "1,234" in outcome_table(results).columns[1].cells

    job, history, incidents = healthy_job()
    job = replace(job, counters=counters)
    assert json.loads(status_json(job, history, incidents, 1e18, coarse=False))[name] == 1_234
    samples = [sample for family in JobMetrics(lambda: job).collect() for sample in family.samples]
    series = declared_metrics(TrainingCounters)[name].series
    exported = [sample.name for sample in samples if sample.value == 1_234]
    assert exported == ([f"trilith_{series}_total"] if series else [])
