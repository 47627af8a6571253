"""A multi-process Predict server: this process updates the embeddings, and its children serve one port.

All processes map the same memory, so the embeddings are stored once. A child that dies or hangs is replaced.
If this process dies, the children keep serving until a new replica takes over (docs/design/replicas.md#processes).

Each child has a supervising thread, which forks it and receives its messages. One more thread publishes model
versions, and another reports silent children and later kills them. They all wait on the condition `_changed`, under whose lock
`_newest`, `_stopping` and each slot's `process` are written. A child's supervising thread writes its `heard_s`, and the
publishing thread records what has been sent to it.

`orphaned_s` is None only for the subclass SoleProcessServer, whose single child exits with this process.
"""

from __future__ import annotations

import atexit
import logging
import socket
import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.base.errors import SpecError
from trilith.base.process_channel import ProcessChannel, SharedPayload
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.grpc_tls import server_credentials
from trilith.base.rpc.listening import PortUnavailableError
from trilith.base.stopwatch import Stopwatch
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.child import ServingProcessSpec
from trilith.serving.multiprocess.child_handle import ServingProcess
from trilith.serving.multiprocess.fork_client import ForkClient
from trilith.serving.multiprocess.impression_channel import write_impressions
from trilith.serving.multiprocess.merged_metrics import MergedMetrics
from trilith.serving.multiprocess.process_messages import (
    FirstModelReceived,
    MetricsReport,
    ProcessStarted,
    ServedSet,
    StartFailed,
    Stop,
    Stopped,
    Withdraw,
)
from trilith.serving.multiprocess.shared_model import describe_shared_shards
from trilith.serving.multiprocess.shared_port import SharedPort
from trilith.serving.replica.row_store import shared_store_factories
from trilith.serving.server.metrics import ServingMetrics, serve_metrics

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.base.rpc.web_server import WebServer
    from trilith.ps.deletions import Deletions
    from trilith.ps.withdrawals import Withdrawals
    from trilith.serving.config import ServingConfig
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.shard_set import ShardSet
    from trilith.serving.server.bound_port import BoundPort
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.server.request_counts import RequestCounts

logger = logging.getLogger(__name__)

# How long orphaned processes keep serving if no successor appears.
ORPHANED_S = 60.0
# A process that lived this long started successfully, so it is replaced without backoff.
_LASTING_S = 5.0
_DELAYS = RetryDelays()
# The delay before retrying to send the newest model to a process that reads too slowly.
_SLOW_S = 0.05
# Startup can take a minute if the model's kernels are not compiled yet.
START_S = 300.0
# Each process sends metrics this often.
_PULSE_S = 1.0
# A process that has missed its reports for this long counts as hung in the job's status.
_SILENT_S = 3.0
# The time allowed for shutdown beyond the requests' grace period.
_END_S = 2.0
# The time allowed for writing the last impressions.
_FLUSH_S = 5.0


@dataclass(slots=True)
class ProcessSlot:
    """The state of one supervised serving process across restarts. `process` is None while none is running.

    has_begun: A process has started at least once.
    has_finished: The last one finished all its requests.
    """

    number: int
    process: ServingProcess | None = None
    has_begun: bool = False
    has_finished: bool = False


class MultiprocessServer:
    """A PredictServer equivalent that serves from config.processes processes over shared-memory rows.

    Start and stop it from a single thread.
    """

    # The lower bound of the time after which a silent process is killed.
    _least_hung_s = 0.0

    def __init__(
        self,
        predictor: Predictor,
        clock: Clock,
        config: ServingConfig,
        impressions: ImpressionSink | None = None,
        *,
        orphaned_s: float | None = ORPHANED_S,
    ) -> None:
        """Create the server. See PredictServer for `impressions`, and ServingProcessSpec for `orphaned_s`."""
        if not shared_store_factories(predictor.replica.store_factories):
            raise ValueError(
                "serving from several processes requires the replica's rows to be in shared memory"
            )

        self.config = config
        self.metrics = ServingMetrics(predictor.replica)
        self._merged = MergedMetrics(self.metrics.registry)
        self._predictor = predictor
        self._clock = clock
        self._impressions = impressions
        self._orphaned_s = orphaned_s
        # This is called when a process falls silent or recovers.
        self.on_change: Callable[[], None] = lambda: None

        self._port: BoundPort | None = None
        self._http_port: BoundPort | None = None
        self._fork_server: ForkClient | None = None
        self._page: WebServer | None = None  # the metrics endpoint
        self._instances = [ProcessSlot(number) for number in range(config.processes or 1)]
        self._threads: list[threading.Thread] = []

        self._changed = threading.Condition()
        # The replica's current model version, or None before the first.
        self._newest: ShardSet | None = None
        # The reason for the latest failure to start a process, if any.
        self._fault: str | None = None
        self._stopping = False
        # The clock for `heard_s`, which _kill_hung_processes() advances. It excludes pauses of this process.
        self._stopwatch_s = 0.0

    @property
    def port(self) -> int:
        """The gRPC port that the processes share. Raises ServerStartError before start()."""
        if self._port is None:
            raise ServerStartError("the server was not started; call start() first")
        return self._port.port

    @property
    def target(self) -> str:
        """The host:port address for a client on this machine."""
        return join_host_port(self.config.host, self.port)

    @property
    def http_port(self) -> int | None:
        """The HTTP port, or None if HTTP is disabled or the server has not started."""
        return None if self._http_port is None else self._http_port.port

    @property
    def metrics_port(self) -> int | None:
        """The port of the metrics endpoint, or None if it is disabled."""
        return None if self._page is None else self._page.port

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running request-serving processes."""
        with self._changed:
            return [slot.process.pid for slot in self._instances if slot.process]

    @property
    def fork_server_pid(self) -> int | None:
        return None if self._fork_server is None else self._fork_server.pid

    @property
    def serving_count(self) -> int:
        with self._changed:
            return sum(slot.process.is_serving for slot in self._instances if slot.process)

    @property
    def silent_pids(self) -> tuple[int, ...]:
        """The process IDs of the serving processes that are stopped or hung."""
        with self._changed:
            running = [slot.process for slot in self._instances if slot.process]
        return tuple(process.pid for process in running if process.is_silent)

    def request_counts(self) -> RequestCounts:
        """Return the Predict request counts of all processes, as of about a second ago."""
        return self._merged.request_counts()

    def start(self) -> None:
        """Start the processes, which listen as soon as there is a model. Raises ServerStartError."""
        config = self.config
        try:
            if config.tls is not None:
                # This call only validates the certificate. Each child loads it again.
                server_credentials(config.tls)
            self._reserve_ports()
            self._fork_server = ForkClient(self._build_process_spec(self.port))
            atexit.register(self.stop, 0.0)

            self._start_thread(self._publish_loop)
            self._start_thread(self._kill_hung_processes)
            self._predictor.withdrawals.on_change = self._wake_publisher
            self._predictor.replica.set_change_listener(self._set_newest_version)
            for slot in self._instances:
                self._start_thread(self._supervise_process, slot)

            with self._changed:
                have_started = self._changed.wait_for(
                    lambda: self._fault or all(slot.has_begun for slot in self._instances),
                    START_S,
                )
                if self._fault or not have_started:
                    raise ServerStartError(
                        self._fault or "timed out waiting for the serving processes to start"
                    )
        except (PortUnavailableError, SpecError) as error:
            raise ServerStartError(str(error)) from error

    def wait_listening(self) -> None:
        """Wait until all processes listen, which needs start() and a model. Raises ServerStartError."""
        with self._changed:
            has_ended = self._changed.wait_for(
                lambda: self._stopping or self._fault or self.serving_count == len(self._instances),
                START_S,
            )
            if self._fault or not has_ended:
                raise ServerStartError(
                    self._fault or "timed out waiting for the serving processes to listen"
                )

    def mark_not_ready(self) -> None:
        """Report NOT_SERVING to health checks but keep serving, so that clients move to other servers."""
        self._broadcast(Withdraw())

    def stop(self, grace_s: float | None = None) -> bool:
        """Reject new requests, drain those in flight and stop all processes. Safe to call again.

        Returns whether all requests finished within `grace_s`, which defaults to the configured value.
        """
        grace_s = self.config.grace_s if grace_s is None else grace_s
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._broadcast(Stop(grace_s))

        until_s = self._clock.monotonic_s() + grace_s + _END_S
        if self._impressions is not None:
            until_s += _FLUSH_S
        with self._changed:
            self._changed.wait_for(
                lambda: not any(slot.process for slot in self._instances),
                until_s - self._clock.monotonic_s(),
            )
            for slot in self._instances:
                if slot.process is not None:
                    slot.process.kill()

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
        return all(slot.has_finished for slot in self._instances)

    def _reserve_ports(self) -> None:
        """Reserve the server's ports. Raises PortUnavailableError or ServerStartError."""
        config = self.config
        self._port = SharedPort(config.host, config.port, is_claimed=config.shares_port)
        if config.http_port is not None:
            self._http_port = SharedPort(
                config.http_host, config.http_port, is_claimed=config.shares_port
            )
        self._serve_metrics()

    def _serve_metrics(self) -> None:
        config = self.config
        if config.metrics_port is not None:
            self._page = serve_metrics(
                config.metrics_host,
                config.metrics_port,
                self._merged.registry,
                shares_port=config.shares_port,
                tokens=config.tokens,
                tls=config.tls,
            )

    def _build_process_spec(self, port: int) -> ServingProcessSpec:
        predictor = self._predictor
        replica = self._predictor.replica
        return ServingProcessSpec(
            features=predictor.spec,
            make_model=predictor.make_model,
            name=predictor.name,
            model=replica.model,
            tables=shared_store_factories(replica.store_factories),
            config=replace(
                self.config,
                port=port,
                http_port=self.http_port,
                metrics_port=None,
                processes=1,
                # Several children listen on the same port, but a sole child shares it only if the job does.
                shares_port=self.config.shares_port or self._orphaned_s is not None,
            ),
            impressions=None if self._impressions is None else self._impressions.settings,
            orphaned_s=self._orphaned_s,
            has_neighbors=self.config.shares_port,
        )

    def _start_thread(self, work: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=work, args=args, name="answering", daemon=True)
        self._threads.append(thread)
        thread.start()

    # Each process slot has its own supervising thread.

    def _supervise_process(self, slot: ProcessSlot) -> None:
        """Run one serving process, and restart it with backoff whenever it exits, until shutdown."""
        failures = 0  # the processes in a row that have not lasted; the first is replaced at once
        while True:
            begun_s = self._clock.monotonic_s()
            try:
                self._run_process_once(slot)
            except (ServerStartError, OSError) as error:
                self._record_fault(str(error))
            if self._stopping:
                return

            lasted_s = self._clock.monotonic_s() - begun_s
            failures = 0 if lasted_s >= _LASTING_S else failures + 1
            logger.warning("a serving process of %s exited; starting a replacement", self.target)
            with self._changed:
                wait_s = _DELAYS.delay_after(failures) if failures > 1 else 0.0
                self._changed.wait_for(lambda: self._stopping, wait_s)

    def _run_process_once(self, slot: ProcessSlot) -> None:
        """Start a process and handle its messages until it exits. Raises ServerStartError or OSError."""
        assert self._fork_server is not None  # noqa: S101  # start() has made it
        channel, child_end = ProcessChannel.pair()
        try:
            with child_end:
                process = ServingProcess(self._fork_server.fork(child_end), channel)
        except BaseException:
            channel.shutdown()
            raise

        with self._changed:
            slot.process = process
            self._initialize_process(process)
            self._changed.notify_all()

        try:
            if self._stopping:
                # stop() may have broadcast its message before this process was in its slot.
                channel.send(Stop(0.0))
            while True:
                message, files = channel.receive()
                # Only ProcessStarted carries a file, which is the socket for impressions.
                for file in files:
                    self._start_impression_writer(file)
                # None suspends the hang check, so that the time spent here does not count as the child's silence.
                process.heard_s = None
                self._on_message(slot, process, message)
                process.heard_s = self._stopwatch_s
        except EOFError:
            if not slot.has_begun and self._fault is None:
                self._record_fault("a serving process exited while starting")
        finally:
            with self._changed:
                slot.process = None
                self._changed.notify_all()
            self._merged.retire_process(slot.number)
            channel.shutdown()

    def _initialize_process(self, process: ServingProcess) -> None:
        """Send a new process whatever it needs before its first model."""

    def _start_impression_writer(self, file: int) -> None:
        """Start a thread that writes the impressions that arrive on a socket."""
        assert self._impressions is not None  # noqa: S101  # otherwise no process sends a socket
        arguments = ProcessChannel(socket.socket(fileno=file)), self._impressions.append
        threading.Thread(
            target=write_impressions, args=arguments, name="impressions", daemon=True
        ).start()

    def _on_message(self, slot: ProcessSlot, process: ServingProcess, message: object) -> None:
        match message:
            case ProcessStarted():
                with self._changed:
                    slot.has_begun = True
                    self._changed.notify_all()
            case StartFailed(reason):
                self._record_fault(reason)
            case FirstModelReceived():
                with self._changed:
                    process.is_serving = True
                    self._changed.notify_all()
                are_all_serving = self.serving_count == len(self._instances)
                if are_all_serving and isinstance(self._port, SharedPort):
                    self._port.mark_ready()
            case MetricsReport(metrics):
                self._merged.update_process(slot.number, metrics)
            case Stopped(finished):
                slot.has_finished = finished

    def _kill_hung_processes(self) -> None:
        """Mark serving processes that have gone silent, and kill them later. Their supervising threads start replacements."""
        stopwatch = Stopwatch(self._clock, _PULSE_S)
        hung_s = max(self.config.hang_timeout_s, self._least_hung_s)
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: self._stopping, _PULSE_S / 4):
                    return
                running = [slot.process for slot in self._instances if slot.process]
                serving = [process for process in running if process.is_serving]

            self._stopwatch_s = stopwatch.elapsed_s()
            for process in serving:
                heard_s = process.heard_s
                silent_s = 0.0 if heard_s is None else self._stopwatch_s - heard_s
                is_silent = silent_s >= _SILENT_S
                if is_silent != process.is_silent:
                    process.is_silent = is_silent
                    self.on_change()
                if silent_s >= hung_s:
                    logger.warning(
                        "a serving process of %s is not responding; killing it", self.target
                    )
                    process.is_serving = False
                    process.kill()

    def _record_fault(self, reason: str) -> None:
        with self._changed:
            self._fault = reason
            self._changed.notify_all()
        # Before the first model, the fault is only recorded. start() raises it if it is still waiting.
        if self._newest is not None and not self._stopping:
            logger.warning("cannot start a serving process: %s", reason)

    # Forwarding the served model from the replica to all processes.

    def _set_newest_version(self, shards: ShardSet) -> None:
        with self._changed:
            self._newest = shards
            self._changed.notify_all()

    def _wake_publisher(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _removal_lists(self) -> list[Withdrawals | Deletions]:
        """Return the current withdrawals and, if there are any, the deletions. Each child needs both lists."""
        deleted = self._predictor.deleted
        withdrawals = self._predictor.withdrawals.current
        return [withdrawals, deleted.deletions] if deleted else [withdrawals]

    def _stale_processes(self) -> list[ServingProcess]:
        """Return the serving processes that lack the newest model version, withdrawals or deletions."""
        running = [slot.process for slot in self._instances if slot.process]
        # `reported` is the last version sent to a process. Before the first version, both are None, and nobody is stale.
        lists = [] if self._newest is None else self._removal_lists()
        return [
            process
            for process in running
            if process.reported is not self._newest or any(map(process.lacks, lists))
        ]

    def _publish_loop(self) -> None:
        """Send each new model version to every serving process, skipping versions that are already outdated."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._stopping or self._stale_processes())
                if self._stopping:
                    return
                newest = self._newest
                behind = self._stale_processes()

            assert newest is not None  # noqa: S101  # otherwise no process is behind
            is_sent = self._send_version(newest, behind)
            with self._changed:
                self._changed.notify_all()  # other threads may wait until no process is stale
                if not is_sent:
                    self._changed.wait_for(lambda: self._stopping, _SLOW_S)

    def _send_version(self, newest: ShardSet, behind: list[ServingProcess]) -> bool:
        """Send a model version to these processes. Return False if some must be tried again."""
        shards, files = describe_shared_shards(newest, [process.reported for process in behind])
        try:
            payload = SharedPayload(ServedSet(shards))
        except OSError:  # this process is short of files or memory
            return False

        # The lists go first, so that no process serves a version without them.
        lists = self._removal_lists()
        sent = [
            all(map(process.send_list, lists)) and process.send_shards(newest, payload, files)
            for process in behind
        ]
        return all(sent)

    def _broadcast(self, message: object) -> None:
        with self._changed:
            running = [slot.process for slot in self._instances if slot.process]
        for process in running:
            process.try_send(message)
