"""The replay of experiments.false_alarms charges the guard for its holds and rollbacks, and for nothing else."""

import numpy as np
import pyarrow as pa

from experiments.false_alarms import GuardedReplay, measure
from experiments.online_model import TIME
from experiments.timed_logs import TimedLog

WINDOW_RECORDS = 300
# The first day is the guard's warm-up.
BOTS = slice(300 * WINDOW_RECORDS, 303 * WINDOW_RECORDS)


def clicks(*, has_bots):
    """Return a log with one record per second. The bots always click item 0."""
    rng = np.random.default_rng(1)
    size = 310 * WINDOW_RECORDS
    items = rng.integers(20, size=size)
    labels = (rng.random(size) < 0.2).astype(np.int8)
    if has_bots:
        items[BOTS] = 0
        labels[BOTS] = 1
    times_us = (WINDOW_RECORDS * 10**6 + np.arange(size)) * 1_000_000
    return TimedLog(pa.record_batch({"item": items, "label": labels, TIME: times_us}))


def test_a_guard_without_alarms_costs_nothing():
    outcome = measure(clicks(has_bots=False))
    assert (outcome.holds, outcome.skipped, outcome.cost) == (0, 0.0, 0.0)


def test_a_rollback_continues_from_the_last_good_model():
    log = clicks(has_bots=True)
    replay = GuardedReplay(log)
    replay.run()

    skipped = np.flatnonzero(replay.is_skipped)
    assert (skipped[0], skipped[-1] + 1) == (
        BOTS.start - WINDOW_RECORDS,
        BOTS.stop + WINDOW_RECORDS,
    )
    # An untrained model would predict 0.5, and one that has trained on the bots about 0.5 too for their item.
    assert not replay.is_held[-1]
    assert replay.served[BOTS.stop :].max() < 0.3
