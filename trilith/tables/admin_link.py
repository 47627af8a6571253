"""Find a job's admin service, and find it again after the job or its coordinator has restarted."""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError
from trilith.base.rpc.addresses import is_host_port
from trilith.cluster.admin.errors import AdminError, AdminUnreachableError
from trilith.cluster.admin.loop_client import LoopClient
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.cluster.admin.secret import secret_in_store
from trilith.ps.store.records.lease_record import active_lease

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import Token


class AdminLink:
    """Calls the admin service at `target`, which is a host:port or a store. Thread-safe."""

    def __init__(self, target: str, token: Token | None, tls: Tls | None) -> None:
        self._target = target
        self._store = None if is_host_port(target) else OfflineStore.open(target)
        self._token = token
        self._tls = tls

        self._lock = threading.Lock()
        self._client: LoopClient | None = None
        # A client stays open until close(), because another thread may still be using it.
        self._clients: dict[str, LoopClient] = {}
        self._is_closed = False

    def call[T](self, request: Callable[[LoopClient], T]) -> T:
        """Make one attempt. Raises the errors of AdminClient, or JobBusyError while the job is starting."""
        client = self._client or self._find_client()
        try:
            return request(client)
        except AdminError, JobBusyError:
            self._client = None
            raise

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._client = None
            for client in self._clients.values():
                client.close()

    def _find_client(self) -> LoopClient:
        store = self._store
        address = self._target if store is None else _find_address(store)
        find_secret = None if store is None else partial(secret_in_store, store.location, address)

        with self._lock:
            if self._is_closed:
                raise AdminUnreachableError(address, "the session is closed")
            if address not in self._clients:
                self._clients[address] = LoopClient(
                    address, token=self._token, tls=self._tls, find_secret=find_secret
                )
            client = self._client = self._clients[address]
        return client


def _find_address(store: OfflineStore) -> str:
    presence = store.find()
    if presence.admin is not None:
        return presence.admin
    if presence.is_temporary:
        raise JobBusyError(presence.reason)

    # The presence's own advice is about the options of ps-admin.
    url = store.location.url
    lease = active_lease(store.location, store.clock.now_us())
    if lease is None:
        raise AdminUnreachableError(
            url, "no job runs on this store; check its path, and start the job with trilith serve"
        )
    if lease.holder.admin is None:
        raise JobBusyError(f"{lease.holder} has not started its admin service yet; try again")
    raise AdminUnreachableError(
        url,
        f"{lease.holder} is reachable only from its own machine; run the loop there, or give the job "
        "admin.listen, admin.tokens and admin.tls",
    )
