"""Notices in a job's store that the job is starting, by which ps-admin finds it before it has an admin service.

A process that starts a run may not hold the store's lease yet, so each writes a file of its own. It renews the file
while it works, so that the notice of a killed process expires.
"""

from __future__ import annotations

import json
import logging
import secrets
import threading
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Self

from trilith.base.errors import FileMissingError, PsError
from trilith.ps.store.names import STARTS
from trilith.ps.store.opening import open_unchecked

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

_RENEW_S = 2.0
# This allows for a slow store, and for clocks that differ by seconds.
_VALID_US = 20_000_000
# A notice is optional, so an unresponsive store may delay a start only briefly.
_STORE_DEADLINE_S = 5.0


@dataclass(frozen=True, slots=True)
class JobStart:
    """A start in progress. is_deploy: Whether the new run replaces one whose replicas keep serving."""

    job: str
    step: str
    is_deploy: bool

    def __str__(self) -> str:
        activity = "being deployed" if self.is_deploy else "starting"
        return f"{self.job} is {activity} ({self.step})"


@dataclass(frozen=True, slots=True)
class _Notice:
    """The contents of a notice's file. Times are wall-clock times."""

    start: JobStart
    began_us: int
    renewed_us: int

    def is_valid(self, now_us: int) -> bool:
        return now_us < self.renewed_us + _VALID_US


class StartNotice:
    """A context manager that keeps a notice in a store. It logs the store's errors instead of raising them."""

    def __init__(
        self, store: str, job: str, *, is_deploy: bool, clock: Clock, step: Callable[[], str | None]
    ) -> None:
        """Prepare a notice for the store at a URL. `step` returns the current step, and runs in another thread."""
        self._store = store
        self._job = job
        self._is_deploy = is_deploy
        self._clock = clock
        self._step = step

        self._name = f"{STARTS}/{secrets.token_hex(8)}.notice"
        self._began_us = clock.now_us()
        self._location: Location | None = None
        self._has_failed = False
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._renew, name="start-notice", daemon=True)

    def __enter__(self) -> Self:
        self._write()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Delete this notice, and those that killed processes have left."""
        self._has_ended.set()
        self._thread.join()
        if self._location is None:
            return
        with suppress(PsError):  # then the notice expires
            self._location.delete([self._name])
            now_us = self._clock.now_us()
            notices = _read_notices(self._location)
            self._location.delete(name for name in notices if not notices[name].is_valid(now_us))

    def _renew(self) -> None:
        while not self._has_ended.wait(_RENEW_S):
            self._write()

    def _write(self) -> None:
        start = JobStart(self._job, self._step() or "starting", self._is_deploy)
        notice = _Notice(start, self._began_us, self._clock.now_us())
        try:
            if self._location is None:
                self._location = open_unchecked(self._store, _STORE_DEADLINE_S)
            self._location.write(self._name, [json.dumps(asdict(notice)).encode()])
        except PsError as error:
            if not self._has_failed:
                logger.info("cannot record the start of %s in its store: %s", self._job, error)
            self._has_failed = True


def read_start(location: Location, now_us: int) -> JobStart | None:
    """Return the start that began last among those in progress, or None. Raises StoreUnavailableError."""
    valid = [notice for notice in _read_notices(location).values() if notice.is_valid(now_us)]
    return max(valid, key=lambda notice: notice.began_us).start if valid else None


def _read_notices(location: Location) -> dict[str, _Notice]:
    """Return the notices by file name, without those that are damaged or have just been deleted."""
    notices = {}
    for file in location.list(STARTS):
        with suppress(FileMissingError, ValueError, KeyError, TypeError):
            fields = json.loads(location.read(file.name))
            start = fields["start"]
            notices[file.name] = _Notice(
                JobStart(str(start["job"]), str(start["step"]), bool(start["is_deploy"])),
                int(fields["began_us"]),
                int(fields["renewed_us"]),
            )
    return notices
