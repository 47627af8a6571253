"""The sections of a job file about checkpoints: store, init_from."""

from typing import Annotated

from trilith.base.errors import SpecError
from trilith.base.section import Count, Duration, Size, Text, at_most, key, section, written_as

# A checkpoint costs files and their fsync, and only what is younger is learned again after a kill.
_CHECKPOINT_S = 1.0


@section
class KeepSection:
    """Which checkpoints stay: those within all of these limits, and always the newest."""

    checkpoints: int | None = key(
        "How many of the newest checkpoints stay. null: no limit.",
        200,
        ge=0,
        le=1 << 62,
        default=1_000,
    )
    age_s: Duration | None = key(
        "Wall time that a checkpoint stays. null: no limit.", "7d", name="age", default=None
    )
    bytes: Size | None = key(
        "Bytes that all checkpoints take together. null: no limit.", "50GiB", default=None
    )

    def check(self) -> None:
        """Raise SpecError for a limit that keeps nothing."""
        for name in ("checkpoints", "age_s", "bytes"):
            limit = getattr(self, name)
            if limit is not None and not limit > 0:
                raise SpecError(
                    f"retention keeps {name}: {limit!r}; set it above 0, or leave it out for no limit"
                )


@section
class CompactSection:
    """When the blocks of a shard are merged into a new full snapshot, from which it restores faster."""

    share: float = key(
        "Once blocks reach this share of the size of the last full snapshot.",
        0.5,
        gt=0,
        le=1_000,
        default=1.0,
    )
    blocks: int = key("Or once there are so many blocks.", 100, ge=1, le=100_000, default=300)
    memory_bytes: Annotated[Size, at_most("1TiB")] = key(
        "Memory that merging may take; at least 1MiB.", "2GiB", name="memory", default=512 << 20
    )


@section
class StoreSection:
    """Where checkpoints of the model are kept. A killed job goes on from the newest."""

    url: Text = key(
        "A folder, relative to the job file, or a URL that fsspec can write to.",
        "runs/clicks/store",
        "s3://bucket/clicks",
        repr=False,
    )
    checkpoint_every_s: Annotated[Duration, at_most("30d")] | None = key(
        "Wall time between two checkpoints. null: a second, or `serve.sync_interval` where that is longer.",
        "30s",
        name="checkpoint_every",
        default=None,
    )
    keep: KeepSection = key(
        "Which checkpoints stay.", {"checkpoints": 1_000, "age": "7d"}, default=KeepSection()
    )
    compact_after: CompactSection = key(
        "When blocks are merged into a new full snapshot.",
        {"blocks": 100},
        default=CompactSection(),
    )

    def interval_s(self, sync_interval_s: float) -> float:
        """Wall time between two checkpoints. sync_interval_s: between two epochs, of which some are checkpoints."""
        if self.checkpoint_every_s is None:
            return max(sync_interval_s, _CHECKPOINT_S)
        return self.checkpoint_every_s


@section
class InitFromSection:
    """A checkpoint of another job, whose weights a new model begins with as far as they fit. Once the job has a
    checkpoint of its own, it goes on from that.
    """

    url: Text = key(
        "The other job's store: a folder, relative to the job file, or a URL.",
        "runs/clicks-monday/store",
        "s3://bucket/clicks",
        name="store",
        repr=False,
    )
    checkpoint: Annotated[str | None, written_as(Count | Text | None)] = key(
        "Epoch of a checkpoint, or name of a snapshot. null: the newest.",
        "before-launch",
        120,
        default=None,
    )
