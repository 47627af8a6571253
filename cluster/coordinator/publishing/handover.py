"""Pass withdrawals on to the job that trains the live model, which may take over serving (docs/design/retrieval.md#withdrawals).

Deletions of users are permanent, so they are never made in another job's store. The handover warns of those that it lacks.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import numpy as np

from trilith.base import phrases
from trilith.base.errors import JobBusyError, PsError, StoreUnavailableError
from trilith.base.formatting import format_count
from trilith.base.redaction import redact_url
from trilith.model.features import Categorical
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.deletions import read_deletions
from trilith.ps.store.records.withdrawals import delete_handover, read_handover, write_handover
from trilith.ps.withdrawals import WithdrawalChange

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
    from trilith.cluster.coordinator.publishing.withdrawals import WithdrawalList
    from trilith.serving.server.served_models import FollowedModel

_POLL_S = 1.0
# A job that recommends nothing only keeps the list for a later run, so it spares its store most requests.
_UNUSED_POLL_S = 30.0
# A stopping job waits this long for its last handover, because the other job's store may hang.
_CLOSE_S = 5.0


class WithdrawalHandover:
    """Sends a job's withdrawals to the store of a promoted model, and merges those that its own store receives.

    The job must have a store. A step that fails is retried.
    """

    def __init__(
        self, job: CoordinatorContext, models: ServedModelSet, withdrawals: WithdrawalList
    ) -> None:
        """Merge the withdrawals that arrived while the job was stopped. Call this before replicas start."""
        self._job = job
        self._models = models
        self._withdrawals = withdrawals
        self._thread = threading.Thread(target=self._run, name="handover", daemon=True)
        # The URL of the store that got the last list, and that list's version.
        self._sent: tuple[str, int] | None = None
        # The URL of the store whose deletions were last compared, and the number of this job's deleted IDs then.
        self._compared: tuple[str, int] | None = None
        self._reported: set[str] = set()
        self._receive()

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Wait until a stopped job has sent its last changes."""
        if self._thread.is_alive() and self._job.lifecycle.stopped.is_set():
            self._thread.join(_CLOSE_S)

    def _run(self) -> None:
        recommends = self._job.plan.examples.features.recommended is not None
        while not self._job.lifecycle.stopped.wait(_POLL_S if recommends else _UNUSED_POLL_S):
            self._send()
            self._receive()
            self._compare_deletions()
        self._send()

        # The promoted job may take over now, so repeat a warning that still applies.
        self._compared = None
        self._compare_deletions()

    def _promoted_model(self) -> FollowedModel | None:
        """Return the live model if another job trains it."""
        live = self._models.followed_model(self._models.live_model)
        return None if live is None or live.shares_replica else live

    def _send(self) -> None:
        live = self._promoted_model()
        withdrawals = self._withdrawals.current
        if live is None or not len(withdrawals.keys):
            return

        wanted = live.store, withdrawals.version
        if wanted == self._sent:
            return
        try:
            write_handover(open_location(live.store), withdrawals, self._job.clock.now_us())
        except PsError as error:
            self._warn_once(
                f"cannot pass the withdrawals on to job {live.name}; keep this job running, and let it "
                "write to that job's store",
                error,
            )
        else:
            self._sent = wanted
            self._reported.clear()

    def _compare_deletions(self) -> None:
        """Warn if the promoted model's store lacks some of this job's deleted IDs, once for each change."""
        live = self._promoted_model()
        deleted = self._job.deletions.current.ids
        if live is None or not deleted:
            return

        wanted = live.store, sum(map(len, deleted.values()))
        if wanted == self._compared:
            return
        try:
            deleted_there = read_deletions(open_location(live.store)).ids
        except PsError as error:
            self._warn_once(f"cannot check that job {live.name} has the deleted IDs", error)
            return
        self._compared = wanted

        names = {f.column: f.name for f in live.features.features if isinstance(f, Categorical)}
        for column in sorted(deleted.keys() & names.keys()):
            is_missing = np.isin(deleted[column], deleted_there.get(column, ()), invert=True)
            if count := int(is_missing.sum()):
                self._job.notify(
                    f"{phrases.WARNING_PREFIX} job {live.name} has not deleted {format_count(count, 'ID')} of "
                    f"{names[column]} that this job has deleted, so its own servers would use their data; run: "
                    f"ps-admin forget {names[column]} ID... -t {redact_url(live.store)}"
                )

    def _receive(self) -> None:
        location = self._job.store.require_store("a handover of withdrawals").location
        try:
            received = read_handover(location)
            if received is None:
                return
            change = WithdrawalChange(received.keys, received.is_withdrawn, received.times_us)
            self._withdrawals.change([change], wait=True)
            # If the list stayed, each start would merge it again, and could undo a later restoration.
            delete_handover(location, received)
        except (StoreUnavailableError, JobBusyError):
            pass  # The job already reports a failing store, and the next poll tries again.
        except PsError as error:
            self._warn_once("cannot add the withdrawals of the job that serves this model", error)

    def _warn_once(self, message: str, error: PsError) -> None:
        if message not in self._reported:
            self._reported.add(message)
            self._job.notify(f"{phrases.WARNING_PREFIX} {message}: {error}")
