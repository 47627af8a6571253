"""The session of one ps-admin command: its target job or store, and its output."""

from __future__ import annotations

import json
import socket
import threading
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, is_dataclass
from functools import partial
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import typer

from trilith.base.clock import SystemClock
from trilith.base.errors import NoStoreError, SpecError
from trilith.base.redaction import HIDDEN, redact_url
from trilith.base.rpc.addresses import is_host_port
from trilith.cli.admin.exit_codes import NoRunningJobError
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.through_ray import names_store, open_ray_finder
from trilith.cluster.admin.presence import Presence

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from rich.console import RenderableType

    from trilith.cli.terminal.access_options import AccessOptions
    from trilith.cluster.admin.client import AdminClient
    from trilith.cluster.admin.offline import OfflineStore
    from trilith.cluster.fleet.ray.job_finder import RayJobFinder


# How long to wait for a new or restarted coordinator, for which the cluster may need to find capacity.
_REPLACEMENT_TIMEOUT_S = 30.0
_POLL_S = 0.5


@dataclass
class Session:
    """A context manager that holds a command's common options and connects to its target on first use.

    Raises SpecError for invalid options, AdminError for a job, and StoreError for a store.
    """

    target: str
    access: AccessOptions
    cluster: str | None = None
    timeout_s: float | None = None
    as_json: bool = False
    _stack: ExitStack = field(default_factory=ExitStack, repr=False)
    _client: AdminClient | None = field(default=None, repr=False)
    _store: OfflineStore | None = field(default=None, repr=False)
    _finder: RayJobFinder | None = field(default=None, repr=False)
    # None until the job has been looked for.
    _presence: Presence | None = field(default=None, repr=False)

    def __enter__(self) -> Self:
        if not self.target and self.cluster is not None:
            raise SpecError("no job was given. Give --target the job's name, file or store")
        if not self.target:
            raise SpecError(
                "no job or store was given. Give --target HOST:PORT or --target STORE, or set "
                "TRILITH_TARGET"
            )
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # The connection to Ray gets the error, so that it can explain one of Ray's.
        self._stack.__exit__(kind, error, traceback)

    def running_job_client(self) -> AdminClient | None:
        """Return a client for the running job, or None if the target is a store without a running job.

        If the job is starting, or the cluster is replacing its coordinator, this waits for a limited time.
        Raises NoRunningJobError if the job is not running on the cluster that the command names.
        """
        presence = self.presence()
        if presence.admin is None:
            if self.cluster is not None:
                raise NoRunningJobError(presence.reason)
            return None

        if self._client is None:
            from trilith.cluster.admin.client import AdminClient

            client = AdminClient(
                presence.admin,
                token=self.access.token,
                tls=self.access.tls,
                timeout_s=self.timeout_s,
                via=None if self.cluster is None else self._open_tunnel(self.cluster),
                find_secret=partial(self._find_secret, presence.admin),
            )
            self._client = self._stack.enter_context(client)
        return self._client

    def job_client(self) -> AdminClient:
        """Return a client for the running job. Raises NoRunningJobError."""
        client = self.running_job_client()
        if client is None:
            raise NoRunningJobError(self.presence().reason)
        return client

    def presence(self) -> Presence:
        """Look for the job once, and wait for a limited time if its admin service is expected soon."""
        if self._presence is None:
            with show_progress(f"looking for the job of {redact_url(self.target)}") as step:
                self._presence = self._wait_for_admin_service(step)
        return self._presence

    def look_again(self) -> None:
        """Forget where the job was found, because another run may have taken over."""
        self._presence = None
        self._client = None

    def _wait_for_admin_service(self, on_progress: Callable[[str], None]) -> Presence:
        if self.cluster is None and is_host_port(self.target):
            return Presence(admin=self.target)
        finder = self.store() if self.cluster is None else self._ray_finder(self.cluster)

        clock = SystemClock()
        longest_s = min(self.timeout_s or _REPLACEMENT_TIMEOUT_S, _REPLACEMENT_TIMEOUT_S)
        deadline_s = clock.monotonic_s() + longest_s
        while True:
            presence = finder.find()
            if not presence.is_temporary or clock.monotonic_s() >= deadline_s:
                return presence
            on_progress(presence.reason.partition(";")[0])
            threading.Event().wait(_POLL_S)

    def _find_secret(self, address: str) -> str | None:
        """Return the generated secret of the admin service, from the place where the job was found."""
        from trilith.cluster.admin.secret import secret_in_store, secret_of_own_job

        if self.cluster is not None:
            return self._ray_finder(self.cluster).find_secret() or secret_of_own_job(address)
        if is_host_port(self.target):
            return secret_of_own_job(address)
        return secret_in_store(self.store().location, address)

    def _ray_finder(self, cluster: str) -> RayJobFinder:
        if self._finder is None:
            self._finder = self._stack.enter_context(open_ray_finder(self.target, cluster))
        return self._finder

    def _open_tunnel(self, cluster: str) -> str:
        with show_progress("connecting to the job through Ray"):
            return self._stack.enter_context(self._ray_finder(cluster).open_tunnel()).target

    def store(self) -> OfflineStore:
        """Open the target store, or the store of the target job. Raises NoStoreError."""
        if self._store is None:
            from trilith.cluster.admin.offline import OfflineStore

            url = self._store_url()
            with show_progress(f"opening {redact_url(url)}"):
                self._store = OfflineStore.open(url, deadline_s=self.timeout_s)
        return self._store

    def show(self, response: Any, render: Callable[[], RenderableType]) -> None:
        """Print a result as JSON (with NaN and infinity as null) or in human-readable form."""
        if self.as_json:
            typer.echo(json.dumps(_to_json_value(response), allow_nan=False))
            return
        rendered = render()
        if isinstance(rendered, str):
            typer.echo(rendered)
            return
        from trilith.cli.terminal.console import make_console

        make_console().print(rendered)

    def notify(self, message: str) -> None:
        typer.echo(message, err=True)

    def _store_url(self) -> str:
        is_store = (
            not is_host_port(self.target) if self.cluster is None else names_store(self.target)
        )
        if is_store:
            return self.target
        status = self.job_client().status()
        if status.store is None:
            raise NoStoreError("this command")

        url = status.store.url
        if HIDDEN in url:
            raise SpecError(
                f"the URL of the job's store contains credentials, which the job hides ({url}); give "
                "--target the full URL of the store"
            )
        is_remote_folder = "://" not in url and status.host != socket.gethostname()
        if is_remote_folder and not Path(url).exists():
            raise SpecError(
                f"store {url} is a local folder on {status.host}, where the job runs; run ps-admin there"
            )
        return url


def _to_json_value(response: Any) -> Any:
    if is_dataclass(response) and not isinstance(response, type):
        return _to_json_value(asdict(response))
    if isinstance(response, dict):
        return {key: _to_json_value(value) for key, value in response.items()}
    if isinstance(response, (list, tuple)):
        return [_to_json_value(value) for value in response]
    if isinstance(response, float) and not isfinite(response):
        return None
    return response
