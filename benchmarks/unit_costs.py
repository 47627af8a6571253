"""Measure the CPU time and bytes of one example, call, row and parameter, for benchmarks.sizing.

A real worker trains the job of benchmarks.cluster on real shard servers in another process, over loopback.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from unittest import mock

import numpy as np

from benchmarks import dense, joiner
from benchmarks.cluster import BATCH, JOB, write_log
from benchmarks.harness import notify
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.job_processes import make_worker
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.block.block import Cursor
from trilith.ps.block.codec import encode_block
from trilith.ps.kernels import index
from trilith.ps.kernels.layout import row_layout
from trilith.ps.net import messages
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.store.compaction import compact
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.opening import open_location
from trilith.serving.replica.served_blocks import build_replica, replication_selection
from trilith.worker.reporting.heartbeat import Assignment, DesiredWorkerState

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.plan import Plan
    from trilith.worker.reporting.heartbeat import WorkerHeartbeat

_TOKEN = "benchmark"  # noqa: S105  # the servers listen on loopback
_WARM_UP_BATCHES = 4
_DEADLINE_S = 120.0


@dataclass(frozen=True, slots=True)
class UnitCosts:
    """CPU seconds and bytes. A row of a block is one that changed in the block's epoch."""

    # For each example, with one shard.
    worker_example_s: float
    shard_example_s: float
    wire_example_bytes: float
    rows_per_example: float
    # For each batch and each further shard: one pull and one push.
    worker_call_s: float
    shard_call_s: float
    # In memory, with the index.
    shard_row_bytes: float
    replica_row_bytes: float
    # For each row of a block. feed: sending it to one replica. replica: receiving and applying it.
    block_row_bytes: float
    served_row_bytes: float
    seal_row_s: float
    save_row_s: float
    feed_row_s: float
    replica_row_s: float
    # For each byte that a compaction reads.
    compact_byte_s: float
    # Of the shard that holds a dense parameter, for each batch.
    shard_parameter_s: float
    # For each impression or action, with durable state.
    joiner_event_s: float


class _Shards:
    """The shard servers of the child process, which has one instance at a time."""

    current: _Shards | None = None

    def __init__(self, job: JobText) -> None:
        plan = job.config()
        assert plan.store is not None  # noqa: S101  # the job has one
        self._location = open_location(plan.store.url)
        self._stack = ExitStack()
        self._servers = []
        self.addresses = []
        for spec in plan.shards:
            server = ShardServer(
                "bench",
                open_store=lambda: self._location,
                connect=_unsupported,
                clock=SystemClock(),
            )
            server.restore(1, spec, len(plan.shards), None)
            server.lead(1, 1, epoch=0)
            self._servers.append(server)
            self.addresses.append(
                self._stack.enter_context(ShardDataServer(server, token=_TOKEN)).address
            )
        self._saved: list[Cursor] = []

    def seal(self) -> None:
        self._servers[0].seal(1, len(self._saved) + 1, 0)

    def save(self) -> int:
        saved = self._servers[0].save(1, self._saved[-1] if self._saved else Cursor(0, 0))
        self._saved.append(saved.head.cursor)
        return saved.n_bytes

    def compact(self) -> None:
        compact(self._location, ShardChain(0, None, tuple(self._saved)), memory_bytes=1 << 30)

    def close(self) -> None:
        self._stack.close()


def _unsupported(*_: object) -> NoReturn:
    raise NotImplementedError("these shards have no standbys")


def _start(job: JobText) -> list[str]:
    if _Shards.current is not None:
        _Shards.current.close()
    _Shards.current = _Shards(job)
    return _Shards.current.addresses


def _timed(method: str) -> tuple[float, Any]:
    began_s = time.process_time()
    result = getattr(_Shards.current, method)()
    return time.process_time() - began_s, result


@dataclass
class _Training:
    """Stands in for the coordinator, and samples both processes after each batch."""

    desired: DesiredWorkerState
    child: ProcessPoolExecutor
    batches: int
    stop: threading.Event = field(default_factory=threading.Event)
    error: Exception | None = None
    counts: list[int] = field(default_factory=lambda: [0, 0])
    samples: list[tuple[float, ...]] = field(default_factory=list)
    trained: int = 0

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        if heartbeat.phase in ("failed", "finished"):
            self.error = heartbeat.error
            self.stop.set()
        return self.desired

    def on_batch(self, *_: object) -> None:
        self.trained += 1
        if self.trained in (_WARM_UP_BATCHES, _WARM_UP_BATCHES + self.batches):
            shards_s = self.child.submit(time.process_time).result()
            self.samples.append((time.process_time(), shards_s, *self.counts))
        if len(self.samples) > 1:
            self.stop.set()

    def counting(self, name: str) -> Any:
        """Return a patch that counts the array bytes of one kind of message, and the rows of pulls."""
        original: Callable[..., Any] = getattr(messages, name)

        def counted(*args: Any, **named: Any) -> Any:
            result = original(*args, **named)
            if name.endswith("request"):
                arrays = result[1][1::2]
            else:
                arrays = [*result.rows.values(), *result.dense.values()]
            self.counts[0] += sum(array.nbytes for array in arrays)
            if name == "encode_pull_request":
                self.counts[1] += sum(map(len, args[0].values()))
            return result

        return mock.patch.object(messages, name, counted)


def _connect(leader: Leader, shards: int) -> RemoteShard:
    return RemoteShard(
        leader.address,
        leader.shard,
        shards,
        token=_TOKEN,
        clock=SystemClock(),
        deadline_s=_DEADLINE_S,
    )


def _train(
    plan: Plan, leaders: tuple[Leader, ...], child: ProcessPoolExecutor, batches: int
) -> list[float]:
    """Return the worker's CPU seconds, those of all shards, the bytes and the rows of a batch."""
    assignment = Assignment(1, tuple(plan.source.partitions()), {})
    training = _Training(
        DesiredWorkerState(RoutingTable((1, 1), leaders), assignment), child, batches
    )
    worker = make_worker(
        plan,
        0,
        workers=1,
        staleness=plan.cluster.staleness,
        connect=_connect,
        coordination=training,
        clock=SystemClock(),
        node="here",
        on_batch=training.on_batch,
    )
    with ExitStack() as stack:
        for name in ("encode_pull_request", "decode_pull_response", "encode_push_request"):
            stack.enter_context(training.counting(name))
        worker.run(training.stop)
    if len(training.samples) <= 1:
        raise RuntimeError("the worker did not train all batches") from training.error
    costs: list[float] = (np.diff(training.samples, axis=0)[0] / batches).tolist()
    return costs


def _block_costs(
    plan: Plan, leader: Leader, child: ProcessPoolExecutor, train: Callable[[], object]
) -> dict[str, float]:
    """Seal, save, send and apply the blocks of one shard. The first block warms up, and the second is measured."""
    replica, cursor, stored_bytes = build_replica(plan.shards, SystemClock()), Cursor(0, 0), 0
    with closing(_connect(leader, 1)) as handle:
        for turn in range(2):
            if turn:
                train()
            seal_s, _ = child.submit(_timed, "seal").result()
            save_s, block_bytes = child.submit(_timed, "save").result()
            shard_s, own_s = child.submit(time.process_time).result(), time.process_time()
            (block,) = handle.read(cursor, 0.0, replication_selection(plan.shards))
            replica.apply(block)
            own_s = time.process_time() - own_s
            shard_s = child.submit(time.process_time).result() - shard_s
            compact_s, _ = child.submit(_timed, "compact").result()
            cursor, stored_bytes = block.cursor, stored_bytes + block_bytes
    rows = sum(len(table.fids) for table in block.tables.values())
    return {
        "block_row_bytes": block_bytes / rows,
        "served_row_bytes": len(encode_block(block)) / rows,
        "seal_row_s": seal_s / rows,
        "save_row_s": save_s / rows,
        "feed_row_s": shard_s / rows,
        "replica_row_s": own_s / rows,
        "compact_byte_s": compact_s / stored_bytes,
    }


def _data_path(folder: Path, batches: int, counts: tuple[int, ...]) -> dict[str, float]:
    (folder / "job.yaml").write_text(JOB.format(folder=folder, batch=BATCH))
    # The worker runs twice on one shard, and reads ahead.
    write_log(folder, 2 * (batches + 3 * _WARM_UP_BATCHES) * BATCH)
    by_shards = {}
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        for shards in counts:
            job = JobText.read(folder / "job.yaml", spread=ProcessCounts(shards=shards))
            addresses, plan = child.submit(_start, job).result(), job.plan()
            leaders = tuple(Leader(shard, at, 1) for shard, at in enumerate(addresses))
            train = partial(_train, plan, leaders, child, batches)
            by_shards[shards] = found = train()
            notify(
                f"{shards:3} shards: a batch takes {1e3 * found[0]:.0f} ms of the worker's CPU and "
                f"{1e3 * found[1]:.0f} ms of all shards'"
            )
            if shards == 1:
                blocks = _block_costs(plan, leaders[0], child, train)
        child.submit(_timed, "close").result()
    worker_s, shard_s, wire_bytes, rows = by_shards[1]
    most, table = max(counts), plan.shards[0].tables[0]
    row_bytes = 4 * row_layout(table.width, table.state_width).stride + index.BYTES_PER_ROW
    return {
        "worker_example_s": worker_s / BATCH,
        "shard_example_s": shard_s / BATCH,
        "wire_example_bytes": wire_bytes / BATCH,
        "rows_per_example": rows / BATCH,
        "worker_call_s": (by_shards[most][0] - worker_s) / (most - 1),
        "shard_call_s": (by_shards[most][1] - shard_s) / (most - 1),
        "shard_row_bytes": row_bytes,
        "replica_row_bytes": 4 * row_layout(table.width, 0).stride + index.BYTES_PER_ROW,
        **blocks,
    }


def measure(*, quick: bool) -> UnitCosts:
    """Measure all unit costs."""
    with tempfile.TemporaryDirectory(prefix="bench-sizing-") as folder:
        costs = _data_path(Path(folder), *((4, (1, 8)) if quick else (24, (1, 16, 64))))
    notify("a large dense model on 4 shards")
    metrics = dense.measure(4, 2 if quick else 5)
    # A float32 travels each way for each parameter.
    parameters = metrics["shard_mb_4"] * 1e6 / 8
    notify("the joiner")
    joiner.spilled_events_per_s(2)
    return UnitCosts(
        **costs,
        shard_parameter_s=metrics["shard_cpu_ms_4"] / 1e3 / parameters,
        joiner_event_s=1 / joiner.spilled_events_per_s(10 if quick else 100, time.process_time),
    )
