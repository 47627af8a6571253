"""Whether a process runs the job's code: one that does not is told of once, and not used."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

from trilith.base.errors import CodeMismatchError

if TYPE_CHECKING:
    from collections.abc import Callable


class Member(Protocol):
    """A shard server, a worker or a replica, as it tells of itself."""

    @property
    def process(self) -> str:
        """Drawn anew whenever its process starts."""
        ...

    @property
    def node(self) -> str:
        """Where it runs, for people."""
        ...

    @property
    def fingerprint(self) -> str:
        """Of the code it runs."""
        ...


class Compatibility:
    """fingerprint: what every process must run. Safe to use from several threads."""

    def __init__(self, fingerprint: str, say: Callable[[str], None]) -> None:
        self._fingerprint = fingerprint
        self._say = say
        self._changing = threading.Lock()
        self._refused: dict[str, tuple[str, CodeMismatchError]] = {}

    def admits(self, where: str, member: Member) -> bool:
        """Whether a process may be used. where: its seat, by which it is remembered."""
        if member.fingerprint == self._fingerprint:
            with self._changing:
                self._refused.pop(where, None)
            return True
        error = CodeMismatchError(where, member.node, self._fingerprint, member.fingerprint)
        with self._changing:
            known = self._refused.get(where)
            self._refused[where] = (member.process, error)
        if known is None or known[0] != member.process:
            self._say(str(error))
        return False

    def allows_worker(self, worker: int) -> bool:
        """Whether a worker has not been refused."""
        return self.refusal(f"worker {worker}") is None

    def refusal(self, where: str) -> CodeMismatchError | None:
        """Why the process of a seat is not used; None: it is."""
        found = self._refused.get(where)
        return None if found is None else found[1]
