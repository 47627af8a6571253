"""The number of active workers follows the model's age and the stream's density."""

from __future__ import annotations

import pytest

from trilith.cluster.coordinator.parallelism import Parallelism
from trilith.job.schema.train_section import TrainSection

BATCH, AGE = 1_024, 262_144


class Training:
    def __init__(self, examples=100 * AGE, cpus=None, **train):
        self.parallelism = Parallelism(TrainSection(**{"batch_size": BATCH, **train}), cpus)
        self.examples, self.time_us = examples, 10**15
        self.parallelism.observe(self.examples, self.time_us)

    def active_after(self, *batches_per_minute):
        found = []
        for density in batches_per_minute:
            self.examples += 20 * BATCH
            self.time_us += round(20 * 60e6 / density)
            self.parallelism.observe(self.examples, self.time_us)
            found.append(self.parallelism.worker_limit(8).workers)
        return found


@pytest.mark.parametrize(("batch_size", "age"), [(8, 8_192), (BATCH, AGE), (65_536, 1 << 22)])
def test_active_workers_double_as_training_progresses(batch_size, age):
    ages = [0, 2 * age - 1, 2 * age, 4 * age, 6 * age - 1, 6 * age]
    limits = [
        Training(examples, batch_size=batch_size).parallelism.worker_limit(6) for examples in ages
    ]
    assert [limit.workers for limit in limits] == [1, 1, 2, 4, 4, 6]
    assert limits[3].reason == f"the model is young; more workers start at {6 * age:,} examples"
    assert not limits[-1].reason


def test_low_rate_stream_gets_one_worker_per_batch_per_minute():
    training = Training()
    assert training.active_after(2.5) == [2]
    assert "sparse" in training.parallelism.worker_limit(8).reason
    assert Training(max_drift_s=600.0).active_after(2.5) == [8]


def test_only_a_lasting_change_in_event_rate_changes_the_worker_count():
    assert Training().active_after(50, 1, 1, 50, 1, 1, 1, 50, 50, 50) == [8] * 6 + [1] * 3 + [8]


@pytest.mark.parametrize(("passes", "active"), [(1, 8), (2, 1)])
def test_constant_event_time_counts_as_a_high_rate_only_with_a_single_pass(passes, active):
    assert Training(passes=passes).active_after(1, *[float("inf")] * 3)[-1] == active


def test_rollback_resets_the_worker_ramp_up():
    training = Training()
    training.examples, training.time_us = 2 * AGE, 10**14
    assert training.active_after(50, 50) == [2, 2]


def test_threads_are_limited_to_the_cpus():
    assert Training(cpus=3).parallelism.worker_limit(8) == (3, "this process can use 3 CPU(s)")


def test_active_workers_all_setting_activates_every_worker():
    assert Training(0, cpus=1, active_workers="all").active_after(0.1) == [8]


@pytest.mark.parametrize(("batches", "active"), [(15.99, 8), (16, 1)])
def test_event_rate_is_sampled_over_at_least_sixteen_batches(batches, active):
    training = Training()
    training.parallelism.observe(
        training.examples + int(batches * BATCH), training.time_us + 10**10
    )
    assert training.parallelism.worker_limit(8).workers == active


@pytest.mark.parametrize(
    ("density", "workers", "active"), [(6, 6, 6), (6, 7, 4), (6, 5, 5), (0.5, 2, 1)]
)
def test_all_workers_are_active_if_each_gets_a_batch_in_a_minute(density, workers, active):
    training = Training()
    training.active_after(density)
    assert training.parallelism.worker_limit(workers).workers == active


def test_unknown_or_earlier_event_times_do_not_count_as_a_low_event_rate():
    parallelism = Parallelism(TrainSection(batch_size=BATCH), None)
    assert parallelism.worker_limit(8) == (
        1,
        f"the model is young; more workers start at {2 * AGE:,} examples",
    )
    for number, time_us in enumerate((0, 0, 10**15, 10**15 - 1, 10**14), 100):
        parallelism.observe(number * AGE, time_us)
        assert parallelism.worker_limit(8).workers == 8
