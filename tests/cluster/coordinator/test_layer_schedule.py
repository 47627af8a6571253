"""The size of the layers decides how often they sync."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from trilith.cluster.coordinator.checkpointing.layer_schedule import LayerSchedule, ReplayTracker
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import Adam
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.layer_sync import layer_interval_s
from trilith.ps.shard.spec import ShardSpec


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    ("weights", "setting_s", "expected_s"),
    [(1_000_000, None, None), (30_000_000, None, 30), (30_000_000, 0, 0), (10, 600, 600)],
)
def test_the_interval_follows_the_size_unless_it_is_set(shards, weights, setting_s, expected_s):
    whole = ShardSpec("m", (), (DenseSpec("w", (weights,), Adam()),))
    assert layer_interval_s(specs_by_shard(whole, shards), setting_s) == expected_s


def test_an_old_model_syncs_at_its_interval_and_at_milestones():
    schedule = LayerSchedule(120_000_000, 30)
    due = [s for s in range(100) if schedule.begin_if_due(s, 10**9 + 1_000 * s, s >= 45)]
    assert due == [0, 30, 45, 75]


def test_a_young_model_syncs_early_until_its_allowance_is_spent():
    schedule = LayerSchedule(120_000_000, 30)
    due = [s for s in range(70) if schedule.begin_if_due(s, 1_000 * s, None)]
    assert due == [0, 1, 2, 3, 5, 7, 37, 67]


def test_a_failed_sync_is_repeated_after_a_pause():
    schedule = LayerSchedule(120_000_000, 30)
    assert schedule.begin_if_due(0, 0, None)
    schedule.record_failure(0)
    assert [s for s in range(40) if schedule.begin_if_due(s, 0, None)] == [2, 32]


def test_a_new_leader_has_caught_up_once_it_reaches_the_count_or_the_offsets_of_the_others():
    tracker = ReplayTracker()

    def poll(version, counts, offsets=(1, 2)):
        pairs = zip(counts, offsets, strict=True)
        tracker.observe(
            version, [SimpleNamespace(examples=n, positions={"p": at}) for n, at in pairs]
        )
        return tracker.has_caught_up(version)

    assert [poll(1, counts) for counts in ((10, 50), (49, 50), (50, 55))] == [False, False, True]
    assert not tracker.has_caught_up(2)
    assert [poll(2, (10, 60)), poll(2, (59, 60), (7, 7))] == [False, True]
