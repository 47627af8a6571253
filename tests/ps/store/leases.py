"""Leases of a store, taken by this process or by one of another machine."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from trilith.ps.store.records.lease import Lease, acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder

if TYPE_CHECKING:
    from trilith.base.clock import ManualClock
    from trilith.ps.store.location import Location

LEASE_S = 30.0


def remote_holder(who: str = "job b", **changes: object) -> LeaseHolder:
    """A process of another machine, of which nothing can be seen."""
    own = LeaseHolder.for_this_process(who)
    unseen: dict[str, object] = {"host": "far", "boot": "other", **changes}
    return dataclasses.replace(own, **unseen)  # type: ignore[arg-type]


def take_lease(
    location: Location,
    clock: ManualClock,
    holder: LeaseHolder | None = None,
    *,
    takeover: bool = False,
    above: int = 0,
) -> Lease:
    """Acquire the lease. holder: who does; None: this process. takeover, above: as acquire_lease has them."""
    return acquire_lease(
        location,
        holder or LeaseHolder.for_this_process("job a"),
        clock=clock,
        lease_s=LEASE_S,
        takeover=takeover,
        above=above,
    )
