"""Loop, a job that trains and serves in background threads of the calling process."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING

from trilith.api.client import Client
from trilith.base.clock import SystemClock
from trilith.base.rpc.certificates import internal_client_tls
from trilith.base.rpc.tokens import pick_internal_token
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.fleet.local.served_examples import ServedExamplesWait
from trilith.job.opening.events import events_address
from trilith.job.warmup import warm_up

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.api.iterable_events import IterableEvents
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec
    from trilith.worker.accounting.ledger import BatchObserver
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics


class Loop(Client):
    """A job that trains and serves in this process, and a Client for it. Job.serve() creates it.

    Leaving the `with` block stops the job gracefully.

    Examples:
        With `job` and `events` from the example in Job:

        >>> with job.serve(events) as loop:
        ...     loop.wait_for(examples=100).examples
        100
    """

    def __init__(
        self,
        plan: Plan,
        given: IterableEvents | None = None,
        *,
        actions: str = "actions",
        on_progress: Callable[[RunProgress], None] | None = None,
        on_batch: BatchObserver | None = None,
        say: Callable[[str], None] | None = None,
        resume_from: ResumeSpec | None = None,
    ) -> None:
        """Start training and serving in background threads. If set, `given` supplies the input events."""
        clock = SystemClock()
        self._given = given
        self._stop = threading.Event()
        self._failure: BaseException | None = None
        with ExitStack() as stack:
            self._run = stack.enter_context(
                LocalRun(
                    plan,
                    clock=clock,
                    serve=True,
                    on_progress=on_progress,
                    on_batch=on_batch,
                    resume_from=resume_from,
                    notify=say,
                    prepare=lambda: warm_up(plan),
                )
            )
            self._run.start_servers()
            if given is not None:
                given.write_in_background()

            events_at = self._run.events_address
            events = None
            if plan.events is not None and events_at is not None:
                events = events_address(plan.events, events_at)
            super().__init__(
                self._run.addresses,
                events,
                token=pick_internal_token(plan.serve.tokens),
                tls=internal_client_tls(plan.serve.tls),
                actions=actions,
                clock=clock,
            )
            self._thread = threading.Thread(target=self._train, name="loop", daemon=True)
            self._thread.start()
            stack.pop_all()  # the start has succeeded, so close() now ends the run

    @property
    def progress(self) -> RunProgress:
        """The job's example count, metrics and staleness. Raises the job's error if it has failed."""
        self._raise_if_failed()
        return self._run.progress()

    @property
    def admin_address(self) -> str | None:
        """The host:port for ps-admin, or None if the job has no admin service."""
        return self._run.admin_address

    @property
    def page_url(self) -> str | None:
        """The URL of the status page, or None if it is disabled."""
        return self._run.page_url

    @property
    def metrics(self) -> ProgressiveMetrics:
        """The progressive validation metrics, from predicting each example before training on it."""
        self._raise_if_failed()
        return self._run.metrics

    @property
    def address(self) -> str:
        """The host:port where other processes can request predictions."""
        return self._run.addresses[0]

    def wait_for(self, examples: int, timeout_s: float = 60.0) -> RunProgress:
        """Block until predictions and recommendations come from a model that has trained on `examples` examples.

        The count includes earlier runs. The call sends any appended records, and then syncs the servers without
        waiting for serve.sync_interval. Training pauses briefly for that.

        Raises:
            TimeoutError: If the examples are not served within `timeout_s`.
            TemporaryError: If publishing is paused, or the guard holds it.
            SpecError: If another job's model has been promoted.
            TrilithError: The job's error, if it has failed.
        """
        self.flush()
        run = self._run
        replicas = run.fleet.replica_processes
        ServedExamplesWait(
            run.coordinator, replicas, examples, timeout_s, self._raise_if_failed
        ).run()
        return self.progress

    def failover(self, shard: int = 0) -> None:
        """Replace a shard's leader as `ps-admin failover` does, and return once the new leader is in place.

        Raises:
            SpecError: If there is no such shard.
            TrilithError: If the job has neither a standby (train.standbys) nor a store, or has failed.
        """
        self._raise_if_failed()
        self._run.target.failover(shard)

    def close(self) -> None:
        """Stop the job gracefully, and save the model if the job has a store. Idempotent."""
        if self._stop.is_set():
            return
        if self._given is not None:
            self._given.close()
        try:
            super().close()
        finally:
            self._stop.set()
            self._thread.join()
            self._run.close()

    def _train(self) -> None:
        try:
            self._run.run(self._stop, hold=True)
        except BaseException as error:  # noqa: BLE001  # re-raised by the next call
            self._failure = error

    def _raise_if_failed(self) -> None:
        if self._given is not None and self._given.error is not None:
            raise RunError(
                f"the events iterable failed with {self._given.error!r}"
            ) from self._given.error
        if self._failure is not None:
            raise self._failure
