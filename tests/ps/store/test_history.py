"""Older checkpoints are thinned out, so that a rollback reaches a day back."""

from dataclasses import replace
from itertools import pairwise

from tests.ps.store.manifests import chain, make_manifest
from trilith.ps.store.inventory import Inventory
from trilith.ps.store.lifecycle.retention import plan_pruning
from trilith.ps.store.settings import KeepSection, StoreSection

DAY = 1_440
# With a checkpoint per minute, this covers as much time as the default.
KEEP = replace(StoreSection("store").keep, checkpoints=17)


def ages(minutes, keep=KEEP):
    """Write checkpoints of one byte at these times, and yield the ages of those left after each pruning."""
    kept = {}
    for epoch, now in enumerate(minutes, 1):
        made = make_manifest(epoch, [chain(0, epoch, ())], created_us=now * 60_000_000)
        kept[made.at] = made
        if epoch % 10 == 0:
            found = Inventory(
                bases={(0, at): 1 for at in kept}, manifests=kept, manifest_files=kept
            )
            for at in plan_pruning(found, keep, now_us=made.created_us).checkpoints:
                del kept[at]
            yield sorted(now - manifest.created_us // 60_000_000 for manifest in kept.values())


def test_retention_covers_a_day_with_few_checkpoints():
    for left in list(ages(range(3 * DAY)))[DAY // 10 :]:
        assert left[:17] == list(range(17))
        assert len(left) <= 17 + 14
        assert DAY <= left[-1] <= DAY * 1.25
        assert all(older - newer <= min(newer, DAY / 4) for newer, older in pairwise(left[1:]))


def test_clock_jump_does_not_expire_older_checkpoints():
    *_, left = ages([*range(600), *range(99 * DAY, 99 * DAY + 30)])
    assert left[-1] == 99 * DAY + 29


def test_explicit_retention_limits_are_enforced():
    assert max(map(len, ages(range(300), KeepSection.only(checkpoints=17)))) == 17
    assert max(map(len, ages(range(300), replace(KEEP, bytes=19)))) == 19
    assert 17 < max(map(max, ages(range(300), replace(KEEP, age_s=3_600)))) <= 60
