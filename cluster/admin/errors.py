"""Errors in reaching or starting a job's admin service. Errors of the job itself are in base.errors."""

from __future__ import annotations

from trilith.base.errors import OperationalError, PsError, TemporaryError


class AdminError(PsError, OperationalError):
    """A failed call to a job's admin service. `target` is the job's host:port."""

    def __init__(self, target: str, reason: str) -> None:
        self.target = target
        self.reason = reason
        super().__init__(f"{target}: {reason}")


class AdminUnreachableError(AdminError, TemporaryError):
    """The job cannot be reached. Check that it is running, and check host, port and TLS settings."""


class AdminRefusedError(AdminError):
    """The job requires a token, or rejected the given token."""


class AdminTimeoutError(AdminError, TemporaryError):
    """The job did not respond in time. An operation that has started continues in the job."""


class AdminFaultError(AdminError):
    """The call failed inside the job. The job's log has details under the ID in the message."""


class AdminStartError(PsError, OperationalError):
    """The admin service could not start because its address or certificate is unusable."""
