"""Leases: one writer at a time, and a fenced one stops."""

from __future__ import annotations

import dataclasses
import os
import subprocess
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

from tests.ps.store.leases import LEASE_S, remote_holder, take_lease
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import FencedError, StoreError, StoreInUseError, StoreUnavailableError
from trilith.ps.store.names import lease_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import StoreLease
from trilith.ps.store.records.lease_record import LeaseHolder, active_lease, read_leases

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ps.store.location import Location

pytestmark = pytest.mark.system


def test_fencing_tokens_increase_from_one(location: Location, clock: ManualClock) -> None:
    for expected in (1, 2, 3):
        with take_lease(location, clock) as lease:
            assert lease.fencing_token == expected
            lease.check()
    assert [record.fencing_token for record in read_leases(location)] == [1, 2, 3]
    assert take_lease(location, clock, above=41).fencing_token == 42


def test_second_writer_is_rejected_with_the_holders_name(
    location: Location, clock: ManualClock
) -> None:
    take_lease(location, clock, remote_holder("trilith train ctr.yaml", pid=4711, admin="far:7000"))
    with pytest.raises(StoreInUseError) as rejected:
        take_lease(location, clock)
    assert rejected.value.holder == (
        "trilith train ctr.yaml (process 4711 on far, admin service at far:7000)"
    )
    assert len(read_leases(location)) == 1


def test_a_lease_is_free_once_it_expires(location: Location, clock: ManualClock) -> None:
    first = take_lease(location, clock, remote_holder())
    clock.advance_s(LEASE_S - 1)
    first.renew()
    clock.advance_s(LEASE_S - 1)
    with pytest.raises(StoreInUseError):
        take_lease(location, clock)
    clock.advance_s(1)
    second = take_lease(location, clock)
    assert second.fencing_token == 2
    with pytest.raises(FencedError, match=r"generation 2; this process \(generation 1\)"):
        first.check()
    with pytest.raises(FencedError):
        first.renew()
    first.release()
    second.check()
    assert active_lease(location, clock.now_us()) is not None


def test_a_released_lease_is_free_at_once(location: Location, clock: ManualClock) -> None:
    first = take_lease(location, clock, remote_holder())
    first.release()
    first.release()
    assert active_lease(location, clock.now_us()) is None
    assert take_lease(location, clock).fencing_token == 2


def test_takeover_fences_a_live_writer(location: Location, clock: ManualClock) -> None:
    first = take_lease(location, clock)
    second = take_lease(location, clock, remote_holder(), takeover=True)
    second.check()
    with pytest.raises(FencedError):
        first.check()
    # It did not get the first one's lock, and it is respected all the same once that is let go.
    first.release()
    with pytest.raises(StoreInUseError, match="job b"):
        take_lease(location, clock)


@pytest.mark.parametrize("is_replaced_after_asking", [False, True])
def test_process_replaced_during_startup_leaves_the_lease_to_its_successor(
    location: Location, clock: ManualClock, *, is_replaced_after_asking: bool
) -> None:
    take_lease(location, clock, remote_holder("job"))
    successors: list[StoreLease] = []

    def replace() -> None:
        holder = LeaseHolder.for_this_process("job")
        successors.append(StoreLease(location, holder, clock, successor=True))

    def is_current() -> bool:
        if successors:
            return False
        replace()  # while the response is on its way
        return True

    if not is_replaced_after_asking:
        replace()
    stale = LeaseHolder.for_this_process("job")
    with pytest.raises(StoreInUseError, match="successor"):
        StoreLease(location, stale, clock, successor=True, is_current=is_current)
    with successors[0] as lease:
        lease.check()


def test_file_lock_detects_a_dead_process_in_another_container(
    tmp_path: Path, clock: ManualClock
) -> None:
    location = open_location(str(tmp_path))
    unseen = dataclasses.replace(LeaseHolder.for_this_process("job a"), namespace="another")
    first = take_lease(location, clock, unseen)
    with pytest.raises(StoreInUseError):
        take_lease(location, clock)
    assert first._lock is not None
    first._lock.release()  # as the kernel does
    assert take_lease(location, clock).fencing_token == 2


def test_lease_from_another_os_kernel_is_valid_regardless_of_the_file_lock(
    tmp_path: Path, clock: ManualClock
) -> None:
    location = open_location(str(tmp_path))
    first = take_lease(location, clock, remote_holder())
    assert first._lock is not None
    first._lock.release()  # a network mount may keep a lock to one machine
    with pytest.raises(StoreInUseError):
        take_lease(location, clock)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 64 KiB; needs root."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, check=False).returncode != 0:
        pytest.skip("mounting a small disk needs root")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)


def test_full_disk_does_not_cause_a_lease_takeover(small_disk: Path) -> None:
    location = open_location(str(small_disk / "store"))
    clock = ManualClock(SystemClock().now_us())
    first = take_lease(location, clock)
    with (small_disk / "filler").open("wb", buffering=0) as filler:
        with suppress(OSError):
            while filler.write(bytes(4096)):
                pass
        clock.advance_s(10 * LEASE_S)
        with pytest.raises(StoreUnavailableError, match="free up space on that disk"):
            first.renew()
        with pytest.raises(StoreInUseError, match="job a"):
            take_lease(location, clock)
    (small_disk / "filler").unlink()
    first.renew()
    first.release()
    assert take_lease(location, clock).fencing_token == 2


def test_file_lock_is_acquired_once_free_after_a_lease_takeover(
    tmp_path: Path, clock: ManualClock
) -> None:
    location = open_location(str(tmp_path))
    first = take_lease(location, clock)
    second = take_lease(location, clock, takeover=True)
    assert [record.locked for record in read_leases(location)] == [True, False]
    first.release()
    clock.advance_s(LEASE_S / 2)
    second.renew()
    assert read_leases(location)[-1].locked


def test_corrupt_lease_is_invalid_but_its_token_is_not_reused(
    location: Location, clock: ManualClock
) -> None:
    first = take_lease(location, clock, remote_holder())
    data = bytearray(location.read(lease_name(1)))
    data[20] ^= 1
    location.write(lease_name(1), [data])
    assert read_leases(location) == []
    first.check()  # nobody has taken over
    clock.advance_s(LEASE_S / 2)
    first.renew()
    assert [record.fencing_token for record in read_leases(location)] == [1]
    location.write(lease_name(1), [data])
    assert take_lease(location, clock).fencing_token == 2
    with pytest.raises(FencedError):
        first.check()


def test_overwriting_a_lease_file_with_the_same_token_fences_its_writer(
    location: Location, clock: ManualClock
) -> None:
    """As happens on a store that does not know exclusive creation."""
    first = take_lease(location, clock)
    other = open_location("memory://elsewhere")
    take_lease(other, clock, remote_holder(), takeover=True, above=0)
    location.write(lease_name(1), [other.read(lease_name(1))])
    other.delete(info.name for info in other.list())
    with pytest.raises(FencedError):
        first.check()


def test_deleting_a_lease_stops_its_writer(location: Location, clock: ManualClock) -> None:
    first = take_lease(location, clock)
    location.delete([lease_name(1)])
    with pytest.raises(StoreError, match="has been deleted"):
        first.check()


def test_lease_renewal_publishes_the_admin_address(location: Location, clock: ManualClock) -> None:
    lease = take_lease(location, clock)
    lease.renew()
    lease.renew(admin="127.0.0.1:7000")
    lease.renew()
    in_force = active_lease(location, clock.now_us())
    assert in_force is not None
    assert in_force.holder.admin == "127.0.0.1:7000"


def test_lease_keeps_its_admin_address_across_fencing_tokens(tmp_path: Path) -> None:
    location, clock = open_location(str(tmp_path)), SystemClock()
    lease = StoreLease(location, LeaseHolder.for_this_process("test"), clock)
    lease.renew("127.0.0.1:4711")
    for generation in (2, 3):
        assert lease.next_fencing_token() == generation
        record = active_lease(location, clock.now_us())
        assert record is not None
        assert (record.fencing_token, record.holder.admin) == (generation, "127.0.0.1:4711")
    lease.release()
    assert active_lease(location, clock.now_us()) is None
