"""The joiner's saved state is synced and read ahead. Its temporary files are prefetched only in scans."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import Mock

import lmdb
import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner import database
from trilith.ingest.joiner.database import Database
from trilith.ingest.joiner.parked import ROW, ParkedRows
from trilith.ingest.joiner.records import BEFORE_ALL
from trilith.ingest.joiner.store import JoinStore


def test_only_the_permanent_file_is_synced_and_read_ahead(tmp_path, monkeypatch):
    opened, plain_open = [], lmdb.open

    def recorded_open(*given, **named):
        opened.append(plain_open(*given, **named))
        return opened[-1]

    monkeypatch.setattr(lmdb, "open", recorded_open)
    with closing(JoinStore(tmp_path)) as store:
        store.scratch_database()
        permanent, temporary = (env.flags() for env in opened)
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


@pytest.mark.parametrize(("is_temporary", "first_mib", "remaps"), [(False, 64, 2), (True, 1, 256)])
def test_lmdb_map_starts_small_doubles_when_full_and_is_remapped_regularly(
    tmp_path, is_temporary, first_mib, remaps
):
    with closing(Database(tmp_path / "file", is_temporary=is_temporary)) as opened:
        environment = opened._environment = Mock(wraps=opened._environment)
        for _ in range(256):
            with opened.read_transaction():
                pass
        assert [call.args for call in environment.set_mapsize.call_args_list] == [
            (first_mib << 20,)
        ] * remaps
        assert opened.write(Mock(side_effect=[lmdb.MapFullError(), "result"])) == "result"
        assert (environment.info()["map_size"], (tmp_path / "file").exists()) == (
            first_mib << 21,
            not is_temporary,
        )


@pytest.mark.parametrize(
    ("error", "reading", "writing"),
    [
        (lmdb.MemoryError(), "address space", "address space"),
        *(
            (error, "cannot be read", "cannot be written")
            for error in (lmdb.Error(), OSError(), pa.ArrowInvalid())
        ),
    ],
)
def test_each_database_error_describes_the_failure(tmp_path, error, reading, writing):
    with closing(Database(tmp_path / "file")) as opened:
        with pytest.raises(JoinStoreError, match=reading), opened.read_transaction():
            raise error
        with pytest.raises(JoinStoreError, match=writing):
            opened.write(Mock(side_effect=error))


def test_take_due_returns_whole_time_buckets_until_it_has_enough_rows(tmp_path):
    tick_us, rows = 1 << 16, np.zeros(5, ROW)
    rows["low"] = rows["high"] = np.array([1, 2, 3, (1 << 44) - 1, 5], np.uint64) << np.uint64(20)
    rows["due_us"] = [tick_us, 2 * tick_us - 1, 2 * tick_us, 3 * tick_us, 4 * tick_us]
    with closing(Database(tmp_path / "parked", is_temporary=True)) as opened:
        parked = ParkedRows(opened, 1_000_000)
        parked.add(rows)
        assert (parked.take_due(tick_us - 1, 9), parked.taken_us) == (None, BEFORE_ALL)
        for until_ticks, enough, taken, end_ticks in (
            (9, 2, rows[:2], 2),
            (3, 9, rows[2:4], 4),
            (4, 1, rows[4:], 5),
        ):
            assert parked.take_due(until_ticks * tick_us, enough).tolist() == taken.tolist()
            assert parked.taken_us == end_ticks * tick_us


@pytest.mark.parametrize(("is_temporary", "checks"), [(False, 0), (True, 3)])
def test_scan_checks_every_eighth_key_block_only_in_a_temporary_file(
    tmp_path, monkeypatch, is_temporary, checks
):
    keys = [bytes([number]) for number in range(17)]
    monkeypatch.setattr(pa, "py_buffer", locate := Mock(wraps=pa.py_buffer))
    with closing(Database(tmp_path / "file", is_temporary=is_temporary)) as opened:
        opened.write(lambda transaction: [transaction.put(key, b"") for key in keys])
        with opened.read_transaction() as transaction:
            assert database.keys_between(transaction, keys[0], keys[-1]) == keys
    assert locate.call_count == checks
