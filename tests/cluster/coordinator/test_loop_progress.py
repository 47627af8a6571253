"""The progress of a user's own loop follows from the polls of the shards."""

from types import SimpleNamespace

from trilith.cluster.coordinator.loop_progress import LoopMeter, LoopProgress


def leader(steps):
    return SimpleNamespace(positions={"loop": steps} if steps else {}, examples=10 * steps)


def test_only_steps_that_all_shards_have_count():
    meter = LoopMeter(steps=7)
    assert meter.progress.steps == 7
    meter.observe([leader(9), leader(8)], polled_s=100.0)
    assert meter.progress == LoopProgress(steps=8, examples=80, examples_per_s=0.0)


def test_rate_ignores_close_polls_and_falls_to_zero_in_a_pause_or_rollback():
    meter = LoopMeter(steps=0)
    rates = []
    for polled_s, steps in [(0.0, 0), (1.0, 5), (1.01, 9), (3.0, 9), (4.0, 9), (5.0, 2), (6.0, 3)]:
        meter.observe([leader(steps)], polled_s)
        rates.append(meter.progress.examples_per_s)
    assert rates == [0, 50, 50, 20, 0, 0, 10]
