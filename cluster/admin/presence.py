"""The result of looking for a job's admin service, through the job's store or through Ray."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.cluster.admin.start_notice import JobStart


@dataclass(frozen=True, slots=True)
class Presence:
    """The host:port of a job's admin service, or else the reason why it has none.

    is_temporary: Whether the service is expected soon, so that a command should wait for it.
    start: The start or deploy in progress, if any. During a deploy, `admin` may still belong to the old run.
    """

    admin: str | None = None
    reason: str = ""
    is_temporary: bool = False
    start: JobStart | None = None

    @staticmethod
    def starting(start: JobStart) -> Presence:
        reason = f"{start}; try again once it trains"
        return Presence(reason=reason, is_temporary=True, start=start)
