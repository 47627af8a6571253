"""A request-serving process, which answers Predict requests from rows that its parent keeps up to date.

The child first sends ProcessStarted. For each model version, the parent sends the new memory segments
(SharedSegments), and then a ServedSet that refers to them. The child acknowledges only the first version. It also
reports its metrics regularly, which shows the parent that it does not hang. It replies to Stop with Stopped.
"""

from __future__ import annotations

import os
import signal
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.clock import SystemClock
from trilith.base.process_channel import ProcessChannel
from trilith.base.rpc.tracing import flush_traces, start_tracing
from trilith.base.watched_files import force_reload_all
from trilith.ps.deletions import Deletions
from trilith.ps.withdrawals import Withdrawals
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.impression_channel import send_impressions
from trilith.serving.multiprocess.process_messages import (
    FirstModelReceived,
    GetReady,
    Listen,
    MetricsReport,
    Poll,
    ProcessStarted,
    ProcessState,
    Reload,
    ServedSet,
    SharedSegments,
    StartFailed,
    Stop,
    Stopped,
    Withdraw,
)
from trilith.serving.multiprocess.shared_model import AttachedRows
from trilith.serving.multiprocess.shared_port import is_port_serving
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.freshness import ShardVersion
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.shard_set import ReplicaShard, ShardSet
from trilith.serving.replica.shard_tables import ShardTables
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.metrics import ServingMetrics
from trilith.serving.server.model_set import ModelSet
from trilith.serving.server.served_models import ServedModels
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.serving.config import ImpressionSettings, ServingConfig
    from trilith.serving.replica.row_store import TableStores

# How often metrics are sent to the parent process, which exports them.
_COUNT_S = 1.0
# How often an orphaned process checks whether a successor is serving.
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class ServingProcessSpec:
    """The configuration of a request-serving process, apart from the weights.

    name: The model's name in requests.
    model: Its name in model updates.
    tables: Row store factories.
    config: The server settings, with fixed ports.
    orphaned_s: How long to keep serving after the parent process dies, unless a new replica takes over the port. It is
        None for a replica's sole process.
    has_neighbors: Whether other replicas may be serving on the same port.
    """

    features: FeatureSpec
    make_model: Callable[[], Model]
    name: str
    model: str
    tables: Mapping[str, TableStores]
    config: ServingConfig
    impressions: ImpressionSettings | None
    orphaned_s: float | None
    has_neighbors: bool = False

    @property
    def is_only_process(self) -> bool:
        """Whether this is the only serving process of its replica."""
        return self.orphaned_s is None

    def predictor(self, replica: Replica) -> Predictor:
        return Predictor(self.features, self.make_model, replica, SystemClock(), name=self.name)


def warm_up_model(spec: ServingProcessSpec) -> None:
    """Warm up with an untrained model, so that processes forked later have the compiled code loaded.

    No server is started, because gRPC does not survive a fork.
    """
    stores = {name: replace(factory, shared=False) for name, factory in spec.tables.items()}
    shapes = spec.make_model().dense_shapes()
    dense = {name: np.zeros(variable.shape, np.float32) for name, variable in shapes.items()}
    version = ShardVersion(shard=0, generation=0, epoch=0, event_ts_us=0, sealed_us=0)
    shard = ReplicaShard(ShardTables(stores), dense, version)
    replica = Replica(spec.model, stores, SystemClock())
    replica.switch(ShardSet((shard,), stores))

    handlers = ModelHandlers(
        spec.predictor(replica),
        ServingMetrics(replica),
        SystemClock(),
        spec.config.max_candidates,
        spec.config.max_ids,
        lookup=spec.config.lookup,
    )
    handlers.warm_up_model()


class ServingChild:
    """One of a replica's serving processes, which serves until the parent process sends a Stop message.

    If the parent dies, the process keeps serving the current weights until a new replica takes over the port,
    for at most spec.orphaned_s.
    """

    def __init__(self, channel: ProcessChannel, spec: ServingProcessSpec) -> None:
        self._channel = channel
        self._spec = spec
        # The "parent" is the replica's main process, which created the channel, and not the fork server.
        self._parent = channel.creator_pid
        start_tracing(spec.config.tracing, spec.name)

        self._replica = Replica(spec.model, spec.tables, SystemClock())
        self._predictor = spec.predictor(self._replica)
        self._rows = AttachedRows()
        # The descriptors of the memory segments that have arrived for the next model version, by segment.
        self._files: dict[int, int] = {}
        # The descriptor of the socket for impressions, if any, which the first message passes to the parent.
        self._for_parent: list[int] = []
        # Whether a Poll has caused a report in this interval. Only a SoleChild is polled.
        self._was_polled = False

        sink = None
        if spec.impressions is not None:
            ours, theirs = ProcessChannel.pair()
            self._for_parent.append(theirs.detach())
            sink = ImpressionSink(spec.impressions, partial(send_impressions, ours))
        self._server = PredictServer(
            self._predictor, SystemClock(), spec.config, sink, is_warmed_up=not spec.is_only_process
        )

    def run(self) -> None:
        """Handle the parent process's messages until Stop."""
        channel = self._channel
        try:
            channel.send(ProcessStarted(), self._for_parent)
            for file in self._for_parent:
                os.close(file)
            threading.Thread(target=self._report_loop, daemon=True).start()

            while True:
                message, files = channel.receive()
                match message:
                    case SharedSegments(numbers):
                        self._files.update(zip(numbers, files, strict=True))
                    case Stop(grace_s):
                        finished = self._server.stop(grace_s)
                        self._send_report()
                        flush_traces()
                        channel.send(Stopped(finished))
                        return
                    case _:
                        self._handle_command(message)
        except ServerStartError as error:
            channel.send(StartFailed(str(error)))
        except EOFError, OSError:  # the parent has died
            if self._replica.ready:
                self._serve_after_parent_exit()

    def _handle_command(self, message: object) -> None:
        match message:
            case ServedSet(shards):
                is_first = not self._replica.ready
                self._replica.switch(self._rows.shard_set(list(shards), self._files))
                # The segments are mapped now, and stay so without these descriptors.
                while self._files:
                    _, descriptor = self._files.popitem()
                    os.close(descriptor)
                if is_first:
                    self._on_first_model()
                    self._channel.send(FirstModelReceived())
            case Withdrawals():
                self._predictor.withdrawals.update(message)
            case Deletions():
                self._replica.forget(self._spec.features, message)
            case Withdraw():
                self._server.mark_not_ready()

    def _on_first_model(self) -> None:
        """Listen only now, because Linux would route connections here before they can be served."""
        if self._spec.has_neighbors:
            # The others can take the requests until this process has loaded its catalog.
            try:
                self._server.warm_up()
            except Exception as error:
                raise ServerStartError(f"the model failed to warm up: {error}") from error
        self._server.start()

    def _report_loop(self) -> None:
        """Send a report in each interval until the server stops, unless a Poll has already caused one."""
        with suppress(OSError):
            while not self._server.wait(_COUNT_S):
                if not self._was_polled:
                    self._send_report()
                self._was_polled = False

    def _send_report(self) -> None:
        self._channel.send(MetricsReport(list(self._server.metrics.registry.collect())))

    def _serve_after_parent_exit(self) -> None:
        """Keep serving after the parent process dies, until a new replica takes over or a timeout passes."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # no parent is left to stop this process
        clock = SystemClock()
        config = self._spec.config
        until_s = clock.monotonic_s() + (self._spec.orphaned_s or 0.0)
        while clock.monotonic_s() < until_s:
            if is_port_serving(config.host, config.port, not_by=self._parent):
                break
            self._server.wait(_POLL_S)
        self._server.stop()


class SoleChild(ServingChild):
    """The only serving process of a replica. `sole_process` is the parent's side.

    It listens when it is told to, loads other jobs' models, and exits with its parent.
    """

    def __init__(self, channel: ProcessChannel, spec: ServingProcessSpec) -> None:
        threading.Thread(target=_exit_with_parent, args=(channel,), daemon=True).start()
        super().__init__(channel, spec)
        self._report_lock = threading.Lock()
        self._last_poll_number = 0
        self._is_listening = False
        self._models = ModelSet(
            self._predictor,
            self._server,
            SystemClock(),
            lambda: self._send_report(has_changed=True),
        )

    def _handle_command(self, message: object) -> None:
        match message:
            case Poll(number):
                self._last_poll_number = number
                self._was_polled = True
                self._send_report()
            case ServedModels():
                self._models.set_desired_models(message)
            case GetReady():
                self._server.warm_up()
            case Listen() if not self._is_listening:
                self._is_listening = True
                self._server.start()
            case Reload():
                force_reload_all()
            case _:
                super()._handle_command(message)

    def _on_first_model(self) -> None:
        """Do nothing, because the parent decides when to listen."""

    def _send_report(self, *, has_changed: bool = False) -> None:
        with self._report_lock, suppress(OSError):
            # The number is read first, so that the rest is at least as new as that poll.
            polled = self._last_poll_number
            models = self._models
            metrics = list(self._server.metrics.registry.collect())
            self._channel.send(
                ProcessState(
                    polled, metrics, models.report(), models.is_loading_external_model, has_changed
                )
            )

    def _serve_after_parent_exit(self) -> None:
        """Do nothing, so that a restarted job finds its ports free."""


def _exit_with_parent(channel: ProcessChannel) -> None:
    """Exit as soon as the parent process does, even if the main thread is compiling or draining requests."""
    channel.wait_closed()
    os._exit(1)
