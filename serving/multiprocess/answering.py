"""A process that answers Predict calls from rows that another process keeps current."""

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
    Counted,
    Failed,
    Memories,
    ServedSet,
    Serving,
    Shown,
    Stop,
    Stopped,
    Withdraw,
    Written,
)
from trilith.serving.multiprocess.shared_model import AttachedRows
from trilith.serving.multiprocess.shared_port import is_answered
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.freshness import ShardVersion
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.shard_set import ReplicaShard, ShardSet
from trilith.serving.replica.shard_tables import ShardTables
from trilith.serving.server.answers import ModelAnswers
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

# How often counts are sent to the process that exports them.
_COUNT_S = 1.0
# How often a process whose parent is gone looks for its successor.
_LOOK_S = 0.1


@dataclass(frozen=True, slots=True)
class AnsweringSpec:
    """What an answering process needs to know, besides the weights.

    name: what requests call the model; model: what blocks call it. tables: makes their stores. config: of its server; the
    port is one that it shares. orphaned_s: how long it answers after the process that applies blocks has died, unless a new
    one has taken over.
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


def rehearse(spec: AnsweringSpec) -> None:
    """Predict with a model that has learned nothing, so that its code is there in all processes forked later.

    Without a server: gRPC does not survive a fork.
    """
    stores = {name: replace(made, shared=False) for name, made in spec.tables.items()}
    shapes = spec.make_model().dense_shapes()
    dense = {name: np.zeros(one.shape, np.float32) for name, one in shapes.items()}
    shard = ReplicaShard(ShardTables(stores), dense, ShardVersion(0, 0, 0, 0, 0))
    replica = Replica(spec.model, stores, SystemClock())
    replica.switch(ShardSet((shard,), stores))
    limits = (spec.config.max_candidates, spec.config.max_ids)
    ModelAnswers(
        spec.predictor(replica), ServingMetrics(replica), SystemClock(), *limits
    ).rehearse()


def answer(channel: ProcessChannel, spec: AnsweringSpec) -> None:
    """Answer calls until told to stop. channel: to the process that applies blocks.

    If that dies, calls are answered with the weights there are: until the processes of its successor answer, but no longer
    than spec.orphaned_s.
    """
    parent = channel.maker
    return_freed_memory()
    start_tracing(spec.config.tracing, spec.name)
    replica = Replica(spec.model, {}, SystemClock())
    written: queue.SimpleQueue[str | None] = queue.SimpleQueue()

    def write(records: pa.RecordBatch) -> None:
        channel.send(Shown(records))
        error = written.get()
        if error is not None:
            raise OSError(error)

    sink = None if spec.impressions is None else ImpressionSink(spec.impressions, write)
    server = PredictServer(
        spec.predictor(replica), SystemClock(), spec.config, sink, is_rehearsed=True
    )
    try:
        channel.send(Begun())
        threading.Thread(target=_count, args=(channel, server), daemon=True).start()
        _obey(channel, replica, server, written)
    except ServerStartError as error:
        channel.send(Failed(str(error)))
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
    """Do what the process that applies blocks says.

    It listens from the first model on: else Linux would give it connections while others could answer. Returns after a stop.
    Raises EOFError or OSError if that process has died, ServerStartError.
    """
    rows, files = AttachedRows(), dict[int, int]()
    while True:
        message, more = channel.receive()
        match message:
            case Memories(numbers):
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
            channel.send(Counted(list(server.metrics.registry.collect())))


def _outlive(server: PredictServer, spec: AnsweringSpec, parent: int) -> None:
    """Answer until others do than those of the parent, which is dead, or for a while; then end in order."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # nobody else will end this process
    clock = SystemClock()
    until_s = clock.monotonic_s() + spec.orphaned_s
    host, port = spec.config.host, spec.config.port
    while clock.monotonic_s() < until_s and not is_answered(host, port, not_by=parent):
        server.wait(_LOOK_S)
    server.stop()
