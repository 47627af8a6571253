"""The cache of exported ONNX graphs in a store."""

from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import StoreUnavailableError
from trilith.ps.store.names import GRAPHS, IDENTITY, is_store_file
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.graphs import EXPORT_DEADLINE_S, StoredGraphs


@pytest.fixture
def store(tmp_path):
    location = open_location(str(tmp_path))
    location.write(IDENTITY, [b"store"])
    return location


def server(store, wait=pytest.fail):
    return StoredGraphs(lambda: store, ManualClock(), wait)


@pytest.mark.parametrize("result", [b"graph", "it cannot be exported"])
def test_result_is_exported_again_only_if_its_file_is_damaged(store, result):
    export = Mock(return_value=result)
    for exports in (1, 2):
        assert [server(store).read_or_export("a", export) for _ in range(2)] == [result] * 2
        assert export.call_count == exports
        [file] = store.list(GRAPHS)
        assert is_store_file(file.name)
        store.write(file.name, [store.read(file.name)[:-1]])


def test_server_waits_for_the_export_of_another(store):
    def finish(_seconds):
        claim.__exit__(None, None, None)
        server(store).read_or_export("a", lambda: b"first")

    claim = server(store)._claim("a")
    claim.__enter__()
    assert server(store, finish).read_or_export("a", lambda: b"second") == b"first"


def test_claim_of_a_dead_server_expires(store):
    clock = ManualClock()
    with server(store)._claim("a"):
        StoredGraphs(lambda: store, clock, clock.advance_s).read_or_export("a", lambda: b"graph")
    assert clock.monotonic_s() == 2 * EXPORT_DEADLINE_S
    assert server(store).read("a") == b"graph"


def test_interrupted_export_leaves_no_claim(store):
    with pytest.raises(TimeoutError):
        server(store).read_or_export("a", Mock(side_effect=TimeoutError))
    assert not store.list(GRAPHS)


def test_read_only_store_is_reported(store, caplog):
    store.create = store.write = Mock(side_effect=StoreUnavailableError("read-only"))
    assert server(store).read_or_export("a", lambda: b"graph") == b"graph"
    assert "read-only" in caplog.text


def test_store_that_is_deleted_during_an_export_stays_empty(store):
    server(store).read_or_export("a", lambda: store.delete([IDENTITY]) or b"graph")
    assert not store.list()


def test_cache_is_bounded(store):
    for key in map(str, range(70)):
        server(store).read_or_export(key, key.encode)
        assert server(store).read(key) == key.encode()
        assert len(store.list(GRAPHS)) <= 64
