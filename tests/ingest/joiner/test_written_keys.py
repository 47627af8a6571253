"""The keys of finished impressions are found whether they are in memory or in a file."""

from __future__ import annotations

import tempfile
import tracemalloc
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from trilith.ingest.joiner import written_keys
from trilith.ingest.joiner.written_keys import WrittenKeys


def no_file():
    raise OSError


ON_DISK = partial(tempfile.TemporaryFile, buffering=0)
FULL_DISK = partial(Path("/dev/full").open, "r+b", buffering=0)


@pytest.mark.parametrize("spill", [None, ON_DISK, FULL_DISK, no_file])
def test_keys_are_known_until_their_bucket_expires(monkeypatch, spill):
    monkeypatch.setattr(written_keys, "SPILLED_KEYS", 16)
    rng = np.random.default_rng(0)
    keys, times = rng.integers(0, 1 << 64, 1_000, np.uint64), np.arange(1_000)
    is_added = rng.random(1_000) < 0.7
    known = WrittenKeys(800, spill)
    for rows in np.array_split(np.flatnonzero(is_added), 90):
        assert not known.contains(keys[rows], times[rows]).any()
        known.add(keys[rows], times[rows])
    assert (known.contains(keys, times) == is_added).all()
    known.drop_before(350)
    assert (known.contains_at_any_time(keys) == is_added & (times >= 300)).all()


def test_memory_does_not_grow_with_the_number_of_keys(monkeypatch):
    monkeypatch.setattr(written_keys, "SPILLED_KEYS", 4_000)
    keys, times = np.arange(1_000, dtype=np.uint64), np.zeros(1_000, np.int64)
    known = WrittenKeys(800, ON_DISK)
    tracemalloc.start()
    try:
        for n in range(200):
            known.add(keys + np.uint64(1_000 * n), times)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 20 * keys.nbytes
    assert known.contains(keys, times).all()
