"""One of the processes that answer for a replica, as seen by the one that has the rows."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.process_channel import MOST_FILES, Parcel, ProcessChannel
from trilith.serving.multiprocess.process_messages import Memories

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.serving.replica.shard_set import ShardSet


@dataclass(slots=True)
class AnsweringProcess:
    """known: the memories it has got. told: the set that it serves, or soon will. heard_s: when it sent something last, in
    seconds of attention; None: nobody listens to it at the moment.
    """

    pid: int
    channel: ProcessChannel
    known: set[int] = field(default_factory=set)
    told: ShardSet | None = None
    is_serving: bool = False
    heard_s: float | None = None

    def give(self, newest: ShardSet, parcel: Parcel, files: Mapping[int, int]) -> bool:
        """Send a set, with the memories that it does not have; False if it reads too slowly. Raises OSError if it is gone."""
        new = [number for number in files if number not in self.known]
        for start in range(0, len(new), MOST_FILES):
            numbers = new[start : start + MOST_FILES]
            opened = [files[one] for one in numbers]
            if not self.channel.send(Memories(numbers), opened, wait=False):
                return False
            self.known.update(numbers)
        if not self.channel.send(parcel, wait=False):
            return False
        self.known &= files.keys()
        self.told = newest
        return True

    def kill(self) -> None:
        """No effect where it has ended."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
