"""The `store` and `init_from` sections of the job file."""

from typing import Annotated, Self

from trilith.base.errors import SpecError
from trilith.base.section import Count, Duration, Size, Text, at_most, key, section, written_as

# Each checkpoint costs files and an fsync, and a crash repeats only the training since the last one.
_CHECKPOINT_S = 1.0
# A consumer of changes may poll once a minute, and take another minute to read them.
_UNTHINNED_S = 120.0


@section
class KeepSection:
    """The retention policy. A checkpoint is kept if it is within all limits. The newest is always kept."""

    checkpoints: int | None = key(
        "Number of most recent checkpoints to keep. If null, there is no limit.",
        200,
        ge=0,
        le=1 << 62,
        default=1_000,
    )
    age_s: Duration | None = key(
        "Maximum age of a checkpoint, in wall time. If null, there is no limit.",
        "7d",
        name="age",
        default=None,
    )
    bytes: Size | None = key(
        "Maximum total size of all checkpoints. If null, there is no limit.", "50GiB", default=None
    )
    history_s: Annotated[Duration, at_most("3650d")] | None = key(
        "How far back a rollback can reach. Beyond `checkpoints`, a few older checkpoints are kept, at "
        "growing intervals. `age` and `bytes` also apply to them. If null, none are kept.",
        "7d",
        name="history",
        default=86_400.0,
    )
    copies: float | None = key(
        "Maximum total size of all checkpoints, as a multiple of the model's size. To meet it, recent "
        "checkpoints are thinned out like those of `history`. Snapshots and the first 128MiB are exempt, and so "
        "are the last 2 minutes of checkpoints unless `checkpoint_every` is set. If "
        "null, or if `keep` is just `{checkpoints: null}`, there is no limit.",
        20,
        ge=6,
        le=1_000_000,
        default=30.0,
    )

    @classmethod
    def only(
        cls, checkpoints: int | None = None, age_s: float | None = None, size: int | None = None
    ) -> Self:
        """Return a policy with only these limits, instead of a job's defaults for the others."""
        return cls(checkpoints, age_s, size, history_s=None, copies=None)

    def check(self) -> None:
        """Raise SpecError if a limit is zero or negative."""
        for name in ("checkpoints", "age_s", "bytes", "history_s"):
            limit = getattr(self, name)
            if limit is not None and not limit > 0:
                raise SpecError(
                    f"the retention limit {name} is {limit!r}; set it above 0, or leave it out for no "
                    "limit"
                )


@section
class CompactSection:
    """The thresholds for merging incremental checkpoint files into a full snapshot, which restores faster."""

    share: float = key(
        "Compact when the incremental blocks reach this fraction of the last full snapshot's size. If the "
        "model is growing, wait until the snapshot and the blocks exceed the model's size by this fraction.",
        0.5,
        gt=0,
        le=1_000,
        default=1.0,
    )
    blocks: int = key(
        "Compact when a shard has this many incremental blocks. If they are small, they are only merged with "
        "each other.",
        100,
        ge=1,
        le=100_000,
        default=300,
    )
    memory_bytes: Annotated[Size, at_most("1TiB")] = key(
        "Memory budget for compaction. The minimum is 1MiB.",
        "2GiB",
        name="memory",
        default=512 << 20,
    )


@section
class StoreSection:
    """The checkpoint store. A job that was stopped or killed resumes from its newest checkpoint."""

    url: Text = key(
        "Location of the checkpoint store: a folder relative to the job file, or a writable fsspec URL.",
        "runs/clicks/store",
        "s3://bucket/clicks",
        repr=False,
    )
    checkpoint_every_s: Annotated[Duration, at_most("30d")] | None = key(
        "Wall time between checkpoints. If null, it is 1 second or `serve.sync_interval`, whichever is "
        "longer, and grows if checkpoints are large, so that saving takes about a tenth of "
        "the CPU time on a live stream, and less if the source has an end.",
        "30s",
        name="checkpoint_every",
        default=None,
    )
    keep: KeepSection = key(
        "Retention policy, which limits the checkpoints that are kept.",
        {"history": "1d", "bytes": "50GiB"},
        default=KeepSection(),
    )
    compact_after: CompactSection = key(
        "Thresholds for compacting incremental checkpoint blocks into a new full snapshot.",
        {"blocks": 100},
        default=CompactSection(),
    )

    @property
    def unthinned_s(self) -> float | None:
        """How long `keep.copies` spares a checkpoint. Only the default interval bounds the bytes of that time."""
        return _UNTHINNED_S if self.checkpoint_every_s is None else None

    def interval_s(self, sync_interval_s: float) -> float:
        """Return the shortest time between checkpoints, given the seconds between model versions."""
        if self.checkpoint_every_s is None:
            return max(sync_interval_s, _CHECKPOINT_S)
        return self.checkpoint_every_s


@section
class InitFromSection:
    """Warm-start settings, which initialize a job from another job's checkpoint, or from files.

    They are ignored once the job has a checkpoint of its own.
    """

    url: Text | None = key(
        "The other job's checkpoint store: a folder relative to the job file, or a URL.",
        "runs/clicks-monday/store",
        "s3://bucket/clicks",
        name="store",
        default=None,
        repr=False,
    )
    checkpoint: Annotated[str | None, written_as(Count | Text | None)] = key(
        "The checkpoint to start from, as a model version (epoch) or a snapshot name. If null, the "
        "newest is used.",
        "before-launch",
        120,
        default=None,
    )
    embeddings: dict[str, Text] | None = key(
        "Parquet files of IDs and vectors, by feature.", {"item": "items"}, default=None, repr=False
    )
    state_dict: Text | None = key(
        "File with the state_dict of a PyTorch module.", "ranker.pt", default=None, repr=False
    )
    resume: bool = key(
        "Whether to continue at the checkpoint's stream position, with its statistics, histories and "
        "attributes. Set it for a challenger that reads the same stream.",
        True,
        default=False,
    )

    def __post_init__(self) -> None:
        has_files = self.embeddings or self.state_dict
        has_store_settings = self.url or self.checkpoint or self.resume
        has_both = has_files and has_store_settings
        has_neither = not has_files and not self.url
        if has_both or has_neither:
            raise SpecError("give either a store, or the files of embeddings and state_dict")
