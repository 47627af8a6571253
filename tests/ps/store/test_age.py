"""The age of checkpoints: no step of the wall clock makes one old enough to be deleted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.ps.store.manifests import make_manifest
from trilith.ps.store.inventory import Inventory
from trilith.ps.store.lifecycle import age
from trilith.ps.store.lifecycle.age import CheckpointAges, ages_from_times
from trilith.ps.store.lifecycle.retention import plan_pruning
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from trilith.ps.store.manifest import Manifest

START_US = 1_700_000_000_000_000
YEAR_S = 365 * 86_400
LIMIT_S = 100.0


@dataclass
class SteppingClock:
    """A clock whose wall time can be set, as by an operator or by NTP."""

    time_us: int = START_US
    elapsed_s: float = 5.0

    def now_us(self) -> int:
        return self.time_us

    def monotonic_s(self) -> float:
        return self.elapsed_s

    def advance_time(self, seconds: float) -> None:
        self.elapsed_s += seconds
        self.time_us += int(seconds * 1e6)

    def step_wall_clock(self, seconds: float) -> None:
        self.time_us += int(seconds * 1e6)


def epochs_to_prune(
    manifests: list[Manifest], clock: SteppingClock, ages: CheckpointAges | None, **limits: int
) -> tuple[list[int], int]:
    """The epochs that would be deleted, and how many are of uncertain age."""
    inventory = Inventory(
        manifests={manifest.at: manifest for manifest in manifests},
        manifest_files={manifest.at: None for manifest in manifests},  # type: ignore[misc]
    )
    policy = KeepSection(age_s=LIMIT_S, history_s=None, copies=None, **limits)
    found = plan_pruning(inventory, policy, now_us=clock.now_us(), ages=ages)
    return [at.epoch for at in found.checkpoints], found.doubtful


@given(st.lists(st.tuples(st.floats(0.1, 50), st.sampled_from([0, 0, -YEAR_S, -50, 60, YEAR_S]))))
def test_own_checkpoints_expire_by_elapsed_time_despite_clock_changes(
    steps: list[tuple[float, int]],
) -> None:
    clock = SteppingClock()
    ages = CheckpointAges(clock)
    manifests: list[Manifest] = []
    made_s: dict[int, float] = {}
    for epoch, (seconds, step_s) in enumerate(steps, start=1):
        clock.advance_time(seconds)
        clock.step_wall_clock(step_s)
        manifests.append(make_manifest(epoch, [], created_us=clock.now_us()))
        ages.record(manifests[-1])
        made_s[epoch] = clock.elapsed_s
        old = [at for at in made_s if at != epoch and clock.elapsed_s - made_s[at] > LIMIT_S]
        assert epochs_to_prune(manifests, clock, ages)[0] == old


@pytest.mark.parametrize("age_s", [None, LIMIT_S])
def test_memory_is_bounded_by_the_checkpoints_that_are_kept(age_s: float | None) -> None:
    clock = SteppingClock()
    ages = CheckpointAges(clock)
    kept: list[Manifest] = []
    for epoch in range(1, 101):
        clock.advance_time(1)
        kept = [*kept[-4:], make_manifest(epoch, [], created_us=clock.now_us())]
        ages.record(kept[-1])
        inventory = Inventory(manifests={manifest.at: manifest for manifest in kept})
        plan_pruning(inventory, KeepSection.only(age_s=age_s), now_us=clock.now_us(), ages=ages)
    assert len(ages) == len(kept)


@pytest.mark.parametrize("step_s", [YEAR_S, -YEAR_S])
def test_start_after_a_clock_jump_prunes_by_count_only(step_s: int) -> None:
    clock = SteppingClock()
    before = [make_manifest(n, [], created_us=START_US + n * 1_000_000) for n in range(1, 11)]
    clock.advance_time(11)
    clock.step_wall_clock(step_s)
    ages = CheckpointAges(clock)
    assert epochs_to_prune(before, clock, ages) == ([], 9)
    assert epochs_to_prune(before, clock, ages, checkpoints=4)[0] == [1, 2, 3, 4, 5, 6]
    clock.advance_time(LIMIT_S - 4)
    assert epochs_to_prune(before, clock, ages)[0] == [
        1,
        2,
        3,
        4,
        5,
    ]  # once they are that old for sure


def test_clock_jump_in_an_earlier_process_deletes_no_checkpoints() -> None:
    clock = SteppingClock()
    stamps = [START_US + n * 1_000_000 for n in range(5)]
    stamps += [stamp + YEAR_S * 1_000_000 for stamp in stamps]
    manifests = [make_manifest(n, [], created_us=at) for n, at in enumerate(stamps, start=1)]
    clock.step_wall_clock(YEAR_S + 10)
    assert epochs_to_prune(manifests, clock, CheckpointAges(clock)) == ([], 5)


def test_offline_pruning_uses_checkpoint_timestamps_unless_inconsistent() -> None:
    clock = SteppingClock()
    manifests = [make_manifest(n, [], created_us=START_US + n * 1_000_000) for n in range(1, 6)]
    clock.advance_time(3 + LIMIT_S)
    assert epochs_to_prune(manifests, clock, None) == ([1, 2], 0)
    back = make_manifest(6, [], created_us=START_US - YEAR_S * 1_000_000)
    assert epochs_to_prune([*manifests, back], clock, None) == ([], 2)
    clock.step_wall_clock(-YEAR_S)
    assert epochs_to_prune(manifests, clock, None) == ([], 4)
    assert ages_from_times(manifests, clock.now_us()) is None


def test_a_dry_run_and_a_pruning_may_drop_the_same_checkpoint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deleted, newest = make_manifest(1, []), make_manifest(2, [])
    ages = CheckpointAges(SteppingClock())
    ages.record(deleted)
    ages.record(newest)
    sort_key = age.age_sort_key

    def sort_key_with_concurrent_drop(at):
        if at == deleted.at:
            monkeypatch.setattr(age, "age_sort_key", sort_key)
            ages.drop_missing([newest])
        return sort_key(at)

    monkeypatch.setattr(age, "age_sort_key", sort_key_with_concurrent_drop)
    ages.drop_missing([newest])
    assert len(ages) == 1
