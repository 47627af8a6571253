"""The process from which those are forked in which settings learn: with everything imported and compiled, and nothing running.

Each learner has an interpreter of its own, then, and begins within milliseconds. Forking is safe: until then there is one thread,
and no gRPC. Started by tools.compare.learner_processes: python -m trilith.tools.compare.learner_process FD.

A learner's process reads no source: what it learns from comes from the command, prepared (tools.compare.learner_messages). All
end with that command, however that ends.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import sys
import threading
from collections import deque
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NoReturn

from trilith.base.clock import SystemClock
from trilith.base.log_format import configure_logging
from trilith.base.machine import thread_names
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.cluster.errors import RunError
from trilith.job.warmup import warm_up
from trilith.serving.multiprocess.process_channel import Parcel, ProcessChannel
from trilith.tools.compare.learner_messages import (
    Batches,
    Compile,
    Failed,
    Finished,
    Halt,
    Looks,
    Noted,
    Opened,
    Settled,
    StreamEnd,
    Taken,
    portable,
)
from trilith.tools.compare.learners import learn_together
from trilith.tools.compare.packed_batches import unpack
from trilith.tools.compare.shared_batches import SharedBatches

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.ps.stream import Positions
    from trilith.tools.compare.blocks import Blocks
    from trilith.tools.compare.entrants import LearnedSetting, Look
    from trilith.tools.compare.learner_messages import Learn
    from trilith.worker.stream.preparation import Prepared

logger = logging.getLogger(__name__)

# Threads that survive a fork: their library starts them again.
_SAFE = {"jemalloc_bg_thd"}
# How often one who waits for batches looks whether anybody still wants them.
_LOOK_S = 0.05


def main() -> None:
    """Compile what is asked for, and fork a process for each end of a channel that comes, until the other end is gone."""
    # A signal to all processes of a command is for the one that a person started: it tells the others.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    configure_logging()
    channel = ProcessChannel(socket.socket(fileno=int(sys.argv[1])))
    with suppress(EOFError):
        sys.path[:], _ = channel.receive()
        while True:
            message, ends = channel.receive()
            if isinstance(message, Compile):
                channel.send(_compiled(message))
            for end in ends:
                _reap()
                pid = os.fork()
                if pid == 0:
                    channel.leave()
                    _learn(ProcessChannel(socket.socket(fileno=end)))
                os.close(end)
                channel.send(pid)
    with suppress(ChildProcessError):
        while True:  # each ends with its own channel
            os.wait()


def _reap() -> None:
    """Forget the processes that have ended."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG) != (0, 0):
            pass


def _compiled(message: Compile) -> Exception | None:
    """Have all kernels of these plans at hand; why that cannot be."""
    try:
        for plan in message.plans:
            warm_up(plan, duty="shard")
    except Exception as error:  # noqa: BLE001  raised by the command
        return portable(error)
    names = thread_names()
    threads = set(names.values()) - _SAFE - {names.get(os.getpid(), "")}
    if threads or threading.active_count() > 1:
        return RunError(
            f"these models start threads ({', '.join(threads)}), so no process can be forked for them; add --processes 1"
        )
    gc.collect()
    gc.freeze()  # else the first collection of each process would copy all pages with objects
    return None


def _learn(channel: ProcessChannel) -> NoReturn:
    """Learn what comes, and end this process without what its parent would do at its end."""
    try:
        task, _ = channel.receive()
        learning = _Learners(channel, task)
        learning.start()
        while True:
            learning.take(channel.receive()[0])
    except EOFError:
        os._exit(0)  # nobody wants to know what the threads come to
    except BaseException:
        logger.exception("a process of the comparison fails")
        os._exit(1)


class _Learners:
    """The settings that learn in this process; their Judge is at the other end."""

    def __init__(self, channel: ProcessChannel, task: Learn) -> None:
        self._channel = channel
        self._task = task
        self._stops = {one.number: threading.Event() for one in task.entrants}
        self._stop = threading.Event()
        self._received = {one.stream: _ReceivedStream(channel, one.stream) for one in task.entrants}

    def start(self) -> None:
        """Learn, in a thread of its own."""
        threading.Thread(target=self._learn, name="learn", daemon=True).start()

    def take(self, message: object) -> None:
        """What has come from the other end."""
        match message:
            case Batches(stream, _) | StreamEnd(stream, _):
                self._received[stream].put(message)
            case Halt(number):
                (self._stop if number is None else self._stops[number]).set()

    def note(self, number: int, blocks: Blocks) -> None:
        self._channel.send(Noted(number, blocks))

    def end(self, number: int, *, at_end: bool) -> None:
        self._channel.send(Settled(number, at_end))

    def _tell(self, looks: Mapping[int, Look]) -> None:
        self._channel.send(Looks(looks))

    def _learn(self) -> None:
        try:
            answer = Parcel(Finished(self._learned()))
        except Exception as error:  # noqa: BLE001  raised by the command
            answer = Parcel(Failed(portable(error)))
        with suppress(OSError):  # nobody is there to hear it
            self._channel.send(answer)

    def _learned(self) -> dict[int, LearnedSetting]:
        clock, entrants = SystemClock(), self._task.entrants
        streams = {}
        for number, received in self._received.items():
            plans = [one.plan for one in entrants if one.stream == number]
            streams[number] = SharedBatches(
                plans[0], clock, received.read, followers=len(plans), at_work=1
            )
        learned = learn_together(
            entrants,
            streams,
            self._stops,
            self._stop,
            self,
            clock,
            hashed=self._task.hashed,
            on_look=self._tell,
        )
        return {
            number: one if one.error is None else replace(one, error=portable(one.error))
            for number, one in learned.items()
        }


class _ReceivedStream:
    """The batches of a stream as they come from the other end."""

    def __init__(self, channel: ProcessChannel, number: int) -> None:
        self._channel = channel
        self._number = number
        self._waiting: deque[Batches | StreamEnd] = deque()
        self._changed = threading.Condition()

    def put(self, message: Batches | StreamEnd) -> None:
        """What comes next."""
        with self._changed:
            self._waiting.append(message)
            self._changed.notify()

    def read(
        self,
        partitions: Sequence[str],
        standings: Sequence[Positions],
        is_over: Callable[[], bool],
    ) -> Iterator[Prepared | None]:
        self._channel.send(Opened(self._number, partitions, standings))
        while not is_over():
            with self._changed:
                if not self._changed.wait_for(lambda: self._waiting, _LOOK_S):
                    continue
                message = self._waiting.popleft()
            if isinstance(message, StreamEnd):
                if message.error is not None:
                    raise message.error
                return
            self._channel.send(Taken(self._number))
            for packed in message.packed:
                yield None if packed is None else unpack(packed)


if __name__ == "__main__":
    main()
