"""Clients find a cluster job's replicas through its store, without a coordinator."""

from __future__ import annotations

import pytest

from trilith.base.errors import SpecError, StoreUnavailableError
from trilith.cluster.admin.replica_addresses import AddressWriter, replicas_from_store
from trilith.ps.store.names import is_store_file
from trilith.ps.store.opening import open_location


def test_a_new_client_finds_the_replicas_that_were_last_ready(tmp_path) -> None:
    location = open_location(str(tmp_path))
    with pytest.raises(SpecError, match="lists no replicas"):
        replicas_from_store(tmp_path)()
    AddressWriter(location).update(["a:8500", "[::1]:8501"])
    successor = AddressWriter(location)
    successor.update([])  # it has had no heartbeat yet
    assert replicas_from_store(tmp_path)() == ("a:8500", "[::1]:8501")
    successor.update(["c:8501"])
    assert replicas_from_store(tmp_path)() == ("c:8501",)
    assert all(is_store_file(info.name) for info in location.list())


def test_address_list_is_written_once_and_failures_are_retried_and_logged(caplog) -> None:
    attempts = []

    class Store:
        def write(self, _: str, parts: list[bytes]) -> None:
            attempts.append(b"".join(parts))
            if len(attempts) < 3:
                raise StoreUnavailableError("the disk is full")

    writer = AddressWriter(Store())
    for _ in range(5):
        writer.update(["a:8500"])
    assert (attempts, len(caplog.records)) == ([b"a:8500\n"] * 3, 1)
