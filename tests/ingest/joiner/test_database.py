"""The joiner's saved state is synced and read ahead. Its temporary files are prefetched only in scans."""

from __future__ import annotations

from contextlib import closing

import lmdb
import numpy as np

from trilith.ingest.joiner import database
from trilith.ingest.joiner.database import Database
from trilith.ingest.joiner.parked import ROW, ParkedRows
from trilith.ingest.joiner.store import JoinStore


def test_only_the_permanent_file_is_synced_and_read_ahead(tmp_path, monkeypatch):
    opened, plain_open = [], lmdb.open

    def recorded_open(*given, **named):
        opened.append(plain_open(*given, **named))
        return opened[-1]

    monkeypatch.setattr(lmdb, "open", recorded_open)
    with closing(JoinStore(tmp_path)) as store:
        store.scratch_database()
        permanent, temporary = (one.flags() for one in opened)
    assert (permanent["sync"], permanent["metasync"], permanent["readahead"]) == (True, True, True)
    assert (temporary["sync"], temporary["readahead"]) == (False, False)


def test_due_rows_are_prefetched_in_blocks_and_lookups_are_not(tmp_path, monkeypatch):
    blocks, prefetch = {}, database.prefetch_pages

    def recorded_prefetch(address, size):
        prefetch(address, size)
        blocks[address] = size

    monkeypatch.setattr(database, "prefetch_pages", recorded_prefetch)
    rows = np.zeros(20_000, ROW)
    rows["low"] = rows["high"] = np.arange(len(rows)) << 20
    with closing(Database(tmp_path / "parked", is_temporary=True)) as opened:
        parked = ParkedRows(opened, 1_000_000)
        parked.add(rows)
        [first] = parked.take(np.zeros((1, 2), np.uint64))
        assert (len(first), blocks) == (1, {})
        assert len(parked.take_due(0, 1)) == len(rows) - 1
    assert rows.nbytes <= sum(blocks.values()) <= 4 * rows.nbytes
    assert min(blocks.values()) >= 64 << 10
