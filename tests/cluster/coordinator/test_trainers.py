"""Whether the job behind another one's model lives, as the lease of its store says."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from trilith.base.clock import ManualClock
from trilith.cluster.coordinator.trainers import REPLACED_WITHIN_S, TrainerLeaseMonitor
from trilith.ps.store.lease import LEASE_S, acquire_lease
from trilith.ps.store.lease_record import LeaseHolder
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.store.lease import Lease
    from trilith.ps.store.location import Location


# By this release, and by the first one.
RENEWALS_S = (5.0, 15.0)


@pytest.fixture
def location(tmp_path: Path) -> Location:
    return open_location(str(tmp_path))


def taken(location: Location, clock: ManualClock, holder: LeaseHolder) -> Lease:
    return acquire_lease(location, holder, clock=clock, lease_s=LEASE_S, takeover=True)


def here(*, is_replaced: bool = False) -> LeaseHolder:
    return LeaseHolder.of_this_process("candidate", is_replaced=is_replaced)


def dead(holder: LeaseHolder) -> LeaseHolder:
    """The same, as if its process were gone."""
    return replace(holder, started=holder.started + 1)


def elsewhere() -> LeaseHolder:
    return replace(here(), host="ml-7", boot="another", namespace="another")


def test_a_process_of_this_machine_that_dies_is_missed_at_the_next_look(location: Location) -> None:
    clock = ManualClock(1_000_000_000)
    signs = TrainerLeaseMonitor("candidate", location, clock)
    taken(location, clock, here())
    assert signs.look().state == "alive"
    taken(location, clock, dead(here()))
    found = signs.look()
    assert (found.job, found.state, found.pid) == ("candidate", "vanished", here().pid)


@pytest.mark.parametrize("every_s", RENEWALS_S)
def test_a_job_elsewhere_is_judged_by_no_clock_but_ours(location: Location, every_s: float) -> None:
    """Its clock is an hour behind, then it dies: within seconds it is called silent, and dead once its lease is over."""
    clock, its_clock = ManualClock(7_200_000_000), ManualClock(3_600_000_000)
    lease = taken(location, its_clock, elsewhere())
    signs = TrainerLeaseMonitor("candidate", location, clock)
    for second in range(100):
        assert signs.look().state == "alive"
        for one in (clock, its_clock):
            one.advance_s(1.0)
        if second == 0:
            lease.renew(admin="ml-7:8600")  # out of turn
        elif second % every_s == 0:
            lease.renew()
    died_s, states = clock.monotonic_s(), dict[str, float]()
    while "vanished" not in states:
        states.setdefault(signs.look().state, clock.monotonic_s() - died_s)
        clock.advance_s(1.0)
    assert list(states) == ["alive", "silent", "vanished"]
    assert states["silent"] <= 3 * every_s
    assert states["vanished"] <= LEASE_S + 1.0


def test_one_that_ended_in_order_says_when(location: Location) -> None:
    clock = ManualClock(1_000_000_000)
    lease = taken(location, clock, elsewhere())
    clock.advance_s(3.0)
    lease.release()
    found = TrainerLeaseMonitor("candidate", location, clock).look()
    assert (found.state, found.ended_us) == ("ended", clock.now_us())


def test_a_coordinator_that_a_cluster_replaces_is_given_time_for_it(location: Location) -> None:
    clock = ManualClock(1_000_000_000)
    signs = TrainerLeaseMonitor("candidate", location, clock)
    taken(location, clock, dead(here(is_replaced=True)))
    assert signs.look().state == "replacing"
    clock.advance_s(REPLACED_WITHIN_S)
    assert signs.look().state == "vanished"
    taken(location, clock, here(is_replaced=True))
    assert signs.look().state == "alive"


def test_a_store_without_a_lease_says_nothing(location: Location) -> None:
    assert TrainerLeaseMonitor("candidate", location, ManualClock(0)).look().state == "unknown"
