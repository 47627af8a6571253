"""A Predict server whose child processes answer the requests, while this process updates the weights of all models.

All processes map the same memory, so each model is stored once. A child that dies or hangs is replaced
(docs/design/replicas.md#processes).

Each child has a supervising thread, which forks it and receives its messages. One more thread sends each change of the
served state to the children, and another reports silent children and later kills them. They all wait on the condition
`_changed`, under whose lock the state, each slot's `process` and each child's `report` are written. A child's supervising
thread writes its `heard_s`, and the publishing thread its `sent`.

Messages have no replies. A child handles them in order, so the parent follows them with a numbered *poll*, and waits
for a report with at least that number.
"""

from __future__ import annotations

import atexit
import logging
import socket
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.backoff import RetryDelays
from trilith.base.errors import SpecError
from trilith.base.process_channel import ProcessChannel
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.grpc_tls import server_credentials
from trilith.base.rpc.listening import PortUnavailableError
from trilith.base.watched_files import reload_listeners
from trilith.serving.errors import ServerStartError, ServingError
from trilith.serving.multiprocess.child import ServingProcessSpec
from trilith.serving.multiprocess.child_handle import ServingProcess
from trilith.serving.multiprocess.fork_client import ForkClient
from trilith.serving.multiprocess.hang_watch import CHECK_EVERY_S, HangWatch
from trilith.serving.multiprocess.impression_channel import write_impressions
from trilith.serving.multiprocess.merged_metrics import MergedMetrics
from trilith.serving.multiprocess.pool_ports import PoolPorts
from trilith.serving.multiprocess.process_messages import (
    Orders,
    ProcessReport,
    ProcessStarted,
    Reload,
    StartFailed,
    Stop,
    Stopped,
)
from trilith.serving.multiprocess.published_models import PublishedModels
from trilith.serving.multiprocess.state_sender import StateSender
from trilith.serving.replica.row_store import shared_store_factories
from trilith.serving.server.metrics import ServingMetrics, serve_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.clock import Clock
    from trilith.base.rpc.web_server import WebServer
    from trilith.serving.config import RecommendSettings, ServingConfig
    from trilith.serving.multiprocess.published_models import PublishedModel
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.server.request_counts import RequestCounts
    from trilith.serving.server.traffic_split import TrafficSplit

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
# Another model may also have to load its item catalog, for which a process allows ten minutes.
_PREPARE_S = START_S + 600.0
# A model is given up once the processes have exited this often each during its warm-up. One exit may be a coincidence.
_MOST_EXITS = 2
# How long a heartbeat or a scrape waits for the processes' current state before it uses the previous one.
_POLL_S = 0.5
# The time allowed for shutdown beyond the requests' grace period.
_END_S = 2.0
# The time allowed for writing the last impressions.
_FLUSH_S = 5.0


@dataclass(slots=True)
class ProcessSlot:
    """The state of one supervised serving process across restarts. `process` is None while none is running.

    has_begun: A process has started at least once.
    has_finished: The last one finished all its requests.
    exits: The number of processes that have exited.
    """

    number: int
    process: ServingProcess | None = None
    has_begun: bool = False
    has_finished: bool = False
    exits: int = 0


class MultiprocessServer:
    """A PredictServer equivalent that serves from config.processes processes over shared-memory rows.

    Several processes listen once they have a model, and outlive this process. With config.in_child, the sole process
    also listens before that, and exits with this process. Start and stop the server from a single thread.

    on_change: Called when a process becomes ready, starts to listen, falls silent or recovers.
    on_model_fault: Called with a served model and the error, if a replacement process cannot warm that model up.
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
        self._orphaned_s = None if config.in_child else orphaned_s
        self.on_change: Callable[[], None] = lambda: None
        self.on_model_fault: Callable[[PublishedModel, str], None] = lambda _model, _error: None
        self._merged.refresh = self.poll

        self._ports = PoolPorts(config)
        self._fork_server: ForkClient | None = None
        self._page: WebServer | None = None  # the metrics endpoint
        self._instances = [ProcessSlot(number) for number in range(config.processes or 1)]
        self._threads: list[threading.Thread] = []

        self._changed = threading.Condition()
        self._models = PublishedModels(predictor, self._changed, self._publish)
        # The count of changes of the state. A process is stale until it has been sent this revision.
        self._revision = 0
        # The orders of the processes that may listen. If other replicas share the port, they can take the requests
        # while a process warms up.
        self._orders = Orders(
            poll=0,
            catalog_poll=0,
            should_warm_up=config.shares_port,
            should_listen=False,
            is_leaving=False,
        )
        self._has_started = False
        # The reason for the latest failure to start a process, if any.
        self._fault: str | None = None
        self._stopping = False
        self._hang_watch = HangWatch(clock, config, self._report_change)

    @property
    def port(self) -> int:
        """The gRPC port that the processes share. Raises ServerStartError before start()."""
        port = self._ports.number("listen")
        if port is None:
            raise ServerStartError("the server was not started; call start() first")
        return port

    @property
    def target(self) -> str:
        """The host:port address for a client on this machine."""
        return join_host_port(self.config.host, self.port)

    @property
    def http_port(self) -> int | None:
        """The HTTP port, or None if HTTP is disabled or the server has not started."""
        return self._ports.number("http")

    @property
    def metrics_port(self) -> int | None:
        """The port of the metrics endpoint, or None if it is disabled."""
        return None if self._page is None else self._page.port

    @property
    def pids(self) -> list[int]:
        """The process IDs of the running request-serving processes."""
        with self._changed:
            return [process.pid for process in self._running()]

    @property
    def fork_server_pid(self) -> int | None:
        return None if self._fork_server is None else self._fork_server.pid

    @property
    def fault(self) -> str | None:
        """The reason why a process cannot start, or None."""
        return self._fault

    @property
    def serving_count(self) -> int:
        """The number of processes that are ready, and that listen if the server has started."""
        with self._changed:
            return len(self._serving())

    @property
    def is_responsive(self) -> bool:
        """Whether a process counts in `serving_count`, and is neither stopped nor hung."""
        with self._changed:
            return any(not process.is_silent for process in self._serving())

    @property
    def silent_pids(self) -> tuple[int, ...]:
        """The process IDs of the serving processes that are stopped or hung."""
        with self._changed:
            return tuple(process.pid for process in self._running() if process.is_silent)

    @property
    def confirmed_poll(self) -> int:
        """The number of the last poll that every process has confirmed, if it may get requests."""
        with self._changed:
            polls = [process.report.poll for process in self._running() if process.may_listen]
            return min(polls, default=self._orders.poll)

    def request_counts(self) -> RequestCounts:
        """Return the Predict request counts of all processes, as of their last reports."""
        return self._merged.request_counts()

    def predictions_by_model(self) -> dict[str, int]:
        return self._merged.predictions_by_model()

    def launch(self) -> None:
        """Start the processes, unless they are running. They do not listen before start(). Raises ServerStartError."""
        if self._fork_server is not None:
            return
        try:
            if self.config.tls is not None:
                # This call only validates the certificate. Each child loads it again.
                server_credentials(self.config.tls)
            self._ports.choose()
        except (PortUnavailableError, SpecError) as error:
            raise ServerStartError(str(error)) from error

        self._fork_server = ForkClient(self._build_process_spec())
        atexit.register(self.stop, 0.0)
        reload_listeners.append(self._request_reload)
        self._start_thread(self._publish_loop)
        self._start_thread(self._kill_hung_processes)
        self._models.start()
        for slot in self._instances:
            self._start_thread(self._supervise_process, slot)
        self._wait_for_step(lambda: all(slot.has_begun for slot in self._instances), "start")

    def warm_up(self) -> None:
        """Warm up between launch() and start(), so that even the first request is fast. Raises ServerStartError."""
        with self._changed:
            poll = self._update_orders(replace(self._orders, should_warm_up=True))
        self._wait_for_step(
            lambda: self._are_all_serving() and self.confirmed_poll >= poll, "warm up"
        )

    def start(self) -> None:
        """Launch the processes if necessary, and wait until those listen that can. Raises ServerStartError."""
        try:
            self._ports.claim()
            self._serve_metrics()
        except (PortUnavailableError, SpecError) as error:
            raise ServerStartError(str(error)) from error
        self.launch()

        has_model = self._predictor.replica.ready
        with self._changed:
            for process in self._running():
                process.listens_early = self.config.in_child
            poll = self._update_orders(replace(self._orders, should_listen=True))
        self._wait_for_step(
            self._are_all_serving if has_model else lambda: self.confirmed_poll >= poll, "listen"
        )
        self._has_started = True

    def wait_serving(self, timeout_s: float) -> None:
        """Wait until all processes count in `serving_count`, or one fails, or the timeout passes."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._stopping or self._fault or self._are_all_serving(), timeout_s
            )

    def poll(self) -> int:
        """Let the processes confirm all changes so far, wait briefly for that, and return the poll's number."""
        with self._changed:
            poll = self._update_orders(self._orders)
            # Waiting for a hung process would delay the heartbeat that reports it.
            self._changed.wait_for(
                lambda: self._stopping or self.silent_pids or self.confirmed_poll >= poll, _POLL_S
            )
            return poll

    def wait_current(self, timeout_s: float) -> bool:
        """Wait until all processes and their catalogs serve the current weights. Return False on timeout."""

        def is_current() -> bool:
            polls = (process.report.catalog_poll for process in self._running())
            return self._are_all_serving() and min(polls) >= catalog_poll

        with self._changed:
            catalog_poll = self._orders.catalog_poll + 1
            self._update_orders(replace(self._orders, catalog_poll=catalog_poll))
            self._changed.wait_for(lambda: self._stopping or is_current(), timeout_s)
            return is_current()

    def prepare(self, predictor: Predictor, own: RecommendSettings | None = None) -> PublishedModel:
        """Warm up another model in all processes, like PredictServer.prepare(). Raises ServingError.

        The model's rows must be in shared memory.
        """
        exit_limit = self._exit_count() + _MOST_EXITS * len(self._instances)
        model = self._models.add(predictor, own)

        def fault() -> str | None:
            # Otherwise a model that crashes each replacement too would keep all other models from being served.
            if self._exit_count() >= exit_limit:
                return (
                    "the serving processes exited repeatedly during its warm-up; check their log and "
                    "their memory, then remove the model and add it again"
                )
            faults = (process.report.faults.get(model.key) for process in self._running())
            return next(filter(None, faults), None)

        def is_prepared() -> bool:
            running = self._running()
            return bool(running) and all(
                model.key in process.report.prepared for process in running
            )

        with self._changed:
            has_ended = self._changed.wait_for(
                lambda: self._stopping or fault() or is_prepared(), _PREPARE_S
            )
            reason = fault() if has_ended else "timed out waiting for the serving processes"
        if reason is not None:
            self.release(model)
            raise ServingError(reason)
        return model

    def serve(self, others: Iterable[PublishedModel], split: TrafficSplit) -> None:
        """Replace the models served besides the server's own. A later poll confirms that all processes have switched."""
        self.metrics.live = self._models.route(others, split)

    def release(self, model: PublishedModel) -> None:
        """Free a prepared model that is not served."""
        self._models.remove(model)

    def mark_not_ready(self) -> None:
        """Report NOT_SERVING to health checks but keep serving, so that clients move to other servers."""
        with self._changed:
            self._update_orders(replace(self._orders, is_leaving=True))

    def stop(self, grace_s: float | None = None) -> bool:
        """Reject new requests, drain those in flight and stop all processes. Safe to call again.

        Returns whether all requests finished within `grace_s`, which defaults to the configured value.
        """
        grace_s = self.config.grace_s if grace_s is None else grace_s
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        self._broadcast(Stop(grace_s))
        with suppress(ValueError):
            reload_listeners.remove(self._request_reload)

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
        self._ports.release()
        atexit.unregister(self.stop)
        return all(slot.has_finished for slot in self._instances)

    def _running(self) -> list[ServingProcess]:
        """Return the running processes. The caller holds the lock of `_changed`."""
        return [slot.process for slot in self._instances if slot.process]

    def _exit_count(self) -> int:
        return sum(slot.exits for slot in self._instances)

    def _serving(self) -> list[ServingProcess]:
        """Return the processes of `serving_count`. The caller holds the lock of `_changed`."""
        should_listen = self._orders.should_listen
        return [
            process
            for process in self._running()
            if process.is_serving and (process.report.is_listening or not should_listen)
        ]

    def _are_all_serving(self) -> bool:
        return self.serving_count == len(self._instances)

    def _wait_for_step(self, is_done: Callable[[], bool], step: str) -> None:
        """Wait until the processes have completed a step of the start, or the server stops. Raises ServerStartError."""
        with self._changed:
            has_ended = self._changed.wait_for(
                lambda: self._stopping or self._fault or is_done(), START_S
            )
            if self._fault or not has_ended:
                raise ServerStartError(
                    self._fault or f"timed out waiting for the serving processes to {step}"
                )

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

    def _build_process_spec(self) -> ServingProcessSpec:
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
                port=self.port,
                http_port=self.http_port,
                metrics_port=None,
                processes=1,
                # Several children listen on the same port, but a sole child shares it only if the job does.
                shares_port=self.config.shares_port or not self.config.in_child,
            ),
            impressions=None if self._impressions is None else self._impressions.settings,
            orphaned_s=self._orphaned_s,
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
                process.heard_s = self._hang_watch.now_s
        except EOFError:
            if not slot.has_begun and self._fault is None:
                self._record_fault("a serving process exited while starting")
        finally:
            with self._changed:
                slot.process = None
                slot.exits += 1
                self._changed.notify_all()
            self._merged.retire_process(slot.number)
            channel.shutdown()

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
                with self._changed:
                    self._stopping |= not self._has_started  # a replacement would fail too
                    self._record_fault(reason)
            case ProcessReport():
                self._merged.update_process(slot.number, message.metrics)
                self._on_report(process, message)
            case Stopped(finished):
                slot.has_finished = finished

    def _on_report(self, process: ServingProcess, report: ProcessReport) -> None:
        with self._changed:
            previous = process.report
            process.report = report
            became_ready = report.is_ready and not previous.is_ready
            if became_ready:
                process.is_serving = True
            if became_ready and self._has_started:
                self._fault = None
            # The process may now listen, or apply a routing that has waited for a model.
            if became_ready or report.prepared != previous.prepared:
                self._update_orders(self._orders)
            self._changed.notify_all()

            began_listening = report.is_listening and not previous.is_listening
            if began_listening and self._are_all_serving():
                self._ports.mark_ready()
            failed = [model for model in self._models.routed if model.key in report.faults]

        for model in failed:
            self.on_model_fault(model, report.faults[model.key])
        if became_ready or began_listening:
            self.on_change()

    def _kill_hung_processes(self) -> None:
        """Kill the serving processes that hang, until shutdown. Their supervising threads start replacements."""
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: self._stopping, CHECK_EVERY_S):
                    return
                serving = [process for process in self._running() if process.is_serving]

            for process in self._hang_watch.find_hung(serving):
                logger.warning("a serving process of %s is not responding; killing it", self.target)
                process.kill()
                process.is_serving = False

    def _report_change(self) -> None:
        self.on_change()

    def _record_fault(self, reason: str) -> None:
        with self._changed:
            self._fault = reason
            self._changed.notify_all()
        # Before the first model, the fault is only recorded. start() raises it if it is still waiting.
        if self._predictor.replica.ready and not self._stopping:
            logger.warning("cannot start a serving process: %s", reason)

    # Sending the served state to all processes.

    def _publish(self, *, polls: bool = False) -> None:
        """Have a change sent to the processes. With `polls`, they also report. The caller holds the lock."""
        if polls:
            self._orders = replace(self._orders, poll=self._orders.poll + 1)
        self._revision += 1
        self._changed.notify_all()

    def _update_orders(self, orders: Orders) -> int:
        """Send these orders with a new poll, and return its number. The caller holds the lock of `_changed`."""
        self._orders = orders
        self._publish(polls=True)
        return self._orders.poll

    def _orders_for(self, process: ServingProcess) -> Orders:
        # Linux would route connections to a listening process before it can serve them.
        return self._orders if process.may_listen else replace(self._orders, should_listen=False)

    def _stale_processes(self) -> list[ServingProcess]:
        return [process for process in self._running() if process.revision != self._revision]

    def _publish_loop(self) -> None:
        """Send each change to every serving process, skipping states that are already outdated."""
        while not self._stopping:
            is_sent = self._send_next_state()
            if not is_sent:
                with self._changed:
                    self._changed.wait_for(lambda: self._stopping, _SLOW_S)

    def _send_next_state(self) -> bool:
        """Wait until processes are stale, and send them the current state. Return False if some must be tried again."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopping or self._stale_processes())
            if self._stopping:
                return True
            revision = self._revision
            stale = [(process, self._orders_for(process)) for process in self._stale_processes()]
            sender = StateSender(self._models.state(), [process.sent for process, _ in stale])

        for process, orders in stale:
            if sender.try_send(process.channel, process.sent, orders):
                process.revision = revision
        return all(process.revision == revision for process, _ in stale)

    def _request_reload(self) -> None:
        self._broadcast(Reload())

    def _broadcast(self, message: object) -> None:
        with self._changed:
            running = self._running()
        for process in running:
            process.try_send(message)
