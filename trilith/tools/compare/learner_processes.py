"""Distribute the trials of `trilith compare` over training processes, and send them batches."""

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
    portable,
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

# The maximum number of unacknowledged Batches messages per process.
_MOST_WAITING = 16
_POLL_S = 0.05
_REPORTED_EVERY_S = 0.5


class LearnerProcesses:
    """A pool of forked processes that train trials, one comparison at a time."""

    def __init__(self, server: LearnerServer) -> None:
        self._server = server
        self._count = server.processes or available_cpus()
        self._parts: list[_Part] = []

    @property
    def pids(self) -> list[int]:
        return [part.pid for part in self._parts]

    def compile(self, plans: Sequence[Plan]) -> None:
        """Compile the numba kernels that these jobs need. Raises the errors of LearnerServer.compile()."""
        self._server.compile(Compile([_to_send(plan) for plan in plans]))

    def learn(
        self,
        trials: Sequence[Trial],
        streams: Mapping[int, SharedTrialStream],
        stop: threading.Event,
        race: TrialPruner,
        clock: Clock,
        *,
        hashed: bool,
        on_progress: Callable[[Mapping[int, TrialProgress]], None] | None,
    ) -> dict[int, TrialOutcome]:
        """Run the trials. Call compile() first. Raises RunError if a process dies."""
        race.on_stop = self._halt
        changed = threading.Condition()
        sent = self._deal(trials, streams, race, clock, changed)
        try:
            for part in self._parts:
                part.start(hashed=hashed)
            reported_s, is_halted = clock.monotonic_s(), False
            while not all(part.has_ended for part in self._parts):
                if stop.is_set() and not is_halted:
                    is_halted = True
                    self._halt(None)
                with changed:
                    changed.wait(_POLL_S)
                for part in self._parts:
                    part.check()
                if (
                    on_progress is not None
                    and clock.monotonic_s() - reported_s >= _REPORTED_EVERY_S
                ):
                    reported_s = clock.monotonic_s()
                    on_progress({n: look for part in self._parts for n, look in part.looks.items()})
            for part in self._parts:
                part.check()
        finally:
            for part in self._parts:
                part.close()
        learned = {n: result for part in self._parts for n, result in part.learned.items()}
        return {
            trial.number: replace(learned[trial.number], reading_s=sent[trial.stream].spent_s)
            for trial in trials
        }

    def _deal(
        self,
        trials: Sequence[Trial],
        streams: Mapping[int, SharedTrialStream],
        judge: TrialMonitor,
        clock: Clock,
        changed: threading.Condition,
    ) -> dict[int, SentStream]:
        """Assign trials to processes in snake order, as later ones often cost more. Return their streams."""
        dealt: list[list[Trial]] = [[] for _ in range(min(self._count, len(trials)))]
        there_and_back = [*dealt, *reversed(dealt)]
        for place, trial in enumerate(trials):
            there_and_back[place % len(there_and_back)].append(trial)
        wanted = [sorted({trial.stream for trial in own}) for own in dealt]
        sent = {
            number: SentStream(number, stream, clock, followers=sum(number in w for w in wanted))
            for number, stream in streams.items()
        }
        followers = {number: iter(range(len(dealt))) for number in sent}
        self._parts = []
        for own, numbers in zip(dealt, wanted, strict=True):
            followed = {number: (sent[number], next(followers[number])) for number in numbers}
            self._parts.append(_Part(self._server, own, followed, judge, changed))
        return sent

    def _halt(self, number: int | None) -> None:
        for part in self._parts:
            if number is None or number in part.looks:
                part.send(Halt(number))


class _Part:
    """One training process, with its trials' latest progress (`looks`) and final results (`learned`)."""

    def __init__(
        self,
        server: LearnerServer,
        trials: Sequence[Trial],
        streams: Mapping[int, tuple[SentStream, int]],
        judge: TrialMonitor,
        changed: threading.Condition,
    ) -> None:
        """Fork the process. `streams` maps stream numbers to (stream, this process's reader index)."""
        self.looks = {
            trial.number: TrialProgress(trial.name, 0, is_learning=True, loss=None)
            for trial in trials
        }
        self.learned: Mapping[int, TrialOutcome] = {}
        self.has_ended = False
        self.pid, self._channel = server.fork()
        self._trials = trials
        self._streams = streams
        self._judge = judge
        self._changed = changed
        self._error: Exception | None = None
        # The stream of each running trial. Replaced rather than mutated, because other threads read it.
        self._learning = {trial.number: trial.stream for trial in trials}
        self._room = {number: threading.Semaphore(_MOST_WAITING) for number in streams}
        self._threads: list[threading.Thread] = []

    def start(self, *, hashed: bool) -> None:
        self.send(Learn([replace(e, plan=_to_send(e.plan)) for e in self._trials], hashed))
        self._begin(self._hear)

    def send(self, message: object) -> bool:
        """Send a message, and return False if the process is gone."""
        try:
            return self._channel.send(message)
        except OSError:
            return False

    def check(self) -> None:
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        self._learning = {}
        self._channel.end()
        for stream, follower in self._streams.values():
            stream.leave(follower)
        for thread in self._threads:
            thread.join()

    def _begin(self, work: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=work, args=args, name="learners", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _hear(self) -> None:
        """Handle the process's messages until its trials end or it dies."""
        try:
            while not self.has_ended:
                self._take(self._channel.receive()[0])
        except EOFError:
            names = ", ".join(trial.name for trial in self._trials)
            self._error = RunError(
                f"the process that was training {names} was killed. If memory ran out, compare fewer "
                "trials at a time"
            )
        except Exception as error:  # noqa: BLE001  raised by learn()
            self._error = error
        finally:
            self.has_ended = True
            with self._changed:
                self._changed.notify_all()

    def _take(self, message: object) -> None:
        match message:
            case Opened():
                self._begin(self._feed, message)
            case BatchesTaken(stream):
                self._room[stream].release()
            case CheckReached(number, blocks):
                self._judge.record(number, blocks)
            case TrialEnded(number, at_end):
                self._learning = {n: s for n, s in self._learning.items() if n != number}
                self._judge.end(number, at_end=at_end)
            case ProgressReport(looks):
                self.looks.update(looks)
            case Finished(learned):
                self.learned, self.has_ended = learned, True
            case TrialsFailed(error):
                self._error, self.has_ended = error, True

    def _feed(self, opened: Opened) -> None:
        """Send training batches to the process, waiting whenever too many are unacknowledged."""
        number, room = opened.stream, self._room[opened.stream]
        stream, follower = self._streams[number]

        def is_left() -> bool:
            return self.has_ended or number not in self._learning.values()

        error: Exception | None = None
        try:
            for parcel in stream.follow(follower, opened, is_left):
                while not room.acquire(timeout=_POLL_S):
                    if is_left():
                        return
                if not self.send(parcel):
                    return
        except Exception as failure:  # noqa: BLE001  re-raised in every learner
            error = portable(failure)
        finally:
            stream.leave(follower)
        self.send(StreamEnd(number, error))


def _to_send(plan: Plan) -> Plan:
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
        data_notes=None,
    )
