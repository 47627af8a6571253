"""Answer on the job's own ports in place of replica 0, and leave a shared port without reporting it as down.

The job's ports are also the own ports of replica 0, so that replica has them to itself on its machine. On any other
machine, the ready replicas listen there too (docs/design/replicas.md#ports).
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.rpc.listening import PortUnavailableError
from trilith.serving.server.port_claims import has_owner, has_ready_replica

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.rpc.grpc_server import GrpcServer
    from trilith.base.rpc.http_server import HttpServer
    from trilith.serving.config import ServingConfig
    from trilith.serving.server.port_claims import Addresses

logger = logging.getLogger(__name__)

# This is well below the default of serve.notice, so that a replica listens before a departing replica 0 has stopped.
_POLL_S = 0.2
# The pause after a port could not be opened, for example because the process has run out of file descriptors.
_RETRY_S = 5.0


class Listeners(NamedTuple):
    """The gRPC and HTTP servers on one pair of ports. A protocol that is not served there is None."""

    grpc: GrpcServer | None
    http: HttpServer | None

    def mark_ready(self) -> None:
        if self.grpc is not None:
            self.grpc.health.set_serving(serving=True)
        if self.http is not None:
            self.http.mark_ready()

    def mark_not_ready(self) -> None:
        if self.grpc is not None:
            self.grpc.health.set_serving(serving=False)
        if self.http is not None:
            self.http.mark_not_ready()

    def leave(self, addresses: Addresses, stopped: threading.Event) -> None:
        """Prepare to stop, and report NOT_SERVING as soon as no other replica is ready at these addresses.

        A load balancer checks a port and not a process. It would drop the machine if the replica that leaves
        answered a check with NOT_SERVING, although its successor serves there.
        """
        if not has_ready_replica(addresses):
            self.mark_not_ready()
            return
        if self.http is not None:
            self.http.end_keep_alive()

        def follow_successors() -> None:
            while not stopped.wait(_POLL_S):
                if not has_ready_replica(addresses):
                    self.mark_not_ready()
                    return

        threading.Thread(target=follow_successors, name="leave-port", daemon=True).start()

    def stop(self, grace_s: float) -> bool:
        """Stop listening, and return whether all requests finished within `grace_s`."""
        if self.http is not None:
            self.http.begin_stop(grace_s)
        finished = self.grpc is None or self.grpc.stop(grace_s)
        if self.http is not None:
            finished &= self.http.stop(grace_s)
        return finished


class JobPortListener:
    """Listens on the job's ports while this server is ready and replica 0 is not on this machine. Thread-safe.

    create: Returns new servers for the job's ports, which have not started.
    """

    def __init__(self, config: ServingConfig, create: Callable[[], Listeners]) -> None:
        self._config = config
        self._addresses = list(config.job_ports.values())
        self._create = create
        self._thread = threading.Thread(target=self._follow_owner, name="job-port", daemon=True)
        self._stopped = threading.Event()

        # The lock guards the next three. `_listeners` is None while this server does not listen there.
        self._lock = threading.Lock()
        self._listeners: Listeners | None = None
        self._has_started = False
        self._is_leaving = False
        # stop() sets the grace period, and reads the result once the thread has ended.
        self._grace_s = config.grace_s
        self._has_finished = True

    def start(self) -> None:
        """Listen now if the ports have no owner, and from then on whenever they have none. Idempotent."""
        with self._lock:
            if self._has_started or self._is_leaving:
                return
            self._has_started = True
            self._listen_unless_owned()
            self._thread.start()

    def leave(self) -> None:
        """Keep serving, but prepare the clients for stop()."""
        with self._lock:
            if not self._is_leaving and self._listeners is not None:
                self._listeners.leave(self._addresses, self._stopped)
            self._is_leaving = True

    def begin_stop(self, grace_s: float) -> None:
        """Stop listening without blocking. wait_stopped() waits for the requests in flight."""
        with self._lock:
            self._is_leaving = True
        self._grace_s = grace_s
        self._stopped.set()

    def wait_stopped(self) -> bool:
        """Wait for the end of begin_stop(), and return whether all requests finished in time."""
        if self._has_started:
            self._thread.join()
        return self._has_finished

    def _follow_owner(self) -> None:
        wait_s = _POLL_S
        while not self._stopped.wait(wait_s):
            if self._listeners is None:
                with self._lock:
                    has_failed = not self._is_leaving and not self._listen_unless_owned()
                wait_s = _RETRY_S if has_failed else _POLL_S
            elif has_owner(self._addresses):
                self._give_way(self._listeners)

        if self._listeners is not None:
            self._has_finished = self._listeners.stop(self._grace_s)

    def _listen_unless_owned(self) -> bool:
        """Listen unless replica 0 does. Return False if that fails. The caller holds the lock."""
        if has_owner(self._addresses):
            return True
        config = self._config
        listeners = self._create()
        listeners.mark_ready()  # first, so that no health check finds these servers starting
        try:
            if listeners.grpc is not None:
                listeners.grpc.start()
            if listeners.http is not None:
                listeners.http.start(config.http_host, config.job_http_port, shares_port=True)
        except PortUnavailableError as error:
            logger.warning("cannot answer on the job's port; will retry: %s", error)
            listeners.stop(0)
            return False
        self._listeners = listeners
        return True

    def _give_way(self, listeners: Listeners) -> None:
        """Move the clients to replica 0, which has arrived on this machine."""
        if listeners.http is not None:
            listeners.http.end_keep_alive()
        self._stopped.wait(self._config.notice_s)
        with self._lock:
            self._listeners = None
        listeners.stop(self._grace_s)
