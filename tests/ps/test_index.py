"""The index: every key is found, however the keys were chosen and however it grew."""

from __future__ import annotations

import numpy as np
import pytest

from tests.ps.fids import (
    fids_of,
    gradients,
    mix64,
    same_bucket,
    same_line_and_tag,
    same_lines,
    unmix64,
)
from trilith.ps.kernels import index
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.buckets import fid_buckets
from trilith.ps.state.label_counts import LabelCounts
from trilith.ps.state.tables import add_label_counts, ensure_embeddings
from trilith.ps.table import Table, TableSpec


def make_table(capacity_rows: int = 60_000) -> Table:
    return Table(TableSpec("t", 1, Sgd(learning_rate=1.0), capacity_rows=capacity_rows))


def counter(table: Table, which: int) -> int:
    return int(table.rows.arrays.counters[which])


def check_contents(table: Table, fids: np.ndarray, absent: np.ndarray) -> None:
    """All of fids are there, once; none of absent is."""
    assert len(table) == len(fids)
    assert table.contains(fids).all()
    assert not table.contains(absent).any()
    assert table.pull(fids).tolist() == [[1.0]] * len(fids)
    everything = table.export()
    assert sorted(everything.fids.tolist()) == sorted(fids.tolist())


def test_reference_hash_matches_the_kernel_hash() -> None:
    rng = np.random.default_rng(1)
    edges = fids_of([0, 1, (1 << 64) - 1])
    fids = np.concatenate([edges, rng.integers(0, 1 << 64, 1_000, dtype=np.uint64)])
    assert [mix64(fid) >> 54 for fid in fids.tolist()] == fid_buckets(fids).tolist()
    assert [unmix64(mix64(fid)) for fid in fids.tolist()] == fids.tolist()
    assert set(fid_buckets(fids_of(same_bucket(50, 77))).tolist()) == {77}


@pytest.mark.parametrize("batch", [1, 31, 32, 33, 129, 5_000])
def test_keys_are_found_after_every_incremental_index_resize(batch: int) -> None:
    """From sixteen lines on, one split at a time; lookups of any number of groups."""
    table = make_table()
    fids = fids_of(range(batch * max(1, 2_000 // batch)))
    for begin in range(0, len(fids), batch):
        table.push(gradients(fids[begin : begin + batch]), now_s=0)
        assert table.contains(fids[: begin + batch]).all()
    check_contents(table, fids, fids + np.uint64(1 << 40))
    assert counter(table, index.N_LINES) > index.FIRST_LINES


def test_hundred_thousand_keys_give_a_high_load_factor() -> None:
    table = make_table(150_000)
    rng = np.random.default_rng(3)
    fids = np.unique(rng.integers(0, 1 << 64, 125_000, dtype=np.uint64))
    for begin in range(0, len(fids), 12_500):
        table.push(gradients(fids[begin : begin + 12_500]), now_s=0)
    check_contents(table, fids, np.setdiff1d(rng.integers(0, 1 << 64, 1_000, np.uint64), fids))
    (loaded := make_table(150_000)).load(table.export())
    assert len(fids) / (counter(loaded, index.N_LINES) * index.PLACES) > 0.85
    assert counter(table, index.STASHED) == counter(loaded, index.STASHED) == 0


@pytest.mark.parametrize("write", ["push", "upsert", "keep", "count"])
def test_every_kind_of_update_keeps_a_small_index_sparse(write: str) -> None:
    rule = LabelCounts(10_000) if write == "count" else Sgd(learning_rate=1.0)
    table, rows = (
        Table(TableSpec("t", 3, rule, capacity_rows=60_000)),
        np.ones((100, 3), np.float32),
    )
    for fids in np.split(fids_of(range(4_000)), 40):
        if write == "push":
            table.push(gradients(fids, 1.0, 3), now_s=0)
        elif write == "upsert":
            table.upsert(fids, rows, rows[:, :0], np.zeros(100, np.uint32))
        elif write == "keep":
            ensure_embeddings(table, fids, 0)
        else:
            add_label_counts(table, fids, rows, 0)
    assert table.contains(fids_of(range(4_000))).all()
    assert counter(table, index.N_LINES) == 1_000


ADVERSARIES = {
    "one line and one tag at every size": same_line_and_tag(400),
    "both lines of a small index": same_lines(60, 6),
    "both lines beyond what a small table may grow to": same_lines(60, 14),
    "one bucket": same_bucket(500, 3),
    "zero tag": [unmix64(high << 48 | low) for high in range(3) for low in range(40)],
}


@pytest.mark.parametrize("name", ADVERSARIES)
def test_colliding_keys_can_all_be_found_and_removed(name: str) -> None:
    """The first of these once ran the index past its memory."""
    table = make_table(1_000)
    chosen = fids_of(ADVERSARIES[name])
    others = fids_of(range(500_000, 500_300))
    for part in np.array_split(chosen, 7):
        table.push(gradients(part), now_s=0)
    table.push(gradients(others), now_s=0)
    check_contents(table, np.concatenate([chosen, others]), chosen + np.uint64(1))
    assert table.remove(chosen[::2]) == len(chosen[::2])
    assert not table.contains(chosen[::2]).any()
    check_contents(table, np.concatenate([chosen[1::2], others]), chosen[::2])
    table.push(gradients(chosen[::2]), now_s=0)
    check_contents(table, np.concatenate([chosen, others]), chosen + np.uint64(1))
    assert table.remove(chosen) == len(chosen)
    assert counter(table, index.STASHED) == 0
    check_contents(table, others, chosen)


def test_index_growth_from_hash_collisions_stays_within_reserved_memory() -> None:
    capacity_rows = 1_000
    table = make_table(capacity_rows)
    table.push(gradients(fids_of(same_line_and_tag(capacity_rows))), now_s=0)
    _, stash_at = index.index_bytes(capacity_rows)
    assert counter(table, index.N_LINES) * index.ROWS_PER_LINE <= stash_at
    assert table.rows.arrays.rows.size >= stash_at + capacity_rows
