"""Reject processes that run different code than the job, and report each of them once."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple, Protocol

from trilith.base.errors import CodeMismatchError

if TYPE_CHECKING:
    from collections.abc import Callable


class ProcessIdentity(Protocol):
    """The identifying information that a shard server, worker or replica reports."""

    @property
    def process(self) -> str:
        """An ID that is new each time the process starts."""
        ...

    @property
    def node(self) -> str:
        """The machine that the process runs on, for display."""
        ...

    @property
    def fingerprint(self) -> str:
        """The fingerprint of the code that the process runs."""
        ...


class _Rejection(NamedTuple):
    process: str
    error: CodeMismatchError


class CodeVersionCheck:
    """A check that every process has the job's code fingerprint. Thread-safe."""

    def __init__(self, fingerprint: str, notify: Callable[[str], None]) -> None:
        self._fingerprint = fingerprint
        self._notify = notify
        self._lock = threading.Lock()
        self._rejected: dict[str, _Rejection] = {}

    def check_process(self, where: str, member: ProcessIdentity) -> bool:
        """Return whether a process runs the job's code. A mismatch is recorded under the name `where`."""
        if member.fingerprint == self._fingerprint:
            with self._lock:
                self._rejected.pop(where, None)
            return True

        error = CodeMismatchError(where, member.node, self._fingerprint, member.fingerprint)
        with self._lock:
            previous = self._rejected.get(where)
            self._rejected[where] = _Rejection(member.process, error)
        if previous is None or previous.process != member.process:
            self._notify(str(error))
        return False

    def allows_worker(self, worker: int) -> bool:
        return self.rejection_reason(f"worker {worker}") is None

    def rejection_reason(self, where: str) -> CodeMismatchError | None:
        """Return why the named process was rejected, or None."""
        rejection = self._rejected.get(where)
        return None if rejection is None else rejection.error
