"""The parent's handle on one of a replica's request-serving processes."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.process_channel import MOST_FILES, ProcessChannel, SharedPayload
from trilith.serving.multiprocess.process_messages import SharedSegments

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.deletions import Deletions
    from trilith.ps.withdrawals import Withdrawals
    from trilith.serving.replica.shard_set import ShardSet


@dataclass(slots=True)
class ServingProcess:
    """The parent's record of a child serving process, and of the shared memory and shards sent to that child.

    known: The numbers of the memory segments that the child has.
    reported: The last shards sent to it.
    is_serving: Whether the child has confirmed its first model, and has not been found to hang.
    is_silent: Whether its reports are overdue. It may still recover before it is killed.
    heard_s: The time of the child's last message, or None before the first and while a message is being handled.
    list_versions: The versions of the withdrawals and of the deletions that it has.
    """

    pid: int
    channel: ProcessChannel
    known: set[int] = field(default_factory=set)
    reported: ShardSet | None = None
    is_serving: bool = False
    is_silent: bool = False
    heard_s: float | None = None
    list_versions: dict[type, int] = field(default_factory=dict)

    def lacks(self, listed: Withdrawals | Deletions) -> bool:
        """Return whether this version of a list has yet to be sent to the process."""
        return self.list_versions.get(type(listed), 0) < listed.version

    def send_list(self, listed: Withdrawals | Deletions) -> bool:
        """Send a list unless the process has it. Return False if that must be tried again."""
        if self.lacks(listed) and self.try_send(listed):
            self.list_versions[type(listed)] = listed.version
        return not self.lacks(listed)

    def send_shards(
        self, newest: ShardSet, payload: SharedPayload, files: Mapping[int, int]
    ) -> bool:
        """Send the newest model shards to the process. Return False if that must be tried again.

        payload: The ServedSet message that describes `newest`.
        files: The descriptor of each memory segment of `newest`, by segment number.
        """
        new = [number for number in files if number not in self.known]
        for start in range(0, len(new), MOST_FILES):
            numbers = new[start : start + MOST_FILES]
            descriptors = [files[number] for number in numbers]
            if not self.try_send(SharedSegments(numbers), descriptors):
                return False
            self.known.update(numbers)

        if not self.try_send(payload):
            return False
        # The child unmaps the segments that this version does not use.
        self.known &= files.keys()
        self.reported = newest
        return True

    def try_send(self, message: object, files: Sequence[int] = ()) -> bool:
        """Send a message unless that would block or the process has exited. Return whether it was sent."""
        try:
            return self.channel.send(message, files, wait=False)
        except OSError:
            return False

    def kill(self) -> None:
        """Kill the process, unless it has already exited."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
