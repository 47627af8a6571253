"""A process that tries to acquire a store's lease, prints the result, and waits to be told to try again."""

from __future__ import annotations

import sys

from trilith.base.clock import SystemClock
from trilith.base.errors import StoreInUseError
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder


def main(url: str, who: str) -> None:
    for _ in sys.stdin:  # a line once all are ready, and another to try again
        try:
            lease = acquire_lease(
                open_location(url),
                LeaseHolder.for_this_process(who),
                clock=SystemClock(),
                lease_s=3600,
            )
        except StoreInUseError as error:
            print(f"refused: {error}", flush=True)
        else:
            print(f"took {lease.fencing_token}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
