"""Errors between an operator and a job; the job's own refusals are base.errors."""

from __future__ import annotations

from trilith.base.errors import PsError


class AdminError(PsError):
    """A call to a job's admin service without an answer. target: host:port of the job."""

    def __init__(self, target: str, reason: str) -> None:
        self.target = target
        self.reason = reason
        super().__init__(f"{target}: {reason}")


class AdminUnreachableError(AdminError):
    """No job answers there. Check that it runs, and that host, port and TLS are right."""


class AdminRefusedError(AdminError):
    """The job asks for a token, or does not accept the one given."""


class AdminTimeoutError(AdminError):
    """No answer within the deadline. An operation that has begun goes on in the job: see its status."""


class AdminFaultError(AdminError):
    """The job failed at the call; its log has the details under the id in the message."""


class AdminStartError(PsError):
    """The admin service cannot use its address or certificate; it does not listen."""
