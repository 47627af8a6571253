"""Prometheus counters show the work of one process, whatever checkpoints it restores."""

from dataclasses import replace

import pytest

from tests.cluster.status_page.synthetic import healthy_job
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.worker.counters import TrainingCounters

T = "training"


@pytest.mark.parametrize(
    ("is_resumed", "readings", "exported"),
    [
        (False, [("starting", 0, 0), (T, 1, 50), (T, 1, 90)], [0, 50, 90]),
        # A restore of an earlier checkpoint, and then of a later one.
        (False, [(T, 1, 90), (T, 1, 40), (T, 1, 45), (T, 2, 90), (T, 2, 92)], [90, 90, 95, 95, 97]),
        (False, [(T, 1, 90), ("failing over", 1, 0), (T, 1, 93)], [90, 90, 93]),
        (True, [(T, 2, 900), (T, 2, 910)], [0, 10]),
        (True, [("starting", 2, 0), (T, 2, 900), (T, 2, 910)], [0, 0, 10]),
    ],
)
def test_counters_increase_only_with_new_work(is_resumed, readings, exported):
    first, found = healthy_job()[0], []
    metrics = JobMetrics(lambda: job)
    for state, generation, count in readings:
        shards = [replace(shard, pushes_applied=count) for shard in first.status.shards]
        status = replace(
            first.status, state=state, generation=generation, examples=count, shards=shards
        )
        job = replace(
            first, status=status, counters=TrainingCounters(late=count), is_resumed=is_resumed
        )
        samples = {family.name: family.samples for family in metrics.collect()}
        names = ("training_examples", "training_late", "shard_pushes")
        found.append({samples[f"trilith_{name}"][0].value for name in names})
    assert found == [{value} for value in exported]


def test_resumed_job_counts_the_first_records_of_a_new_quarantine_reason():
    first = healthy_job()[0]
    metrics = JobMetrics(lambda: job)
    for state, quarantined in (("starting", {}), (T, {"old": 900}), (T, {"old": 902, "new": 500})):
        status = replace(first.status, state=state, quarantined=quarantined)
        job = replace(first, status=status, is_resumed=True)
        samples = {family.name: family.samples for family in metrics.collect()}
    found = {
        sample.labels["reason"]: sample.value for sample in samples["trilith_training_quarantined"]
    }
    assert found == {"old": 2, "new": 500}
