"""The speed that benchmarks.cluster derives from a run's progress reports."""

import os
from types import SimpleNamespace
from unittest.mock import patch

import pytest


@pytest.mark.system
def test_a_repeated_count_of_examples_does_not_lower_the_speed():
    with patch.dict(os.environ):  # the import sets variables
        from benchmarks import cluster

    meter = cluster.SpeedMeter(records=1_000)
    for now_s, examples in enumerate([100, 300, 300, 500, 500, 700, 700, 1_000]):
        with patch.object(cluster, "time", SimpleNamespace(perf_counter=now_s.__float__)):
            meter.add(SimpleNamespace(examples=examples))
    assert meter.examples_per_s() == 100
