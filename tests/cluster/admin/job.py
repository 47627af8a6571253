"""A job that records its calls, and answers with values that differ from each other."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from trilith.cluster.coordinator.reports import (
    Checkpoint,
    FailoverReport,
    GuardStatus,
    JobStatus,
    ModelScore,
    Operation,
    PruneReport,
    ReshardReport,
    RollbackReport,
    ScaleReport,
    ServedModel,
    Trainer,
)
from trilith.ps.status import (
    InspectedRow,
    InspectedSlot,
    ReplicaStatus,
    ShardStatus,
    StoreStatus,
    TableStatus,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.reports import Pausable
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.records.serving_record import ModelSource

DEADLINE_S = 60.0
TOKEN = "a-token-of-the-test"  # noqa: S105

STORE = StoreStatus(
    url="file:///data/clicks",
    state="failing",
    committed_epoch=1200,
    committed_us=1_700_003_590_000_000,
    checkpoints=40,
    stored_bytes=5_000_000_000,
    compacting=True,
    last_error="slow disk",
)

MODELS = [
    ServedModel("clicks", "live", 0.95, 2, 2, 0.0, 1.5, 950, None, ModelScore(9, 0.5, 0.7, 1.1)),
    ServedModel(
        "other",
        "candidate",
        0.05,
        1,
        2,
        2.5,
        3.5,
        50,
        "slow",
        ModelScore(9, None, None, None, -1, 2),
        Trainer("other", "/data/other", "vanished", "ml-2", 4712, 13.5),
    ),
    ServedModel(
        "new", "candidate", 0.0, 0, 2, None, None, 0, trainer=Trainer("new", "s3://new", "unknown")
    ),
]
OPERATION = Operation(
    "reshard to 3", "room for shard 2: 1 × 1 CPU; free: nothing", 1_700_003_000_000_000, True
)

STATUS = JobStatus(
    job="clicks",
    model="clicks-9f3a",
    version="0.1.0",
    pid=4711,
    host="ranker-1",
    started_us=1_700_000_000_000_000,
    now_us=1_700_003_600_000_000,
    state="training",
    paused=("publishing",),
    generation=3,
    epoch=1207,
    examples=123_456_789,
    examples_per_s=45_678.5,
    event_ts_us=1_699_999_999_000_000,
    metrics={"auc": 0.75, "window_auc": None},
    quarantined={"not a number": 12, "no label": 3},
    skips={"clicks/0": ((100, 200), (300, 400))},
    shards=(
        ShardStatus(
            0, 3, 1207, 11, {"clicks/0": 5_000, "clicks/1": 6_000}, 70, 1 << 20, 9, 1, 1206
        ),
        ShardStatus(
            1, 3, 1206, 12, {"clicks/0": 4_000, "clicks/1": 7_000}, 71, 1 << 21, 8, 0, None
        ),
    ),
    replicas=(
        ReplicaStatus("127.0.0.1:8500", True, (1207, 1206), (3, 3), 141, 0.25, 1.5, None, 9.5, 77),
        ReplicaStatus("127.0.0.1:8501", False, (), (), 0, None, None, "no base yet"),
    ),
    store=STORE,
    guard=GuardStatus(
        "holding", ("positive labels: 93.0%, usually 5.1%",), 1_700_003_000_000_000, 1100
    ),
    models=tuple(MODELS),
    operations=(OPERATION, Operation("prune", None, 1_700_003_000_000_001, False)),
)

BARE = replace(
    STATUS,
    metrics={},
    quarantined={},
    skips={},
    paused=(),
    shards=(),
    replicas=(),
    store=None,
    guard=None,
    models=(),
    operations=(),
)

TABLES = [
    TableStatus(
        name="users",
        width=16,
        state_width=16,
        optimizer="adagrad",
        initializer="uniform 0.01",
        row_bytes=192,
        rows=141,
        rows_by_shard=(70, 71),
        capacity_rows=1_000,
        rows_admitted=200,
        rows_expired=50,
        rows_evicted=9,
        occurrences_refused=7,
        allocated_bytes=3 << 20,
        slots={3: "ttl 7 d", 5: "seen 3 times"},
    ),
    TableStatus(
        name="items",
        width=8,
        state_width=0,
        optimizer="sgd",
        initializer="zeros",
        row_bytes=64,
        rows=5,
        rows_by_shard=(5, 0),
        capacity_rows=None,
        rows_admitted=5,
        allocated_bytes=1 << 20,
        slots={4: "all"},
    ),
]

FID = (3 << 48) | 42
ROW = InspectedRow("users", FID, 3, 1, 700, True, 1_600_000, 1_700_000, (0.5, -1.25), (2.0,), 9)
ABSENT = InspectedRow("users", FID + 1, 3, 0, 5, False, None, None, (0.0,), (), None)
SLOT = InspectedSlot("users", 3, "ttl 7 d", 141, 1_500_000, 1_600_000, (ROW,))

CHECKPOINTS = [
    Checkpoint(1100, 2, 1_700_000_100_000_000, 90, 2, {"clicks/0": 3_000}, 120, 4_096, True, "v1"),
    Checkpoint(1200, 3, 1_700_003_590_000_000, 99, 2, {"clicks/0": 4_500}, 140, 8_192, False),
]

POSITIONS = {"clicks/0": 3_000, "clicks/1": 2_900}


@dataclass
class RecordingJob:
    """A fake JobTarget. fails: raised by every call. gate: every call but status waits for it.

    waiting: set once a call waits.
    """

    state: JobStatus = STATUS
    calls: list[tuple[Any, ...]] = field(default_factory=list)
    fails: Exception | None = None
    gate: threading.Event | None = None
    waiting: threading.Event = field(default_factory=threading.Event)

    def _record_call(self, *call: Any) -> None:
        self.calls.append(call)
        if self.fails is not None:
            raise self.fails
        if self.gate is not None and call[0] != "status":
            self.waiting.set()
            assert self.gate.wait(DEADLINE_S)

    def status(self) -> JobStatus:
        self._record_call("status")
        return self.state

    def tables(self) -> list[TableStatus]:
        self._record_call("tables")
        return TABLES

    def inspect_fid(
        self, fid: int, table: str | None, feature: str | None = None
    ) -> list[InspectedRow]:
        self._record_call("inspect_fid", fid, table, *([feature] if feature else []))
        return [ROW, ABSENT]

    def inspect_slot(
        self, slot: int | str, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        self._record_call("inspect_slot", slot, table, rows, order)
        return [SLOT, InspectedSlot("items", 3, "all", 0, None, None, ())]

    def checkpoints(self) -> list[Checkpoint]:
        self._record_call("checkpoints")
        return CHECKPOINTS

    def create_snapshot(self, name: str) -> Checkpoint:
        self._record_call("create_snapshot", name)
        return replace(CHECKPOINTS[1], pinned_by=name)

    def prune(self, *, dry_run: bool) -> PruneReport:
        self._record_call("prune", dry_run)
        return PruneReport(dry_run, (1000, 1001), 44, 55_000, 3)

    def rollback(
        self, epoch: int, skips: Skips, *, dry_run: bool, lifts: bool = False
    ) -> RollbackReport:
        self._record_call("rollback that lifts" if lifts else "rollback", epoch, skips, dry_run)
        again: Skips = {} if skips else {"clicks/0": ((100, 200), (300, 400))}
        return RollbackReport(dry_run, 1207, epoch, 1209, 4, POSITIONS, skips, 77, 8, 0.5, again)

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        self._record_call("reshard", shards, dry_run)
        return ReshardReport(dry_run, 2, shards, 1209, 4, 141, 1.5)

    def scale(self, *, workers=None, replicas=None) -> ScaleReport:
        self._record_call("scale", workers, replicas)
        return ScaleReport(workers or 2, replicas or 1, 4)

    def failover(self, shard: int) -> FailoverReport:
        self._record_call("failover", shard)
        return FailoverReport(shard, "standby", 4, 1206, POSITIONS, 0.25)

    def pause(self, what: Pausable) -> None:
        self._record_call("pause", what)

    def resume(self, what: Pausable) -> None:
        self._record_call("resume", what)

    def expire(self, *, dry_run: bool = False) -> Mapping[str, int]:
        self._record_call("expire", *(["dry"] if dry_run else []))
        return {"users": 12, "items": 0}

    def cancel(self, name: str | None = None) -> Operation:
        self.calls.append(("cancel", name))
        if self.fails is not None:
            raise self.fails
        return OPERATION

    def models(self) -> list[ServedModel]:
        self._record_call("models")
        return MODELS

    def add_model(
        self, source: ModelSource, share: float, *, new_columns: bool
    ) -> list[ServedModel]:
        self._record_call("add_model", source, share, new_columns)
        return MODELS

    def share_model(self, name: str, share: float) -> list[ServedModel]:
        self._record_call("share_model", name, share)
        return MODELS

    def remove_model(self, name: str) -> list[ServedModel]:
        self._record_call("remove_model", name)
        return MODELS

    def promote(self, name: str, *, max_behind_s: float) -> list[ServedModel]:
        self._record_call("promote", name, max_behind_s)
        return MODELS
