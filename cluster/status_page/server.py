"""The status page's server, which samples the job every two seconds for browsers and Prometheus."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry

from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.listening import PortUnavailableError
from trilith.base.rpc.tokens import TokenChecker
from trilith.base.rpc.web_server import WebServer
from trilith.cluster.admin.errors import AdminStartError
from trilith.cluster.status_page.app import StatusApp
from trilith.cluster.status_page.document import status_json
from trilith.cluster.status_page.history import EVERY_S, StatusHistory
from trilith.cluster.status_page.metrics import JobMetrics

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.cluster.status_page.incidents import IncidentLog
    from trilith.cluster.status_page.snapshot import JobSnapshot
    from trilith.job.schema.operator_sections import StatusPageSection
    from trilith.serving.server.request_counts import RequestCounts

logger = logging.getLogger(__name__)


class StatusPage:
    """A status page that listens from its creation until close(). Readers add no load on the job."""

    def __init__(
        self,
        plan: StatusPageSection,
        take: Callable[[], JobSnapshot],
        incidents: IncidentLog,
        clock: Clock,
    ) -> None:
        """Start the server. `take` returns the job's current state.

        Raises AdminStartError for a bad address, and SpecError for bad TLS settings.
        """
        self._take = take
        self._incidents = incidents
        self._history = StatusHistory()
        # The sampling thread replaces this frozen snapshot as a whole, so request handlers read it without a lock.
        self._latest = take()
        registry = CollectorRegistry()
        registry.register(JobMetrics(lambda: self._latest))
        # The page may share the tokens of a service that this run does not start, whose files need not exist here.
        tokens = TokenChecker(plan.tokens, clock, needs_token=False) if plan.tokens else None
        try:
            self._server = WebServer(
                plan.host, plan.port, StatusApp(registry, self._status_json, tokens), plan.tls
            )
        except PortUnavailableError as error:
            raise AdminStartError(f"the status page's address {error}") from error
        scheme = "http" if plan.tls is None else "https"
        self.url = f"{scheme}://{join_host_port(plan.host, self._server.port)}"
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._sample_loop, name="status-page", daemon=True)
        self._thread.start()

    @property
    def lately(self) -> RequestCounts:
        return self._history.lately

    def close(self) -> None:
        """Stop the server and the sampling. Idempotent."""
        self._closed.set()
        self._server.close()
        self._thread.join()

    def _sample_loop(self) -> None:
        while not self._closed.wait(EVERY_S):
            try:
                self._latest = self._take()
                self._history.record(self._latest)
            except Exception:
                # A failure of the page must not affect the job.
                logger.exception("the status page could not read the job's state; retrying")

    def _status_json(self, after_s: float, coarse: bool) -> bytes:  # the query's parameters
        return status_json(self._latest, self._history, self._incidents, after_s, coarse=coarse)
