"""The secret that a job's admin service requires if the job file lists no `admin.tokens`.

Each coordinator has a new secret, which is worthless once it has ended. A client finds it in one of three places:

- The coordinator's lease in the store, whose nonce it is. Copies of a model never include a lease.
- A private file of the account that runs the job, for calls by address and for jobs without a store.
- The coordinator's reports to clients of its Ray cluster, who can run any code on its machines anyway.
"""

from __future__ import annotations

import logging
import socket
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.ps.store.records.lease_record import newest_lease

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

_FOLDER = "~/.local/state/trilith/admin"


def secret_in_store(location: Location, address: str) -> str | None:
    """Return the secret of the store's job, if its admin service is at `address`. Raises StoreUnavailableError."""
    _, lease = newest_lease(location)
    if lease is None or lease.holder.admin != address:
        return None
    return lease.holder.nonce


def secret_of_own_job(address: str) -> str | None:
    """Return the secret of the job that this account runs at an address of this machine, or None."""
    with suppress(OSError, ValueError):
        return _secret_file(address).read_text(encoding="ascii").strip() or None
    return None


@contextmanager
def share_with_own_account(address: str, secret: str) -> Iterator[None]:
    """Keep the secret in a file that only this account can read, if its home is writable."""
    try:
        file = _secret_file(address)
        file.parent.mkdir(0o700, parents=True, exist_ok=True)
        # A temporary file is private from its creation.
        with tempfile.NamedTemporaryFile("w", dir=file.parent, delete=False) as draft:
            draft.write(f"{secret}\n")
        Path(draft.name).replace(file)
    except OSError as error:  # containers and services often have no writable home
        logger.info("cannot save the admin service's secret in %s: %s", _FOLDER, error)

    try:
        yield
    finally:
        # A successor may already listen at the same address.
        if secret_of_own_job(address) == secret:
            with suppress(OSError):
                _secret_file(address).unlink()


def _secret_file(address: str) -> Path:
    """Return the file for an address. Its name includes the machine's, because machines may share a home."""
    host, _, port = address.rpartition(":")
    host = "127.0.0.1" if host == "localhost" else host
    try:
        folder = Path(_FOLDER).expanduser()
    except RuntimeError as error:
        raise FileNotFoundError("this account has no home folder") from error
    return folder / f"{socket.gethostname()}-{host}-{port}.token"
