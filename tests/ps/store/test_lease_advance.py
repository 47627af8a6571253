"""A holder takes the next fencing token, whatever the store does meanwhile."""

from __future__ import annotations

import pytest

from tests.ps.store.leases import remote_holder, take_lease
from trilith.base.clock import ManualClock
from trilith.base.errors import FencedError, StoreUnavailableError
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease_record import read_leases


@pytest.fixture
def store(tmp_path):
    return open_location(str(tmp_path))


@pytest.mark.parametrize("is_written", [False, True])
def test_store_error_does_not_lose_the_lease(store, monkeypatch, is_written):
    clock, create = ManualClock(), store.create

    def time_out(name, data):
        if is_written:
            create(name, data)
        raise StoreUnavailableError("timed out")

    with take_lease(store, clock) as lease:
        with monkeypatch.context() as patch, pytest.raises(StoreUnavailableError):  # noqa: PT012
            patch.setattr(store, "create", time_out)
            lease.next_fencing_token()
        clock.advance_s(20.0)
        lease.renew()
        newest = read_leases(store)[-1]
        assert (newest.fencing_token, newest.renewed_us) == (1 + is_written, clock.now_us())
        assert lease.next_fencing_token() == 2 + is_written


def test_holder_gets_no_new_fencing_token_after_a_takeover_and_release(store, monkeypatch):
    clock, create = ManualClock(), store.create

    def be_overtaken(name, data):
        monkeypatch.undo()
        take_lease(store, clock, remote_holder(), takeover=True).release()
        return create(name, data)

    with take_lease(store, clock) as lease:
        monkeypatch.setattr(store, "create", be_overtaken)
        with pytest.raises(FencedError):
            lease.next_fencing_token()
        with pytest.raises(FencedError):
            lease.check()
