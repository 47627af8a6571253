"""What a job says of itself and of what an operator had it do."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.status import ReplicaStatus, ShardStatus, StoreStatus
    from trilith.ps.store.catalog import CheckpointInfo
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions

Pausable = Literal["training", "publishing"]
# The phase of a job that has not come to its live stream yet.
CATCHING_UP = "catching up with history"

# bad: users or data suffer now. warning: look at it soon.
Level = Literal["bad", "warning"]
LEVELS: tuple[Level, ...] = ("bad", "warning")

# What a problem is about. shard, worker, replica, events: a process that is away; of a shard, the one that leads it. leader,
# standby: a shard that lacks one. source: it cannot be read. learning, joining: it stands still. trainer: the job behind a
# model that answers. following: a replica answers, and gets nothing new. weights: what users get is old. quality: the
# model is worse than the base-rate baseline.
Kind = Literal[
    "job",
    "paused",
    "guard",
    "store",
    "shard",
    "worker",
    "replica",
    "events",
    "leader",
    "standby",
    "source",
    "joining",
    "learning",
    "trainer",
    "serving",
    "following",
    "weights",
    "requests",
    "predictions",
    "quality",
]


@dataclass(frozen=True, slots=True)
class Problem:
    """text: what is wrong. advice: what to do about it, or where to look. cause: the text of the problem that it most
    likely follows from; "": of none that is known.
    """

    level: Level
    text: str
    advice: str = ""
    kind: Kind = "job"
    cause: str = ""


@dataclass(frozen=True, slots=True)
class GuardStatus:
    """learning: what is usual is not known yet. watching: all is as usual. holding: it is not, for these reasons,
    since then (wall time), and replicas serve the checkpoint of this epoch; 0: what they had.
    """

    state: Literal["learning", "watching", "holding"]
    reasons: Sequence[str] = ()
    since_us: int = 0
    epoch: int = 0


@dataclass(frozen=True, slots=True)
class Operation:
    """Something that an operator has under way. name: such as "reshard to 3".

    waits_for: for people; None: it is at work. since_us: wall time. cancellable: it has changed nothing yet.
    """

    name: str
    waits_for: str | None
    since_us: int
    cancellable: bool


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A job at a glance. state: training, paused, rolling back, resharding, failing over, finished
    (the end of the stream), stopped, failed; or CATCHING_UP, with how far it has come.

    paused: what an operator has paused. metrics: progressive validation, by name, of the latest
    closed window and in total (window_auc, auc, ...); None where not known yet. guard: None: there is none.
    models: what its servers answer with, the live one first; empty: it has no servers.
    problems: what is wrong, the worst first, and a cause before what comes of it.
    operations: what is under way; while one only waits, state tells what the workers are at.
    """

    job: str
    model: str
    version: str
    pid: int
    host: str
    started_us: int
    now_us: int
    state: str
    paused: Sequence[Pausable]
    generation: int
    epoch: int
    examples: int
    examples_per_s: float
    event_ts_us: int
    metrics: Mapping[str, float | None]
    quarantined: Mapping[str, int]
    skips: Skips
    shards: Sequence[ShardStatus]
    replicas: Sequence[ReplicaStatus]
    store: StoreStatus | None
    guard: GuardStatus | None = None
    models: Sequence[ServedModel] = ()
    problems: Sequence[Problem] = ()
    operations: Sequence[Operation] = ()

    @property
    def phase(self) -> str:
        """state, without how far it has come."""
        return self.state.partition(":")[0]


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """One checkpoint of the store, as people read it. pinned_by: the snapshot's name."""

    epoch: int
    generation: int
    created_us: int
    event_ts_us: int
    shards: int
    positions: Positions
    rows: int
    bytes_to_read: int
    aligned: bool
    pinned_by: str | None = None


@dataclass(frozen=True, slots=True)
class PruneReport:
    """What pruning deletes, or (dry_run) would delete.

    doubtful: how many checkpoints stay though the wall clock says that they are too old: it was set, or
    the job stood still.
    """

    dry_run: bool
    checkpoints: Sequence[int]
    files: int
    bytes: int
    doubtful: int = 0


@dataclass(frozen=True, slots=True)
class RollbackReport:
    """What going back to a checkpoint does, or (dry_run) would do.

    from_epoch: where the job stood; to_epoch: the checkpoint; epoch, generation: where it goes on.
    rows_changed, rows_removed: what is published to replicas as the difference. positions: where the
    stream is read again from. skips: what is left out from then on; learned_again: what was left out
    before, and no longer is. seconds: how long training stood still.
    """

    dry_run: bool
    from_epoch: int
    to_epoch: int
    epoch: int
    generation: int
    positions: Positions
    skips: Skips
    rows_changed: int
    rows_removed: int
    seconds: float
    learned_again: Skips = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ReshardReport:
    """Shards before and after, the generation since, and how long training stood still.

    room: of a dry run: whether there is room for the new shards, for people.
    """

    dry_run: bool
    shards_before: int
    shards_after: int
    epoch: int
    generation: int
    rows: int
    seconds: float
    room: str | None = None


@dataclass(frozen=True, slots=True)
class FailoverReport:
    """A shard replaced. source: standby or store. positions: where its stream is read again from."""

    shard: int
    source: Literal["standby", "store"]
    generation: int
    epoch: int
    positions: Positions
    seconds: float


@dataclass(frozen=True, slots=True)
class ModelScore:
    """Progressive validation over the windows of event time in which two models saw the same examples.

    difference: of the log loss, to that of the live model; below 0 is better. margin: on both sides of it, at 95 %; None:
    too few windows to say.
    """

    examples: int
    log_loss: float | None
    auc: float | None
    calibration: float | None
    difference: float | None = None
    margin: float | None = None


TrainerState = Literal["alive", "silent", "replacing", "ended", "vanished", "unknown"]


@dataclass(frozen=True, slots=True)
class Trainer:
    """The job that learns a model, by the lease of its store. host, pid: of its process; "", 0: not known.

    state: alive; silent: it has not renewed its lease in time, so it hangs or is gone; replacing: its coordinator died, and its
    cluster starts another one; ended: by itself, at ended_us; vanished: it died; unknown: its store cannot be read now.
    silent_s: how long ago it last gave a sign of life; None: not known.
    """

    job: str
    store: str
    state: TrainerState
    host: str = ""
    pid: int = 0
    silent_s: float | None = None
    ended_us: int | None = None


@dataclass(frozen=True, slots=True)
class ServedModel:
    """One of the models that a job's replicas answer with.

    label: live or candidate. share: of the requests that name no model. ready: on how many of the replicas it answers.
    behind_s: by how much the newest event that it learned from is older than that of any other model, on the replica furthest
    behind; None: not known yet. age_s: of its weights. answers: predictions of all replicas since they have several models.
    fault: why it is not ready, or not current. score: None: nothing to compare with. trainer: None: not known.
    """

    name: str
    label: Literal["live", "candidate"]
    share: float
    ready: int
    replicas: int
    behind_s: float | None
    age_s: float | None
    answers: int
    fault: str | None = None
    score: ModelScore | None = None
    trainer: Trainer | None = None


def checkpoint_of(point: CheckpointInfo, name: str | None = None) -> Checkpoint:
    """A checkpoint as people read it. name: of the snapshot that is meant, where it has several."""
    return Checkpoint(
        epoch=point.at.epoch,
        generation=point.at.generation,
        created_us=point.created_us,
        event_ts_us=point.event_ts_us,
        shards=point.shards,
        positions=point.positions,
        rows=point.rows,
        bytes_to_read=point.bytes_to_read,
        aligned=point.aligned,
        pinned_by=name or ", ".join(point.pinned_by) or None,
    )
