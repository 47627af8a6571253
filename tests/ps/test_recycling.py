"""Memory of blocks is used again when nobody holds the block any more, and never before."""

from __future__ import annotations

import ctypes
import gc
import mmap
import threading
from collections import deque
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.fids import fids_of, gradients
from trilith.ps.optimizers import AdaGrad
from trilith.ps.recycling import LEAST_BYTES, RecycledMemory
from trilith.ps.table import Table, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import U8

SIZE = 4 * LEAST_BYTES


@pytest.fixture(autouse=True, scope="module")
def _only_what_is_made_here_is_collected() -> None:
    gc.collect()
    gc.freeze()


def test_released_memory_is_reused() -> None:
    memory = RecycledMemory()
    first = memory.allocate(SIZE)
    at = first.ctypes.data
    del first
    again = memory.allocate(SIZE)
    assert again.ctypes.data == at


def test_memory_is_not_reused_while_any_view_exists() -> None:
    memory = RecycledMemory()
    lent = memory.allocate(SIZE)
    lent[:] = 7
    views = [lent[:96].view(np.uint64)[2:], lent[96:].reshape(-1, 4)[::3]]
    del lent
    while views:
        other = memory.allocate(SIZE)
        other[:] = 9
        assert all((view.view(np.uint8) == 7).all() for view in map(np.ascontiguousarray, views))
        views.pop()
    assert memory.allocate(SIZE).size >= SIZE


def resident_bytes(lent: U8, size_bytes: int) -> int:
    """Of so many bytes from where a loan begins."""
    pages = np.zeros(size_bytes // mmap.PAGESIZE, np.uint8)
    address, size = ctypes.c_void_p(lent.ctypes.data), ctypes.c_size_t(size_bytes)
    assert ctypes.CDLL(None).mincore(address, size, ctypes.c_void_p(pages.ctypes.data)) == 0
    return int((pages & 1).sum()) * mmap.PAGESIZE


def test_block_log_releases_the_memory_of_occasional_large_epochs() -> None:
    memory = RecycledMemory()
    log = deque(memory.allocate(5 * SIZE) for _ in range(4))
    for lent in log:
        lent[:] = 1
    del lent
    for _ in range(8):
        log.popleft()
        log.append(memory.allocate(SIZE))
    assert sum(resident_bytes(lent, 5 * SIZE) for lent in log) <= 2 * 4 * SIZE


def test_memory_for_the_next_delta_is_preallocated_before_sealing() -> None:
    memory = RecycledMemory()
    log = [memory.allocate(SIZE), memory.allocate(SIZE)]
    assert resident_bytes(log[-1], SIZE) == 0
    memory.preallocate()
    larger = SIZE * 5 // 4
    assert resident_bytes(memory.allocate(larger), larger) == larger


def test_single_large_epoch_does_not_cause_large_preallocation() -> None:
    memory = RecycledMemory()
    log = [memory.allocate(SIZE), memory.allocate(20 * SIZE)]
    memory.preallocate()
    log.append(memory.allocate(4 * SIZE))
    assert resident_bytes(log[-1], 4 * SIZE) <= 2 * SIZE


def test_memory_for_an_unusually_large_delta_is_committed_before_sealing() -> None:
    table = Table(TableSpec("t", 16, AdaGrad(), capacity_rows=100_000))
    table.seal()
    table.push(gradients(fids_of(list(range(60_000))), 1.0, width=16), now_s=1)
    table.prepare_seal()
    table.begin_seal()
    output = table.rows.arrays.out_fids
    assert resident_bytes(output, 2 * SIZE) == 2 * SIZE


@pytest.mark.system
def test_buffers_can_be_released_from_other_threads() -> None:
    memory = RecycledMemory()
    lent = [memory.allocate(SIZE) for _ in range(8)]
    threads = [threading.Thread(target=lent.pop) for _ in range(8)]
    for thread in threads:
        thread.start()
    for _ in range(20):
        memory.allocate(SIZE)[:] = 1
    for thread in threads:
        thread.join()
    assert lent == []


@given(held=st.lists(st.integers(0, 3), min_size=4, max_size=8), seed=st.integers(0, 99))
@settings(max_examples=15, deadline=None)
def test_referenced_blocks_are_never_overwritten(held: list[int], seed: int) -> None:
    """Some readers hold a block for some epochs, some drop it at once."""
    rng = np.random.default_rng(seed)
    table = Table(TableSpec("t", 16, AdaGrad(), capacity_rows=100_000))
    kept = []
    for epochs in held:
        fids = fids_of(rng.choice(60_000, 20_000, replace=False).tolist())
        table.push(gradients(fids, 1.0, width=16), now_s=1)
        block = table.seal()
        assert block.weights.nbytes > LEAST_BYTES
        kept.append((epochs, block, block.weights.copy(), block.fids.copy()))
        kept = [(left - 1, *rest) for left, *rest in kept if left > 0]  # type: ignore[misc]
        gc.collect()
        for _, delta, weights, sealed in kept:
            np.testing.assert_array_equal(delta.weights, weights)
            np.testing.assert_array_equal(delta.fids, sealed)
