"""Distribute the trials of `trilith compare` over training processes, and send them batches.

One thread for each process receives its messages. When the process sends Opened for a stream, another thread starts
to send it that stream's batches. Each message takes a permit, which the process returns with BatchesTaken. Every
stream is read only once, and each process reads it as a *follower* with its own index.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.machine import available_cpus
from trilith.cluster.errors import RunError
from trilith.tools.compare.learner_messages import (
    BatchesTaken,
    CheckReached,
    Compile,
    Finished,
    Halt,
    Learn,
    Opened,
    ProgressReport,
    StreamEnd,
    TrialEnded,
    TrialsFailed,
    to_picklable_error,
)
from trilith.tools.compare.sent_stream import SentStream
from trilith.tools.compare.shared_batches import PlaceholderSource
from trilith.tools.compare.trials import TrialProgress

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.tools.compare.early_stopping import TrialMonitor, TrialPruner
    from trilith.tools.compare.learner_server import LearnerServer
    from trilith.tools.compare.shared_batches import SharedTrialStream
    from trilith.tools.compare.trials import Trial, TrialOutcome

# The maximum number of unacknowledged Batches messages for each stream of a process.
_MOST_WAITING = 16
_POLL_S = 0.05
_REPORTED_EVERY_S = 0.5


class LearnerProcesses:
    """A pool of forked processes that train trials, one comparison at a time."""

    def __init__(self, server: LearnerServer) -> None:
        self._server = server
        self._count = server.processes or available_cpus()
        self._processes: list[_LearnerProcess] = []

    def compile(self, plans: Sequence[Plan]) -> None:
        """Compile the numba kernels that these jobs need. Raises the errors of LearnerServer.compile()."""
        self._server.compile(Compile([_picklable_plan(plan) for plan in plans]))

    def run_trials(
        self,
        trials: Sequence[Trial],
        streams: Mapping[int, SharedTrialStream],
        stop: threading.Event,
        pruner: TrialPruner,
        clock: Clock,
        *,
        hashed: bool,
        on_progress: Callable[[Mapping[int, TrialProgress]], None] | None,
    ) -> dict[int, TrialOutcome]:
        """Run the trials. Call compile() first. Raises RunError if a process dies."""
        pruner.on_stop = self._stop_trials
        changed = threading.Condition()
        sent = self._assign_trials(trials, streams, pruner, changed)
        try:
            for process in self._processes:
                process.start(hashed=hashed)
            reported_s = clock.monotonic_s()
            is_halted = False

            while not all(process.has_ended for process in self._processes):
                if stop.is_set() and not is_halted:
                    is_halted = True
                    self._stop_trials(None)
                with changed:
                    changed.wait(_POLL_S)
                for process in self._processes:
                    process.check()
                if (
                    on_progress is not None
                    and clock.monotonic_s() - reported_s >= _REPORTED_EVERY_S
                ):
                    reported_s = clock.monotonic_s()
                    on_progress(self._progress_by_trial())

            # A process may have failed since the last check.
            for process in self._processes:
                process.check()
        finally:
            for process in self._processes:
                process.close()

        outcomes = {
            number: result
            for process in self._processes
            for number, result in process.outcomes.items()
        }
        return {
            trial.number: replace(outcomes[trial.number], reading_s=sent[trial.stream].cpu_time_s)
            for trial in trials
        }

    def _progress_by_trial(self) -> dict[int, TrialProgress]:
        return {
            number: progress
            for process in self._processes
            for number, progress in process.progress.items()
        }

    def _assign_trials(
        self,
        trials: Sequence[Trial],
        streams: Mapping[int, SharedTrialStream],
        monitor: TrialMonitor,
        changed: threading.Condition,
    ) -> dict[int, SentStream]:
        """Assign trials to processes in snake order, as later ones often cost more. Return their streams."""
        trials_by_process: list[list[Trial]] = [[] for _ in range(min(self._count, len(trials)))]
        # With three processes, the trials go to 0, 1, 2, 2, 1, 0, 0, 1 and so on.
        snake = [*trials_by_process, *reversed(trials_by_process)]
        for place, trial in enumerate(trials):
            snake[place % len(snake)].append(trial)

        streams_by_process = [
            sorted({trial.stream for trial in assigned}) for assigned in trials_by_process
        ]
        sent = {
            number: SentStream(
                number,
                stream,
                followers=sum(number in needed for needed in streams_by_process),
            )
            for number, stream in streams.items()
        }

        # Each process takes the next free reader index of each stream that it needs.
        reader_indexes = {number: iter(range(len(trials_by_process))) for number in sent}
        self._processes = []
        for assigned, numbers in zip(trials_by_process, streams_by_process, strict=True):
            followed = {number: (sent[number], next(reader_indexes[number])) for number in numbers}
            self._processes.append(
                _LearnerProcess(self._server, assigned, followed, monitor, changed)
            )
        return sent

    def _stop_trials(self, number: int | None) -> None:
        """Stop one trial, or all trials if `number` is None."""
        for process in self._processes:
            if number is None or number in process.progress:
                process.send(Halt(number))


class _LearnerProcess:
    """One training process, with its trials' latest progress (`progress`) and final results (`outcomes`).

    The receiving thread writes `progress`, `outcomes`, `_error` and `has_ended`, and other threads read them without a
    lock. It sets `has_ended` last, so the results are complete once that is true. `progress` keeps its keys.
    """

    def __init__(
        self,
        server: LearnerServer,
        trials: Sequence[Trial],
        streams: Mapping[int, tuple[SentStream, int]],
        monitor: TrialMonitor,
        changed: threading.Condition,
    ) -> None:
        """Fork the process. `streams` maps stream numbers to (stream, this process's reader index)."""
        self.progress = {
            trial.number: TrialProgress(trial.name, 0, is_learning=True, loss=None)
            for trial in trials
        }
        self.outcomes: Mapping[int, TrialOutcome] = {}
        self.has_ended = False
        self.pid, self._channel = server.fork()
        self._trials = trials
        self._streams = streams
        self._monitor = monitor
        self._changed = changed
        self._error: Exception | None = None
        # The stream of each running trial. Replaced rather than mutated, because other threads read it.
        self._running_trials = {trial.number: trial.stream for trial in trials}
        self._stream_permits = {number: threading.Semaphore(_MOST_WAITING) for number in streams}
        self._threads: list[threading.Thread] = []

    def start(self, *, hashed: bool) -> None:
        self.send(
            Learn(
                [replace(trial, plan=_picklable_plan(trial.plan)) for trial in self._trials], hashed
            )
        )
        self._start_thread(self._receive_loop)

    def send(self, message: object) -> bool:
        """Send a message, and return False if the process is gone."""
        try:
            return self._channel.send(message)
        except OSError:
            return False

    def check(self) -> None:
        """Raise the error that ended the process's trials, if any."""
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        self._running_trials = {}
        self._channel.shutdown()
        for stream, follower in self._streams.values():
            stream.remove_follower(follower)
        for thread in self._threads:
            thread.join()

    def _start_thread(self, work: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=work, args=args, name="learners", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _receive_loop(self) -> None:
        """Handle the process's messages until its trials end or it dies."""
        try:
            while not self.has_ended:
                self._on_message(self._channel.receive()[0])
        except EOFError:
            names = ", ".join(trial.name for trial in self._trials)
            self._error = RunError(
                f"the process that was training {names} was killed. If memory ran out, compare fewer "
                "trials at a time"
            )
        except Exception as error:  # noqa: BLE001  raised by run_trials()
            self._error = error
        finally:
            self.has_ended = True
            with self._changed:
                self._changed.notify_all()

    def _on_message(self, message: object) -> None:
        match message:
            case Opened():
                self._start_thread(self._send_batches, message)
            case BatchesTaken(stream):
                self._stream_permits[stream].release()
            case CheckReached(number, blocks):
                self._monitor.record(number, blocks)
            case TrialEnded(number, at_end):
                self._running_trials = {
                    trial: its_stream
                    for trial, its_stream in self._running_trials.items()
                    if trial != number
                }
                self._monitor.end_trial(number, at_end=at_end)
            case ProgressReport(trials):
                self.progress.update(trials)
            case Finished(outcomes):
                self.outcomes = outcomes
                self.has_ended = True
            case TrialsFailed(error):
                self._error = error
                self.has_ended = True

    def _send_batches(self, opened: Opened) -> None:
        """Send training batches to the process, waiting whenever too many are unacknowledged."""
        number = opened.stream
        permits = self._stream_permits[number]
        stream, follower = self._streams[number]

        def should_stop() -> bool:
            return self.has_ended or number not in self._running_trials.values()

        error: Exception | None = None
        try:
            for parcel in stream.iter_for_follower(follower, opened, should_stop):
                while not permits.acquire(timeout=_POLL_S):
                    if should_stop():
                        return
                if not self.send(parcel):
                    return
        except Exception as failure:  # noqa: BLE001  re-raised in every learner
            error = to_picklable_error(failure)
        finally:
            stream.remove_follower(follower)
        self.send(StreamEnd(number, error))


def _picklable_plan(plan: Plan) -> Plan:
    """Return a picklable copy of a job configuration, with a placeholder source and without callbacks."""
    source = PlaceholderSource(tuple(plan.source.partitions()))
    return replace(
        plan,
        source=source,
        make_shards=None,
        builder=None,
        sample=None,
        open_source=None,
        follow_model=None,
        search_source=None,
        data_notes=None,
    )
