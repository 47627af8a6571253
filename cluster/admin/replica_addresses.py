"""The addresses of a cluster job's replicas in its store, by which clients find them without the coordinator."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, SpecError, StoreError
from trilith.ps.store.names import ADDRESSES
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)


def replicas_from_store(
    url: str | Path, *, timeout_s: float = 5.0
) -> Callable[[], tuple[str, ...]]:
    """Return a function that reads host:port of a cluster job's replicas from its store, for PredictClient.

    The function returns the replicas that were last known to be ready, also while the coordinator is down.
    It raises SpecError if no replica has been ready yet, or StoreError.
    """
    location = open_location(str(url), deadline_s=timeout_s)

    def read_addresses() -> tuple[str, ...]:
        try:
            return tuple(location.read(ADDRESSES).decode().split())
        except FileMissingError as error:
            raise SpecError(
                f"store {location.url} lists no replicas; check the URL, and that trilith serve --cluster "
                "has started"
            ) from error

    return read_addresses


class AddressWriter:
    """Keeps the store's list of ready replicas up to date. Not thread-safe."""

    def __init__(self, location: Location) -> None:
        self._location = location
        self._written_addresses: Sequence[str] = ()
        self._has_failed = False

    def update(self, addresses: Sequence[str]) -> None:
        """Write the list if it has changed.

        An empty list is ignored, because the replicas may be serving although their heartbeats are missing.
        """
        if addresses and addresses != self._written_addresses:
            try:
                self._location.write(ADDRESSES, [f"{address}\n".encode() for address in addresses])
            except StoreError as error:
                if not self._has_failed:
                    logger.warning("cannot save the replicas' addresses; retrying: %s", error)
                self._has_failed = True
            else:
                self._written_addresses = addresses
                self._has_failed = False
