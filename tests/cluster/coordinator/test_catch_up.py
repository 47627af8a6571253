"""A model has caught up once it lacks only the records of the last few seconds."""

import pytest

from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.catch_up import CatchUp
from trilith.ingest.stream.source import BEYOND


def test_every_shard_must_reach_the_end_of_every_partition():
    ends = {"a": 100, "b": 50}
    catch_up = CatchUp(ends.__getitem__, ManualClock())

    assert not catch_up.is_reached(ends, [{}, {}])
    assert catch_up.missing == 150
    assert not catch_up.is_reached(ends, [ends, {"a": 100, "b": 49}])
    assert catch_up.missing == 1
    assert catch_up.is_reached(ends, [ends, ends])


@pytest.mark.parametrize(("trained_per_s", "catches_up"), [(30, True), (10, False), (5, False)])
def test_a_growing_stream_is_caught_up_with_only_by_faster_training(trained_per_s, catches_up):
    clock = ManualClock()
    end, trained = 10_000, 0
    catch_up = CatchUp(lambda _: end, clock)

    for _ in range(10_000):
        if catch_up.is_reached(["a"], [{"a": trained}]):
            break
        clock.advance_s(1)
        end += 10
        trained = min(trained + trained_per_s, end - 1)  # the newest record is always in flight

    seconds_behind = (end - trained) / 10
    assert (seconds_behind <= 10) == catches_up
    assert catch_up.is_reached(["a"], [{"a": trained}]) == catches_up


def test_a_long_round_suffices_if_the_stream_has_not_grown():
    clock = ManualClock()
    catch_up = CatchUp(lambda _: 100, clock)
    assert not catch_up.is_reached(["a"], [{}])
    clock.advance_s(3_600)
    assert catch_up.is_reached(["a"], [{"a": 100}])


def test_a_partition_that_appears_later_counts():
    catch_up = CatchUp(lambda _: 100, ManualClock())
    assert not catch_up.is_reached([], [{}])
    assert not catch_up.is_reached(["a"], [{}])
    assert not catch_up.is_reached(["a", "b"], [{"a": 100}])
    assert catch_up.is_reached(["a", "b"], [{"a": 100, "b": 100}])


def test_a_partition_that_is_no_longer_read_does_not_count():
    catch_up = CatchUp(lambda _: 100, ManualClock())
    assert not catch_up.is_reached(["a", "b"], [{}])
    assert catch_up.is_reached(["b"], [{"b": 100}])


def test_an_endless_stream_has_nothing_to_wait_for():
    assert CatchUp(lambda _: BEYOND, ManualClock()).is_reached(["a"], [{}])
