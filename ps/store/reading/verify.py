"""Verify every file of a checkpoint store, and report which checkpoints can be restored."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, ForeignFileError
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.envelope import FileKind, decode_record
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.names import (
    BLOCKS,
    DEFINITION,
    DELETIONS,
    HANDOVER,
    IDENTITY,
    LEASES,
    LINKS,
    LOOP_HISTORY,
    NOTICES,
    PARTITIONS,
    RECENT_EXAMPLES,
    RETIRED,
    SERVING,
    SKIPS,
    VERDICT,
    WITHDRAWALS,
    base_name,
    block_end_version,
    block_name,
    is_store_file,
    parse_cursor,
    parse_fencing_token,
    parse_shard_number,
    retired_offset_files,
)
from trilith.ps.store.records.definition import read_definition
from trilith.ps.store.records.deletions import read_deletions
from trilith.ps.store.records.identity import read_identity
from trilith.ps.store.records.lease_record import check_lease_file
from trilith.ps.store.records.loop_history import read_loop_history
from trilith.ps.store.records.partition_names import read_partition_names
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.records.serving_record import check_serving_record
from trilith.ps.store.records.verdict import check_verdict
from trilith.ps.store.records.withdrawals import read_handover, read_withdrawals
from trilith.ps.store.removals.board import NoticeFolder
from trilith.ps.store.removals.links import check_links
from trilith.ps.store.removals.skips import read_skip_history

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.inventory import Inventory
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain


@dataclass(frozen=True, slots=True)
class FileProblem:
    """A missing, corrupt or misplaced file, with a description of the problem."""

    name: str
    fault: str

    def __str__(self) -> str:
        return f"{self.name}: {self.fault}"


@dataclass(frozen=True, slots=True)
class CheckpointState:
    """The verification result of one checkpoint. `faults` lists the problems with the checkpoint's files.

    `whole` is True if the checkpoint can be restored, possibly by using other files in place of damaged ones.
    """

    at: Cursor
    whole: bool
    faults: tuple[FileProblem, ...] = ()


@dataclass(frozen=True, slots=True)
class StoreVerification:
    """The result of verifying a checkpoint store, with problems by file name and checkpoints oldest first.

    orphans: Data files that no checkpoint uses. They are harmless, and pruning deletes them.
    strangers: Files that do not belong to the store.
    """

    url: str
    files: int
    bytes: int
    problems: tuple[FileProblem, ...]
    checkpoints: tuple[CheckpointState, ...]
    orphans: tuple[str, ...]
    strangers: tuple[str, ...]

    @property
    def newest_intact(self) -> Cursor | None:
        """The newest checkpoint that can be restored."""
        return next(
            (checkpoint.at for checkpoint in reversed(self.checkpoints) if checkpoint.whole), None
        )


def verify_store(
    location: Location,
    *,
    only: Cursor | None = None,
    on_progress: Callable[[int, int], None] | None = None,
) -> StoreVerification:
    """Verify every file of a checkpoint store. This is safe while a writer is active.

    only: The one checkpoint to verify. Raises NoCheckpointError if it is unknown.
    on_progress: Called with the bytes read so far and the total.

    Corruption is reported, not raised. Raises StoreUnavailableError.
    """
    catalog = CheckpointCatalog(location)
    inventory = catalog.take_inventory()
    manifests = inventory.oldest_first() if only is None else [catalog.read(only)]
    verification = _Verification(location, inventory, on_progress)

    needed = {name for manifest in manifests for name in manifest_file_names(manifest)}
    files = {block_name(*key): size for key, size in inventory.blocks.items()}
    files |= {base_name(*key): size for key, size in inventory.bases.items()}
    if only is None:
        verification.verify_metadata()
    else:
        files = {name: size for name, size in files.items() if name in needed}
    verification.verify_files(files)

    for manifest in manifests:
        for name in inventory.missing_files(manifest):
            verification.problems.setdefault(name, "is missing")
    retired_files = {
        name for manifest in manifests for name in retired_offset_files(manifest.positions)
    }
    for name in retired_files:
        verification.verify_retired_file(name)

    return StoreVerification(
        url=location.url,
        files=verification.files,
        bytes=verification.bytes,
        problems=tuple(
            FileProblem(name, verification.problems[name]) for name in sorted(verification.problems)
        ),
        checkpoints=tuple(verification.checkpoint_state(manifest) for manifest in manifests),
        orphans=tuple(sorted(files.keys() - needed)),
        strangers=tuple(_unrecognized_files(location)) if only is None else (),
    )


@dataclass(slots=True)
class _Verification:
    """The state of a running store verification.

    files, bytes: The totals of the files that have been checked.
    problems: The description of each problem, by file name.
    follows: The model version that each block builds on, by the block's shard and version.
    """

    location: Location
    inventory: Inventory
    on_progress: Callable[[int, int], None] | None
    files: int = 0
    bytes: int = 0
    problems: dict[str, str] = field(default_factory=dict)
    follows: dict[tuple[int, Cursor], Cursor] = field(default_factory=dict)

    def verify_metadata(self) -> None:
        """Verify the store's metadata files, and record any errors in its manifests and named snapshots."""
        self.problems |= self.inventory.faults
        for info in (
            *self.inventory.manifest_files.values(),
            *self.inventory.snapshot_files.values(),
        ):
            self.files += 1
            self.bytes += info.size

        for info in self.location.list(LEASES):
            if parse_fencing_token(info.name) is not None:
                self._run_check(info.name, partial(check_lease_file, self.location, info.name))
                self.bytes += info.size

        self._run_check(IDENTITY, self._check_identity)
        self._run_check(DEFINITION, partial(read_definition, self.location))
        self._run_check(PARTITIONS, partial(read_partition_names, self.location))
        self._run_check(LOOP_HISTORY, partial(read_loop_history, self.location))
        self._run_check(SERVING, partial(check_serving_record, self.location))
        self._run_check(VERDICT, partial(check_verdict, self.location))
        self._run_check(LINKS, partial(check_links, self.location))
        self._run_check(RECENT_EXAMPLES, self._check_recent_examples)
        readers: dict[str, Callable[[Location], object]] = {
            WITHDRAWALS: read_withdrawals,
            HANDOVER: read_handover,
            DELETIONS: read_deletions,
            SKIPS: read_skip_history,
            NOTICES: lambda location: NoticeFolder(location).notices(),
        }
        for folder, read in readers.items():
            # Only the newest version of these records counts, and it is last in the listing.
            if files := self.location.list(folder):
                self._run_check(files[-1].name, partial(read, self.location))

    def verify_files(self, files: dict[str, int]) -> None:
        """Read and verify base snapshots and block files. `files` maps names to sizes."""
        done = 0
        total = sum(files.values())
        for name, size in sorted(files.items()):
            self._run_check(name, partial(self._read_data_file, name))
            done += size
            self.bytes += size
            if self.on_progress is not None:
                self.on_progress(done, total)

    def verify_retired_file(self, name: str) -> None:
        """Verify a file of retired offsets, which a checkpoint needs."""
        if name not in {info.name for info in self.location.list(RETIRED)}:
            self.problems[name] = "is missing"
        # Offsets refer to this file by a pseudo-partition with its name, so these offsets make the loader read it.
        self._run_check(name, partial(load_retired_offsets, self.location, {name: 0}))

    def checkpoint_state(self, manifest: Manifest) -> CheckpointState:
        """Return one checkpoint's result, given the problems found."""
        faults = [
            FileProblem(name, self.problems[name])
            for name in manifest_file_names(manifest)
            if name in self.problems
        ]
        # Also report an intact block if it does not build on the file that precedes it in the checkpoint's chain.
        faults += [
            problem for chain in manifest.shards for problem in self._block_order_problems(chain)
        ]

        damaged = {*self.problems, *(problem.name for problem in faults)}
        whole = not faults or self.inventory.manifest_avoiding_damage(manifest, damaged) is not None
        # No other file can replace the file of retired offsets, which holds the offsets of deleted input files.
        whole &= damaged.isdisjoint(retired_offset_files(manifest.positions))
        return CheckpointState(manifest.at, whole, tuple(faults))

    def _read_data_file(self, name: str) -> None:
        # Imported here: numpy is slow to import.
        from trilith.ps.store.formats.base_reader import BaseReader
        from trilith.ps.store.formats.block_file import read_block

        shard = parse_shard_number(name)
        at = parse_cursor(name)
        if shard is None or at is None:
            raise CorruptFileError(
                name,
                "is not named like a checkpoint data file (a base snapshot or a block of changes)",
            )
        if name.startswith(BLOCKS):
            self.follows[shard, at] = read_block(self.location, shard, at).previous_cursor
        else:
            BaseReader(self.location, shard, at).verify()

    def _check_identity(self) -> None:
        if read_identity(self.location) is None:
            raise FileMissingError(self.location.url, IDENTITY)

    def _check_recent_examples(self) -> None:
        data = self.location.read(RECENT_EXAMPLES)
        decode_record(FileKind.RECENT_EXAMPLES, data, RECENT_EXAMPLES)

    def _run_check(self, name: str, check: Callable[[], object]) -> None:
        """Run a check that reads the file `name`, record its problem, and count the file. A missing file is ignored."""
        try:
            check()
        except (CorruptFileError, ForeignFileError) as error:
            self.problems[name] = error.fault
        except FileMissingError:
            return  # pruned since the listing; reported if a checkpoint needs it
        self.files += 1

    def _block_order_problems(self, chain: ShardChain) -> list[FileProblem]:
        """Return a problem for each readable block that does not build on the file before it in the chain."""
        problems = []
        predecessors = (chain.base, *map(block_end_version, chain.blocks))
        for before, at in zip(predecessors, chain.blocks, strict=False):
            follows = self.follows.get((chain.shard, at))
            if follows is None:  # the file is unreadable, which is reported already
                continue
            starts_empty_shard = before is None and follows.epoch == 0
            if follows == before or starts_empty_shard:
                continue

            after = "nothing" if before is None else f"epoch {before.epoch}"
            problems.append(
                FileProblem(
                    block_name(chain.shard, at),
                    f"follows epoch {follows.epoch} of generation {follows.generation}, but the "
                    f"checkpoint lists it after {after}",
                )
            )
        return problems


def _unrecognized_files(location: Location) -> list[str]:
    return [info.name for info in location.list() if not is_store_file(info.name)]
