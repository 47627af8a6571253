"""A Predict server of several processes: this one keeps the rows, the others answer on one port.

They map the same memory, so the rows are there once. One that dies or hangs is replaced; if this one dies, they go on until its
successor has taken over (docs/adr/0055).
"""

from __future__ import annotations

import atexit
import logging
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.process_channel import Parcel, ProcessChannel
from trilith.base.rpc.addresses import joined
from trilith.base.rpc.listening import PortUnavailableError
from trilith.base.rpc.tls import server_credentials
from trilith.base.stopwatch import Attention
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.answering import AnsweringSpec
from trilith.serving.multiprocess.answering_process import AnsweringProcess
from trilith.serving.multiprocess.fork_client import ForkClient
from trilith.serving.multiprocess.merged_metrics import MergedMetrics
from trilith.serving.multiprocess.process_messages import (
    Begun,
    Counted,
    Failed,
    ServedSet,
    Serving,
    Shown,
    Stop,
    Stopped,
    Withdraw,
    Written,
)
from trilith.serving.multiprocess.shared_model import shared
from trilith.serving.multiprocess.shared_port import SharedPort
from trilith.serving.replica.follower import RetryDelays
from trilith.serving.replica.row_store import shared_stores
from trilith.serving.server.metrics import ServingMetrics, serve_metrics

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.base.rpc.web_server import WebServer
    from trilith.serving.config import ServingConfig
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.shard_set import ShardSet
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.server.request_counts import RequestCounts

logger = logging.getLogger(__name__)

# How long processes whose parent has died go on answering where nothing takes its place.
ORPHANED_S = 60.0
# A process that lived this long had begun well: another one is started at once.
_LASTING_S = 5.0
_DELAYS = RetryDelays()
# A process that reads too slowly is told of the newest model this much later.
_SLOW_S = 0.05
# Where the kernels of the model were not compiled before, that takes up to a minute.
_START_S = 300.0
# Each sends its counts every second. One that has not for so long hangs: the kernel goes on giving it connections.
_PULSE_S, _HUNG_S = 1.0, 5.0
# What an end takes beyond the grace of the calls.
_END_S = 2.0


@dataclass(slots=True)
class _Seat:
    """The place of an answering process. process: None: it is about to be started, or was stopped.

    has_begun: whether one ever did. has_finished: whether the last one answered all calls before its end.
    """

    number: int
    process: AnsweringProcess | None = None
    has_begun: bool = False
    has_finished: bool = False


class AnsweringProcesses:
    """Answers as a PredictServer does, by config.processes processes. The replica's rows must be in shared memory.

    Starting and stopping it is one thread's business.
    """

    def __init__(
        self,
        predictor: Predictor,
        clock: Clock,
        config: ServingConfig,
        impressions: ImpressionSink | None = None,
        *,
        orphaned_s: float = ORPHANED_S,
    ) -> None:
        """impressions: see PredictServer. orphaned_s: see AnsweringSpec."""
        if not shared_stores(predictor.replica.stores):
            raise ValueError("the replica's rows are not in memory that other processes can map")
        self.config = config
        self.metrics = ServingMetrics(predictor.replica)
        self._merged = MergedMetrics(self.metrics.registry)
        self._predictor = predictor
        self._clock = clock
        self._impressions = impressions
        self._orphaned_s = orphaned_s
        self._port: SharedPort | None = None
        self._http_port: SharedPort | None = None
        self._fork_server: ForkClient | None = None
        self._page: WebServer | None = None
        self._seats = [_Seat(number) for number in range(config.processes)]
        self._threads: list[threading.Thread] = []
        self._changed = threading.Condition()
        self._newest: ShardSet | None = None
        self._fault: str | None = None
        self._stopping = False
        self._attention_s = 0.0

    @property
    def port(self) -> int:
        """The port they listen on. Raises ServerStartError before start."""
        if self._port is None:
            raise ServerStartError("the server was not started; call start() first")
        return self._port.port

    @property
    def target(self) -> str:
        """host:port, for a client on this machine."""
        return joined(self.config.host, self.port)

    @property
    def http_port(self) -> int | None:
        """None where there is none, and before start."""
        return None if self._http_port is None else self._http_port.port

    @property
    def metrics_port(self) -> int | None:
        """The port of the metrics page, None where there is none."""
        return None if self._page is None else self._page.port

    @property
    def pids(self) -> list[int]:
        """Of the answering processes that run now."""
        with self._changed:
            return [seat.process.pid for seat in self._seats if seat.process]

    @property
    def fork_server_pid(self) -> int | None:
        return None if self._fork_server is None else self._fork_server.pid

    @property
    def serving(self) -> int:
        with self._changed:
            return sum(seat.process.is_serving for seat in self._seats if seat.process)

    def requests(self) -> RequestCounts:
        """Calls to Predict that all processes have had, as of about a second ago."""
        return self._merged.requests()

    def start(self) -> None:
        """Start the processes. They listen as soon as there is a model. Raises ServerStartError."""
        config = self.config
        try:
            if config.tls is not None:
                server_credentials(config.tls)
            self._port = SharedPort(config.host, config.port)
            if config.http_port is not None:
                self._http_port = SharedPort(config.http_host, config.http_port)
            if config.metrics_port is not None:
                self._page = serve_metrics(
                    config.metrics_host, config.metrics_port, self._merged.registry
                )
            self._fork_server = ForkClient(self._spec(self._port.port))
            atexit.register(self.stop, 0.0)
            self._begin(self._tell)
            self._begin(self._end_hung)
            self._predictor.replica.when_changed(self._note)
            for seat in self._seats:
                self._begin(self._keep, seat)
            with self._changed:
                are_there = self._changed.wait_for(
                    lambda: self._fault or all(seat.has_begun for seat in self._seats), _START_S
                )
                if self._fault or not are_there:
                    raise ServerStartError(self._fault or "answering processes take too long")
        except (PortUnavailableError, SpecError) as error:
            raise ServerStartError(str(error)) from error

    def withdraw(self) -> None:
        """Say NOT_SERVING from now on, and go on answering: clients turn to other servers meanwhile."""
        self._order(Withdraw())

    def stop(self, grace_s: float | None = None) -> bool:
        """Refuse new calls, finish those under way, end all processes; whether all were finished within grace_s.

        grace_s None takes the configured one. May be called again.
        """
        grace_s = self.config.grace_s if grace_s is None else grace_s
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._order(Stop(grace_s))
        until_s = self._clock.monotonic_s() + grace_s + _END_S
        with self._changed:
            self._changed.wait_for(
                lambda: not any(seat.process for seat in self._seats),
                until_s - self._clock.monotonic_s(),
            )
            for seat in self._seats:
                if seat.process is not None:
                    seat.process.kill()
        if self._fork_server is not None:
            self._fork_server.stop()
        for thread in self._threads:
            thread.join(_END_S)
        if self._page is not None:
            self._page.close()
            self._page = None
        for port in (self._port, self._http_port):
            if port is not None:
                port.release()
        atexit.unregister(self.stop)
        return all(seat.has_finished for seat in self._seats)

    def _spec(self, port: int) -> AnsweringSpec:
        predictor, replica = self._predictor, self._predictor.replica
        return AnsweringSpec(
            features=predictor.spec,
            make_model=predictor.make_model,
            name=predictor.name,
            model=replica.model,
            tables=shared_stores(replica.stores),
            config=replace(
                self.config,
                port=port,
                http_port=self.http_port,
                metrics_port=None,
                processes=1,
                shares_port=True,
            ),
            impressions=None if self._impressions is None else self._impressions.settings,
            orphaned_s=self._orphaned_s,
        )

    def _begin(self, work: object, *args: object) -> None:
        thread = threading.Thread(target=work, args=args, name="answering", daemon=True)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    # A thread for each seat.

    def _keep(self, seat: _Seat) -> None:
        """Have a process in a seat until the end."""
        failures = 0
        while True:
            begun_s = self._clock.monotonic_s()
            try:
                self._attend(seat)
            except (ServerStartError, OSError) as error:
                self._note_fault(str(error))
            if self._stopping:
                return
            lasted_s = self._clock.monotonic_s() - begun_s
            failures = 0 if lasted_s >= _LASTING_S else failures + 1
            logger.warning("an answering process of %s has ended; starting another", self.target)
            with self._changed:
                wait_s = _DELAYS.after(failures) if failures > 1 else 0.0
                self._changed.wait_for(lambda: self._stopping, wait_s)

    def _attend(self, seat: _Seat) -> None:
        """Start a process, and hear it until it is gone. Raises ServerStartError, OSError."""
        assert self._fork_server is not None  # noqa: S101  # start() has made it
        channel, theirs = ProcessChannel.pair()
        with theirs:
            process = AnsweringProcess(self._fork_server.fork(theirs), channel)
        with self._changed:
            seat.process = process
            self._changed.notify_all()
        try:
            if self._stopping:
                channel.send(Stop(0.0))
            while True:
                message = channel.receive()[0]
                process.heard_s = None
                self._hear(seat, process, message)
                process.heard_s = self._attention_s
        except EOFError:
            pass
        finally:
            with self._changed:
                seat.process = None
                self._changed.notify_all()
            self._merged.end(seat.number)
            channel.end()

    def _hear(self, seat: _Seat, process: AnsweringProcess, message: object) -> None:
        match message:
            case Begun():
                with self._changed:
                    seat.has_begun = True
                    self._changed.notify_all()
            case Failed(reason):
                self._note_fault(reason)
            case Serving():
                process.is_serving = True
                if self._port is not None and self.serving == len(self._seats):
                    self._port.announce()
            case Counted(metrics):
                self._merged.count(seat.number, metrics)
            case Shown(records):
                error = None
                try:
                    if self._impressions is not None:
                        self._impressions.append(records)
                except Exception as refused:  # noqa: BLE001  # the process that has them counts and logs it
                    error = f"{type(refused).__name__}: {refused}"
                process.channel.send(Written(error))
            case Stopped(finished):
                seat.has_finished = finished

    def _end_hung(self) -> None:
        """Kill whoever serves and gives no sign of life; the thread of its seat then starts another."""
        attention = Attention(self._clock, _PULSE_S)
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: self._stopping, _PULSE_S / 2):
                    return
                serving = [one for seat in self._seats if (one := seat.process) and one.is_serving]
            self._attention_s = attention.look()
            for process in serving:
                heard_s = process.heard_s
                if heard_s is not None and self._attention_s - heard_s >= _HUNG_S:
                    logger.warning("an answering process of %s hangs; it is killed", self.target)
                    process.is_serving = False
                    process.kill()

    def _note_fault(self, reason: str) -> None:
        with self._changed:
            self._fault = reason
            self._changed.notify_all()
        if self._newest is not None and not self._stopping:
            logger.warning("an answering process cannot begin: %s", reason)

    # What is served, from the replica to all seats.

    def _note(self, shards: ShardSet) -> None:
        with self._changed:
            self._newest = shards
            self._changed.notify_all()

    def _behind(self) -> list[AnsweringProcess]:
        """Processes that do not have the newest set."""
        running = [seat.process for seat in self._seats if seat.process]
        return [one for one in running if one.told is not self._newest]

    def _tell(self) -> None:
        """Tell every process of the newest set, and of none that was replaced meanwhile."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._stopping or self._behind())
                if self._stopping:
                    return
                newest, behind = self._newest, self._behind()
            assert newest is not None  # noqa: S101  # else nobody is behind
            told, files = shared(newest)
            parcel = Parcel(ServedSet(told))
            is_slow = False
            for process in behind:
                try:
                    is_slow |= not process.give(newest, parcel, files)
                except OSError:
                    process.told = newest  # it is gone, which the thread of its seat notices
            if is_slow:
                with self._changed:
                    self._changed.wait_for(lambda: self._stopping, _SLOW_S)

    def _order(self, message: object) -> None:
        with self._changed:
            channels = [seat.process.channel for seat in self._seats if seat.process]
        for channel in channels:
            with suppress(OSError):
                channel.send(message, wait=False)
