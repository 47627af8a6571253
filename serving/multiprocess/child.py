"""A request-serving process, which answers Predict requests from rows that its parent keeps up to date."""

from __future__ import annotations

import os
import queue
import signal
import threading
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.allocator import return_freed_memory
from trilith.base.clock import SystemClock
from trilith.base.rpc.tracing import start_tracing
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.process_messages import (
    Begun,
    ImpressionBatch,
    MetricsReport,
    ServedSet,
    Serving,
    SharedSegments,
    StartFailed,
    Stop,
    Stopped,
    Withdraw,
    Written,
)
from trilith.serving.multiprocess.shared_model import AttachedRows
from trilith.serving.multiprocess.shared_port import is_served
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
    from collections.abc import Callable, Mapping

    import pyarrow as pa

    from trilith.base.process_channel import ProcessChannel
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

    name: The model's name in requests. model: Its name in model updates. tables: Row store factories.
    config: The server settings, with a shared port. orphaned_s: How long to keep serving after the parent
        process dies, unless a new replica takes over the port.
    """

    features: FeatureSpec
    make_model: Callable[[], Model]
    name: str
    model: str
    tables: Mapping[str, TableStores]
    config: ServingConfig
    impressions: ImpressionSettings | None
    orphaned_s: float

    def predictor(self, replica: Replica) -> Predictor:
        return Predictor(self.features, self.make_model, replica, SystemClock(), name=self.name)


def warm_up_model(spec: ServingProcessSpec) -> None:
    """Warm up with an untrained model, so that processes forked later have the compiled code loaded.

    No server is started, because gRPC does not survive a fork.
    """
    stores = {name: replace(made, shared=False) for name, made in spec.tables.items()}
    shapes = spec.make_model().dense_shapes()
    dense = {name: np.zeros(one.shape, np.float32) for name, one in shapes.items()}
    shard = ReplicaShard(ShardTables(stores), dense, ShardVersion(0, 0, 0, 0, 0))
    replica = Replica(spec.model, stores, SystemClock())
    replica.switch(ShardSet((shard,), stores))
    limits = (spec.config.max_candidates, spec.config.max_ids)
    ModelHandlers(
        spec.predictor(replica), ServingMetrics(replica), SystemClock(), *limits
    ).warm_up_model()


def respond(channel: ProcessChannel, spec: ServingProcessSpec) -> None:
    """Serve requests in a child process until the parent process sends a Stop message over `channel`.

    If the parent dies, keep serving the current weights until a new replica takes over the port, for at most
    spec.orphaned_s.
    """
    parent = channel.maker
    return_freed_memory()
    start_tracing(spec.config.tracing, spec.name)
    replica = Replica(spec.model, {}, SystemClock())
    written: queue.SimpleQueue[str | None] = queue.SimpleQueue()

    def write(records: pa.RecordBatch) -> None:
        channel.send(ImpressionBatch(records))
        error = written.get()
        if error is not None:
            raise OSError(error)

    sink = None if spec.impressions is None else ImpressionSink(spec.impressions, write)
    server = PredictServer(
        spec.predictor(replica), SystemClock(), spec.config, sink, is_warmed_up=True
    )
    try:
        channel.send(Begun())
        threading.Thread(target=_count, args=(channel, server), daemon=True).start()
        _obey(channel, replica, server, written)
    except ServerStartError as error:
        channel.send(StartFailed(str(error)))
    except (EOFError, OSError):
        written.put("the process that writes impressions has died")
        if replica.ready:
            _outlive(server, spec, parent)


def _obey(
    channel: ProcessChannel,
    replica: Replica,
    server: PredictServer,
    written: queue.SimpleQueue[str | None],
) -> None:
    """Handle the parent process's messages until Stop. Raises EOFError or OSError if the parent dies.

    The server starts listening only once it has a model, which may raise ServerStartError. Otherwise Linux
    would route connections to this process before it can serve them.
    """
    rows, files = AttachedRows(), dict[int, int]()
    while True:
        message, more = channel.receive()
        match message:
            case SharedSegments(numbers):
                files.update(zip(numbers, more, strict=True))
            case ServedSet(shards):
                is_first = not replica.ready
                replica.switch(rows.shard_set(list(shards), files))
                while files:
                    os.close(files.popitem()[1])
                if is_first:
                    server.start()
                    channel.send(Serving())
            case Written(error):
                written.put(error)
            case Withdraw():
                server.withdraw()
            case Stop(grace_s):
                channel.send(Stopped(server.stop(grace_s)))
                return


def _count(channel: ProcessChannel, server: PredictServer) -> None:
    with suppress(OSError):
        while not server.wait(_COUNT_S):
            channel.send(MetricsReport(list(server.metrics.registry.collect())))


def _outlive(server: PredictServer, spec: ServingProcessSpec, parent: int) -> None:
    """Keep serving after the parent process dies, until a new replica takes over or a timeout passes."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # no parent is left to stop this process
    clock = SystemClock()
    until_s = clock.monotonic_s() + spec.orphaned_s
    host, port = spec.config.host, spec.config.port
    while clock.monotonic_s() < until_s and not is_served(host, port, not_by=parent):
        server.wait(_POLL_S)
    server.stop()
