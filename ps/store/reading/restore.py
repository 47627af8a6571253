"""Restore any number of shards from a checkpoint's files.

The reset filter drops the parts that the job resets, and converts the others to the job's model. `name in reset_filter`
means that a whole table is dropped. A header is a shard's state without its rows. `models` maps generations to model
fingerprints, so that the readers can reject another model's files.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError, TableFullError
from trilith.ps.block.header import merge_into_base_header
from trilith.ps.shard.shard import Shard
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.formats.combined_header import combine_shard_headers
from trilith.ps.store.formats.rows import BucketRange, bucket_ranges, rows_in_buckets
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.reading.checkpoint_reader import ChainReader

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from trilith.ps.block.block import Block, DenseDelta, TableDelta
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.store.changes.reset_filter import ResetFilter
    from trilith.ps.store.formats.base_reader import BaseReader
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

    OnProgress = Callable[[int, int], None]
    # Called for each shard at the start of a restore. Its result maps a table's saved rows to those to load, if any.
    RowFilter = Callable[[], Callable[[str, TableDelta], TableDelta | None]]


def restore_shards(
    location: Location,
    manifest: Manifest,
    specs: Sequence[ShardSpec],
    *,
    shards: int | None = None,
    reset: Collection[str] = (),
    damaged: set[str] | None = None,
    on_progress: OnProgress | None = None,
    row_filter: RowFilter | None = None,
) -> list[Shard]:
    """Restore shards from a checkpoint. Call promote() on each shard before training it.

    Parts of the model that the checkpoint lacks, or that `reset` names, start empty, and dense variables are
    adapted to the specs. In that case, write new base snapshots (ps.store.merging.reshard) before saving further
    checkpoints. Peak memory is the shards and a few pieces of files.

    specs: The shards to restore, which must be compatible with the checkpoint.
    shards: The total number of shards, by default len(specs).
    damaged: Files known to be corrupt or missing. Newly found ones are added to this set.
    on_progress: Called with the bytes read so far and the total.
    row_filter: If it is given, the shards load only the rows that it selects.
    Raises a StoreError for an unreadable file, SpecError when resharding an unaligned checkpoint, and
    ShapeError, UnknownTableError or TableFullError if the specs do not fit.
    """
    damaged = set() if damaged is None else damaged
    reset_filter = build_reset_filter(manifest, specs, reset)
    count = len(specs) if shards is None else shards
    empty = [
        Shard(spec) if row_filter is None else _FilteredShard(spec, row_filter) for spec in specs
    ]

    try:
        _reject_damaged_files(damaged, manifest)
        if count != len(manifest.shards):
            return _Resharding(
                location, manifest, empty, count, reset_filter, on_progress
            ).restore()

        chains = {chain.shard: chain for chain in manifest.shards}
        models = {manifest.at.generation: manifest.model}
        readers = [ChainReader(location, chains[spec.shard], models) for spec in specs]
        progress = _Progress(readers, on_progress)
        resliced = reslice_dense(location, manifest, reset_filter)
        return [
            _restore_from_chain(reader, shard, reset_filter, resliced, progress)
            for reader, shard in zip(readers, empty, strict=True)
        ]
    except (CorruptFileError, FileMissingError, ForeignFileError) as error:
        damaged.add(error.name)
        raise
    except TableFullError as error:
        raise explain_full_table(error, specs[0], count) from error


def explain_full_table(error: TableFullError, spec: ShardSpec, shards: int) -> TableFullError:
    """Return the error with the advice for a checkpoint that does not fit into `shards` shards like `spec`."""
    [table] = [table for table in spec.tables if table.name == error.table]
    return TableFullError.while_loading(
        error.table, error.capacity_rows, shards=shards, suggests_evict=table.on_full == "error"
    )


def reslice_dense(
    location: Location, manifest: Manifest, reset_filter: ResetFilter
) -> Mapping[str, DenseDelta] | None:
    """Read all dense variables of a checkpoint and split them across shards as the job requires.

    Returns None, and reads nothing, if the checkpoint already splits them in that way.
    """
    if not reset_filter.reslices:
        return None
    models = {manifest.at.generation: manifest.model}
    shard_headers = (ChainReader(location, chain, models).header() for chain in manifest.shards)
    stored = [header for header in shard_headers if header is not None]
    headers = reset_filter.convert_headers(stored, manifest, len(manifest.shards))
    return {key: delta for header in headers for key, delta in header.dense.items()}


def adapt_block(
    block: Block,
    spec: ShardSpec,
    reset_filter: ResetFilter,
    resliced: Mapping[str, DenseDelta] | None,
) -> Block:
    """Adapt saved shard data to the job's current model. `resliced` is the result of reslice_dense()."""
    if resliced is None:
        return replace(reset_filter.filter_block(block), model=spec.model)
    dense = {
        variable.key: resliced[variable.key] for variable in spec.dense if variable.key in resliced
    }
    return replace(
        reset_filter.filter_block(replace(block, dense={})), model=spec.model, dense=dense
    )


def _reject_damaged_files(damaged: set[str], manifest: Manifest) -> None:
    """Raise CorruptFileError if the manifest needs a file that is known to be damaged."""
    for name in manifest_file_names(manifest):
        if name in damaged:
            raise CorruptFileError(name, "this file was already found to be corrupt")


def _restore_from_chain(
    chain: ChainReader,
    shard: Shard,
    reset_filter: ResetFilter,
    resliced: Mapping[str, DenseDelta] | None,
    progress: _Progress,
) -> Shard:
    """Load the base snapshot and then each block into an empty shard, and return the shard.

    For each file, the rows come first, and then the header, which moves the shard to that file's version.
    """
    spec = shard.spec
    base = chain.base
    if base is not None:
        wanted = [name for name in base.tables if name not in reset_filter]
        row_counts = {name: base.tables[name].row_count for name in wanted}
        shard.reserve_rows(row_counts)
        # The thread takes the page faults ahead of the loading. It changes no contents, so the two need no lock.
        with ThreadPoolExecutor(1, thread_name_prefix="commit-memory") as thread:
            committed = thread.submit(shard.preallocate_memory, row_counts)
            # A base snapshot holds each ID once, so its rows are `fresh`: the shard does not have them yet.
            for loaded in base.sections(tables=wanted):
                shard.load(
                    loaded.table, reset_filter.convert(loaded.table, loaded.rows), fresh=True
                )
                progress.add(loaded.section.size_bytes)
            committed.result()
        shard.finish_restore(adapt_block(base.header, spec, reset_filter, resliced))

    for head, pieces in chain.iter_pieces(progress.add):
        for name, piece in reset_filter.filter_pieces(pieces):
            shard.load(name, piece)
        shard.apply(adapt_block(head, spec, reset_filter, resliced))
    return shard


class _FilteredShard(Shard):
    """A shard that loads only some of a checkpoint's rows."""

    def __init__(self, spec: ShardSpec, row_filter: RowFilter) -> None:
        super().__init__(spec)
        self._select = row_filter()

    def reserve_rows(self, rows: Mapping[str, int]) -> None:
        """Do nothing, because the number of rows is unknown."""

    preallocate_memory = reserve_rows

    def load(self, table: str, rows: TableDelta, *, fresh: bool = False) -> None:
        if (selected := self._select(table, rows)) is not None:
            super().load(table, selected, fresh=fresh)


class _Resharding:
    """A restore onto a different number of shards, which moves each row to the shard that now owns its ID.

    `shards` are the empty shards to fill, which may be only some of the job's `count` shards.
    """

    def __init__(
        self,
        location: Location,
        manifest: Manifest,
        shards: Sequence[Shard],
        count: int,
        reset_filter: ResetFilter,
        on_progress: OnProgress | None,
    ) -> None:
        manifest.check_aligned()
        self._manifest = manifest
        self._count = count
        self._reset_filter = reset_filter
        ranges = bucket_ranges(count)
        self._shards = [(shard, ranges[shard.spec.shard]) for shard in shards]
        models = {manifest.at.generation: manifest.model}
        self._chains = [
            (ChainReader(location, chain, models), old_buckets)
            for chain, old_buckets in zip(
                manifest.shards, bucket_ranges(len(manifest.shards)), strict=True
            )
        ]
        self._progress = _Progress([chain for chain, _ in self._chains], on_progress)

    def restore(self) -> list[Shard]:
        self._reserve_rows()
        stored: dict[BucketRange, Block] = {}
        for chain, old_buckets in self._chains:
            header = self._load_old_shard(chain, old_buckets)
            if header is not None:
                stored[old_buckets] = header

        # The result has one header per stored header, in the same order. The count only decides how dense variables are
        # sliced. Each new shard then takes its own variables, and the admission filters of the old shards that it
        # overlaps.
        headers = self._reset_filter.convert_headers(
            [*stored.values()], self._manifest, self._count
        )
        shards = [shard for shard, _ in self._shards]
        if not headers:
            return shards

        for shard, buckets in self._shards:
            keys = {variable.key for variable in shard.spec.dense}
            header = combine_shard_headers(
                headers,
                shard.spec.shard,
                self._manifest.at,
                self._manifest.positions,
                owns_dense=keys.__contains__,
                filters_of=[
                    header
                    for header, old_buckets in zip(headers, stored, strict=True)
                    if old_buckets.overlaps(buckets)
                ],
            )
            shard.finish_restore(replace(header, model=shard.spec.model))
        return shards

    def _reserve_rows(self) -> None:
        """Reserve memory in each new shard for its expected share of the rows in the saved snapshots."""
        bases = [chain.base for chain, _ in self._chains if chain.base is not None]
        for shard, buckets in self._shards:
            rows: dict[str, float] = {}
            for base in bases:
                for name, table in base.tables.items():
                    if name not in self._reset_filter:
                        rows[name] = rows.get(name, 0.0) + table.rows_between(*buckets)
            shard.reserve_rows({name: int(n) for name, n in rows.items()})

    def _load_base_rows(self, base: BaseReader) -> None:
        """Copy the rows of an old shard's base snapshot into the new shards that own them."""
        wanted = [name for name in base.tables if name not in self._reset_filter]
        first = min((buckets.first for _, buckets in self._shards), default=0)
        end = max((buckets.end for _, buckets in self._shards), default=0)

        for loaded in base.sections(first, end, wanted):
            section = BucketRange(loaded.section.first_bucket, loaded.section.end_bucket)
            for shard, buckets in self._shards:
                if not buckets.overlaps(section):
                    continue
                rows = self._reset_filter.convert(loaded.table, loaded.rows)
                has_other_buckets = section.first < buckets.first or section.end > buckets.end
                if has_other_buckets:
                    rows = rows_in_buckets(rows, *buckets)
                shard.load(loaded.table, rows, fresh=True)
            self._progress.add(loaded.section.size_bytes)

    def _load_old_shard(self, chain: ChainReader, old_buckets: BucketRange) -> Block | None:
        """Copy the rows of an old shard into the new shards. Return its header, or None if it has no files."""
        header = None
        if chain.base is not None:
            header = chain.base.header
            self._load_base_rows(chain.base)

        # The blocks are read even without receivers, because the new headers combine those of all old shards.
        receivers = [
            (shard, buckets) for shard, buckets in self._shards if buckets.overlaps(old_buckets)
        ]
        for head, pieces in chain.iter_pieces(self._progress.add):
            header = merge_into_base_header(header, head)
            if not receivers:
                continue
            for name, rows in self._reset_filter.filter_pieces(pieces):
                for shard, buckets in receivers:
                    shard.load(name, rows_in_buckets(rows, *buckets))
        return header


class _Progress:
    """A counter that reports the bytes read so far, and the total size of the chains' files."""

    def __init__(self, chains: Iterable[ChainReader], on_progress: OnProgress | None) -> None:
        self._on_progress = on_progress
        self._done = 0
        self._total = 0 if on_progress is None else sum(chain.size_bytes() for chain in chains)

    def add(self, size_bytes: int) -> None:
        if self._on_progress is not None:
            self._done += size_bytes
            self._on_progress(self._done, max(self._done, self._total))
