"""Reshard a checkpoint by writing base snapshots for a different number of shards."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import SpecError
from trilith.ps.shard.buckets import dense_owner_shard, even_shard_map
from trilith.ps.store.changes.reset_filter import NO_RESET
from trilith.ps.store.formats.combined_header import combine_shard_headers
from trilith.ps.store.formats.rows import BucketRange, bucket_ranges
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.merging.rebase import RebaseSource, write_merged_snapshot
from trilith.ps.store.merging.tasks import StoreTask, run_tasks_serially
from trilith.ps.store.reading.checkpoint_reader import ChainReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.store.changes.reset_filter import ResetFilter
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.merging.tasks import OnWritten, RunTasks
    from trilith.ps.stream import Positions


def reshard_bases(
    location: Location,
    manifest: Manifest,
    shards: int,
    at: Cursor,
    *,
    memory_bytes: int,
    reset_filter: ResetFilter = NO_RESET,
    source: Location | None = None,
    on_progress: Callable[[int, int], None] | None = None,
    run_tasks: RunTasks = run_tasks_serially,
) -> tuple[tuple[ShardChain, ...], int]:
    """Reshard a checkpoint: write a full snapshot of each new shard. Return their file lists and total size.

    Rows are streamed within memory_bytes (ps.store.merging.rebase). The shard count may stay the same. Raises the
    errors of compact(), or SpecError if the old shards are empty or at different stream offsets.

    at: The model version of the new snapshots. No existing file may use it.
    reset_filter: Converts the copied data.
    source: The manifest's store, if it is not `location`.
    on_progress: Called with the bytes written so far and the estimated total.
    run_tasks: Runs one task per old shard, and then one per new shard.
    """
    if shards != len(manifest.shards):
        manifest.check_aligned()

    # All files of one generation must have the same model fingerprint. Each reader checks and extends this map.
    known_models = {manifest.at.generation: manifest.model}
    reads = [
        StoreTask("reading", chain.shard, partial(_read_shard_summary, chain, known_models, source))
        for chain in manifest.shards
    ]
    summaries = run_tasks(location, reads)
    # If two shards disagree about the model of a generation, the first shard wins here. The task that later reads the
    # other shard then raises.
    models: dict[int, str] = {}
    for summary in reversed(summaries):
        models |= summary.models
    # The result has one header per old shard, in order. `shards` only decides how dense variables are sliced.
    headers = reset_filter.convert_headers(
        [summary.header for summary in summaries], manifest, shards
    )

    if shards == len(manifest.shards):
        shard_positions = [chain.positions for chain in manifest.shards]
    else:
        shard_positions = [manifest.positions] * shards

    writes = []
    for shard, positions in enumerate(shard_positions):
        inherited = _inherited_buckets(shard, shards, len(headers))
        header = _resharded_header(headers, inherited, shard, shards, at, positions)
        parts = [(manifest.shards[number], buckets) for number, buckets in inherited.items()]
        write = partial(_write_new_base, parts, header, models, memory_bytes, reset_filter, source)
        writes.append(StoreTask("writing", shard, write))
    estimated_bytes = sum(summary.size_bytes for summary in summaries)

    def on_written(n_bytes: int) -> None:
        if on_progress is not None:
            on_progress(n_bytes, max(n_bytes, estimated_bytes))

    sizes = run_tasks(location, writes, on_written)
    chains = (
        ShardChain(shard, at, (), dict(offsets)) for shard, offsets in enumerate(shard_positions)
    )
    return tuple(chains), sum(sizes)


class _ShardSummary(NamedTuple):
    """The header, file size and model fingerprints of one shard, as read before resharding."""

    header: Block
    size_bytes: int
    models: dict[int, str]


def _read_shard_summary(
    chain: ShardChain,
    known: Mapping[int, str],
    source: Location | None,
    location: Location,
    _: OnWritten,
) -> _ShardSummary:
    """Read the header of a shard before resharding, which requires reading all its incremental files."""
    models = dict(known)
    reader = ChainReader(source or location, chain, models)
    header = reader.header()
    if header is None:
        raise SpecError("a shard of this checkpoint has no saved data; use a later checkpoint")
    return _ShardSummary(header, reader.size_bytes(), models)


def _inherited_buckets(shard: int, shards: int, old_shards: int) -> dict[int, BucketRange]:
    """Return the hash buckets that a new shard takes over from each old shard, by the old shard's number."""
    new = bucket_ranges(shards)[shard]
    return {
        number: BucketRange(max(new.first, old.first), min(new.end, old.end))
        for number, old in enumerate(bucket_ranges(old_shards))
        if old.overlaps(new)
    }


def _resharded_header(
    headers: Sequence[Block],
    inherited_shards: Iterable[int],
    shard: int,
    shards: int,
    at: Cursor,
    positions: Positions,
) -> Block:
    """Return a new shard's header. `inherited_shards` are the old shards from which it takes buckets."""
    shard_map = even_shard_map(shards)
    return combine_shard_headers(
        headers,
        shard,
        at,
        positions,
        owns_dense=lambda name: dense_owner_shard(name, shard_map) == shard,
        filters_of=[headers[number] for number in inherited_shards],
    )


def _write_new_base(
    parts: Sequence[tuple[ShardChain, BucketRange]],
    header: Block,
    models: dict[int, str],
    memory_bytes: int,
    reset_filter: ResetFilter,
    source: Location | None,
    location: Location,
    on_written: OnWritten,
) -> int:
    """Write a new shard's base snapshot from the old shards' checkpoint files, and return its size."""
    return write_merged_snapshot(
        location,
        [
            RebaseSource(ChainReader(source or location, old, models), *buckets)
            for old, buckets in parts
        ],
        header.shard,
        header.cursor,
        lambda _: header,
        memory_bytes=memory_bytes,
        reset_filter=reset_filter,
        on_section=on_written,
    )
