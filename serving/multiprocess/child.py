"""A request-serving process, which answers Predict requests from rows that its parent keeps up to date.

The child first sends ProcessStarted. The parent then sends each change of its state (`state_sender`), followed by
Orders, to which the child replies with a ProcessReport. The child also reports regularly, which shows the parent that it
does not hang. It replies to Stop with Stopped.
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
from trilith.model.errors import MissingExtraError
from trilith.ps.deletions import Deletions
from trilith.ps.withdrawals import Withdrawals
from trilith.serving.background_task import BackgroundTask
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.child_models import ChildModels
from trilith.serving.multiprocess.impression_channel import send_impressions
from trilith.serving.multiprocess.process_messages import (
    AddModel,
    Orders,
    ProcessReport,
    ProcessStarted,
    Reload,
    RemoveModel,
    Routing,
    ServedSet,
    SharedSegments,
    StartFailed,
    Stop,
    Stopped,
)
from trilith.serving.multiprocess.shared_port import is_port_serving
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.freshness import ShardVersion
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.shard_set import ReplicaShard, ShardSet
from trilith.serving.replica.shard_tables import ShardTables
from trilith.serving.server.handlers import ModelHandlers
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.metrics import ServingMetrics
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.serving.config import ImpressionSettings, ServingConfig
    from trilith.serving.replica.row_store import TableStores

# How often metrics are sent to the parent process, which exports them.
_COUNT_S = 1.0
# How often an orphaned process checks whether a successor is serving.
_POLL_S = 0.1
# How long the process waits for its item catalogs to catch up, when the parent asks.
_CATALOG_S = 600.0


@dataclass(frozen=True, slots=True)
class ServingProcessSpec:
    """The configuration of a request-serving process, apart from the weights.

    name: The model's name in requests.
    model: Its name in model updates.
    tables: Row store factories.
    config: The server settings, with fixed ports.
    orphaned_s: How long to keep serving after the parent process dies, unless a new replica takes over the port. It is
        None for a replica's sole process, which exits with its parent.
    """

    features: FeatureSpec
    make_model: Callable[[], Model]
    name: str
    model: str
    tables: Mapping[str, TableStores]
    config: ServingConfig
    impressions: ImpressionSettings | None
    orphaned_s: float | None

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
    if spec.config.modules:
        # Otherwise a challenger would make every process import PyTorch, which stalls its requests for a second.
        from trilith.model.models.pytorch.module import import_torch

        with suppress(MissingExtraError):  # a text encoder may need no PyTorch
            import_torch()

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
        if spec.is_only_process:
            threading.Thread(target=_exit_with_parent, args=(channel,), daemon=True).start()
        self._channel = channel
        self._spec = spec
        # The "parent" is the replica's main process, which created the channel, and not the fork server.
        self._parent = channel.creator_pid
        start_tracing(spec.config.tracing, spec.name)

        # The descriptor of the socket for impressions, if any, which the first message passes to the parent.
        self._for_parent: list[int] = []
        sink = None
        if spec.impressions is not None:
            ours, theirs = ProcessChannel.pair()
            self._for_parent.append(theirs.detach())
            sink = ImpressionSink(spec.impressions, partial(send_impressions, ours))

        self._predictor = spec.predictor(Replica(spec.model, spec.tables, SystemClock()))
        self._server = PredictServer(
            self._predictor, SystemClock(), spec.config, sink, is_warmed_up=not spec.is_only_process
        )
        self._models = ChildModels(self._predictor, self._server, self._send_report)

        # The fields of the next report. The catalog task writes `_catalog_poll`, and the main thread the others.
        self._poll = 0
        self._catalog_poll = 0
        self._is_ready = False
        self._is_listening = False

        self._has_warmed_up = False
        self._requested_catalog_poll = 0
        self._catalog_task = BackgroundTask("item catalogs")
        self._report_lock = threading.Lock()
        # Whether Orders have caused a report in this interval.
        self._was_polled = False

    def run(self) -> None:
        """Handle the parent process's messages until Stop."""
        channel = self._channel
        try:
            channel.send(ProcessStarted(), self._for_parent)
            for file in self._for_parent:
                os.close(file)
            threading.Thread(target=self._report_loop, daemon=True).start()

            message, files = channel.receive()
            while not isinstance(message, Stop):
                self._handle_message(message, files)
                message, files = channel.receive()

            finished = self._server.stop(message.grace_s)
            self._send_report()
            flush_traces()
            channel.send(Stopped(finished))
        except ServerStartError as error:
            channel.send(StartFailed(str(error)))
        except EOFError, OSError:  # the parent has died
            if self._is_listening and self._spec.orphaned_s is not None:
                self._serve_after_parent_exit(self._spec.orphaned_s)

    def _handle_message(self, message: object, files: Sequence[int]) -> None:
        match message:
            case SharedSegments():
                self._models.receive_segments(message, files)
            case ServedSet():
                self._models.switch(message)
            case Orders():
                self._follow_orders(message)
                self._was_polled = True
                self._send_report()
            case Withdrawals():
                self._predictor.withdrawals.update(message)
            case Deletions():
                self._models.forget(message)
            case AddModel():
                self._models.add(message)
            case RemoveModel(key):
                self._models.remove(key)
            case Routing():
                self._models.set_routing(message)
            case Reload():
                force_reload_all()

    def _follow_orders(self, orders: Orders) -> None:
        """Follow the orders as far as the models allow. The parent sends new ones when a model has warmed up."""
        if orders.is_leaving:
            self._server.mark_not_ready()
        if not self._models.apply_routing():
            return

        has_own_model = self._predictor.replica.ready
        if orders.should_warm_up and has_own_model and not self._has_warmed_up:
            self._warm_up()
        self._is_ready = has_own_model
        if orders.should_listen and not self._is_listening:
            self._server.start()
            self._is_listening = True

        self._poll = orders.poll
        if orders.catalog_poll > self._requested_catalog_poll:
            self._requested_catalog_poll = orders.catalog_poll
            self._catalog_task.submit(partial(self._confirm_catalogs, orders.catalog_poll))

    def _warm_up(self) -> None:
        try:
            self._server.warm_up()
        except Exception as error:
            raise ServerStartError(f"the model failed to warm up: {error}") from error
        self._has_warmed_up = True

    def _confirm_catalogs(self, catalog_poll: int) -> None:
        if self._server.wait_current(_CATALOG_S):
            self._catalog_poll = catalog_poll
            self._send_report()

    def _report_loop(self) -> None:
        """Send a report in each interval until the server stops, unless Orders have already caused one."""
        while not self._server.wait(_COUNT_S):
            if not self._was_polled:
                self._send_report()
            self._was_polled = False

    def _send_report(self) -> None:
        """Send the process's state, unless the parent has died. Thread-safe."""
        with self._report_lock, suppress(OSError):
            # The number is read first, so that the rest is at least as new as that poll.
            poll = self._poll
            prepared, faults = self._models.outcomes()
            report = ProcessReport(
                metrics=list(self._server.metrics.registry.collect()),
                poll=poll,
                catalog_poll=self._catalog_poll,
                is_ready=self._is_ready,
                is_listening=self._is_listening,
                prepared=frozenset(prepared),
                faults=faults,
            )
            self._channel.send(report)

    def _serve_after_parent_exit(self, orphaned_s: float) -> None:
        """Keep serving after the parent process dies, until a new replica takes over or a timeout passes."""
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # no parent is left to stop this process
        clock = SystemClock()
        config = self._spec.config
        until_s = clock.monotonic_s() + orphaned_s
        while clock.monotonic_s() < until_s:
            if is_port_serving(config.host, config.port, not_by=self._parent):
                break
            self._server.wait(_POLL_S)
        self._server.stop()


def _exit_with_parent(channel: ProcessChannel) -> None:
    """Exit as soon as the parent does, even during a compilation or a drain, so that a restart finds its ports free."""
    channel.wait_closed()
    os._exit(1)
