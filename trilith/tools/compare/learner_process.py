"""The fork server for training processes, which has everything imported and compiled.

A forked process starts within milliseconds. Forking is safe because the server has one thread and no gRPC.
Run as: python -m trilith.tools.compare.learner_process FD.

Training processes read no source; the command sends them prepared batches (tools.compare.learner_messages).
They all exit when the command does.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections import deque
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.forking import serve_forks
from trilith.base.jit.compilation import on_compile
from trilith.base.machine import thread_names
from trilith.base.process_channel import ProcessChannel, SharedPayload
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.job.warmup import warm_up
from trilith.tools.compare.learner_messages import (
    Batches,
    BatchesTaken,
    CheckReached,
    Compile,
    Finished,
    Halt,
    Opened,
    ProgressReport,
    StreamEnd,
    TrialEnded,
    TrialsFailed,
    to_picklable_error,
)
from trilith.tools.compare.learners import run_trials
from trilith.tools.compare.packed_batches import unpack_batch
from trilith.tools.compare.shared_batches import SharedBatches

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.tools.compare.blocks import LossBlocks
    from trilith.tools.compare.learner_messages import Learn
    from trilith.tools.compare.trials import TrialOutcome
    from trilith.worker.stream.preparation import PreparedBatch
    from trilith.worker.stream.reader import StreamRequest


# Threads that are safe to fork with, because their library restarts them.
_SAFE = {"jemalloc_bg_thd"}
# How often a reader that waits for batches checks whether they are still needed.
_POLL_S = 0.05


def main() -> None:
    """Run the fork server, then wait for its children."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    channel = ProcessChannel(socket.socket(fileno=int(sys.argv[1])))
    serve_forks(partial(_compile_kernels, channel), _train_until_closed, channel)
    with suppress(ChildProcessError):
        while True:  # each child exits when its own channel closes
            os.wait()


def _compile_kernels(channel: ProcessChannel, message: Compile | Exception) -> Exception | bool:
    """Warm the models up, and return an error or whether this process can still fork."""
    if isinstance(message, Exception):
        return to_picklable_error(message)
    try:
        with on_compile(channel.send):
            for plan in message.plans:
                warm_up(plan, duty="shard")
    except Exception as error:  # noqa: BLE001  raised by the command
        return to_picklable_error(error)

    names = thread_names()
    main_thread_name = names.get(os.getpid(), "")  # the main thread's ID is the process ID
    unsafe_threads = set(names.values()) - _SAFE - {main_thread_name}
    return not unsafe_threads and threading.active_count() == 1


def _train_until_closed(channel: ProcessChannel) -> None:
    """Train on the batches that arrive, until the parent closes the channel."""
    with suppress(EOFError):
        task: Learn = channel.receive()[0]
        runner = _TrialRunner(channel, task)
        runner.start()
        while True:
            runner.handle_message(channel.receive()[0])


class _TrialRunner:
    """Runs this process's trials and reports their progress to the `trilith compare` command.

    The main thread calls handle_message(), and other threads train. This class is the trials' TrialMonitor.
    """

    def __init__(self, channel: ProcessChannel, task: Learn) -> None:
        self._channel = channel
        self._task = task
        self._stops = {trial.number: threading.Event() for trial in task.trials}
        self._stop = threading.Event()
        self._received = {
            trial.stream: _ReceivedStream(channel, trial.stream) for trial in task.trials
        }

    def start(self) -> None:
        threading.Thread(target=self._train_and_respond, name="learn", daemon=True).start()

    def handle_message(self, message: object) -> None:
        match message:
            case Batches(stream, _) | StreamEnd(stream, _):
                self._received[stream].put(message)
            case Halt(None):
                self._stop.set()
            case Halt(int(number)):
                self._stops[number].set()

    def record(self, number: int, blocks: LossBlocks) -> None:
        self._channel.send(CheckReached(number, blocks))

    def end_trial(self, number: int, *, at_end: bool) -> None:
        self._channel.send(TrialEnded(number, at_end))

    def _train_and_respond(self) -> None:
        try:
            response = SharedPayload(Finished(self._train_trials()))
        except Exception as error:  # noqa: BLE001  raised by the command
            response = SharedPayload(TrialsFailed(to_picklable_error(error)))
        with suppress(OSError):  # the command is gone
            self._channel.send(response)

    def _train_trials(self) -> dict[int, TrialOutcome]:
        clock = SystemClock()
        trials = self._task.trials
        streams = {}
        for number, received in self._received.items():
            plans = [trial.plan for trial in trials if trial.stream == number]
            streams[number] = SharedBatches(
                plans[0], received.read, followers=len(plans), at_work=1
            )

        outcomes = run_trials(
            trials,
            streams,
            self._stops,
            self._stop,
            monitor=self,
            clock=clock,
            hashed=self._task.hashed,
            on_progress=lambda progress: self._channel.send(ProgressReport(progress)),
        )

        for number, result in outcomes.items():
            if result.error is not None:
                outcomes[number] = replace(result, error=to_picklable_error(result.error))
        return outcomes


class _ReceivedStream:
    """A queue of one stream's messages. The main thread calls put(), and the trials' shared reader calls read()."""

    def __init__(self, channel: ProcessChannel, number: int) -> None:
        self._channel = channel
        self._number = number
        self._waiting: deque[Batches | StreamEnd] = deque()
        self._changed = threading.Condition()

    def put(self, message: Batches | StreamEnd) -> None:
        with self._changed:
            self._waiting.append(message)
            self._changed.notify()

    def read(self, request: StreamRequest) -> Iterator[PreparedBatch | None]:
        self._channel.send(Opened(self._number, request.partitions, request.states))
        while not request.is_over():
            with self._changed:
                if not self._changed.wait_for(lambda: self._waiting, _POLL_S):
                    continue
                message = self._waiting.popleft()
            if isinstance(message, StreamEnd):
                if message.error is not None:
                    raise message.error
                return
            self._channel.send(BatchesTaken(self._number))
            for packed in message.packed:
                yield None if packed is None else unpack_batch(packed)


if __name__ == "__main__":
    main()
