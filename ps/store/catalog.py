"""List and look up the checkpoints in a store, and the files that each one needs.

A snapshot here is a named copy of a manifest, which *pins* its checkpoint against pruning. It is not a base snapshot. A
checkpoint's ID is the cursor `at`, and an inventory's `checkpoint_ids` lists the newest first.
"""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, ClassVar, NamedTuple
from weakref import WeakKeyDictionary

from xxhash import xxh3_128_digest

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    ForeignFileError,
    NoCheckpointError,
    SpecError,
)
from trilith.ps.block.block import Cursor
from trilith.ps.store.fallback import describe_fallback
from trilith.ps.store.inventory import Inventory, age_sort_key, blocks_added, newest_first
from trilith.ps.store.manifest import decode_manifest, decode_snapshot
from trilith.ps.store.names import (
    BASES,
    BLOCKS,
    MANIFESTS,
    SNAPSHOTS,
    base_name,
    block_name,
    manifest_name,
    parse_cursor,
    parse_shard_number,
    parse_snapshot,
    snapshot_file_name,
)
from trilith.ps.store.records.identity import read_identity
from trilith.ps.store.records.lease_record import fencing_tokens

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import FileInfo, Location
    from trilith.ps.store.manifest import Manifest, ShardChain, Snapshot
    from trilith.ps.stream import Positions

logger = logging.getLogger(__name__)

# The number of concurrent reads of small files from a remote store.
_READERS = 16
# Each poll lists this many known manifests again, because a new manifest's name may sort before a known one's. Names
# start with the epoch, and a replaced coordinator may have committed a higher epoch than its successor has reached.
_OVERLAP = 8
# How often to list a store again whose newest checkpoint was pruned during the listing. Even twice in a row is rare.
_MOST_LISTINGS = 3


@dataclass(frozen=True, slots=True)
class CheckpointInfo:
    """A summary of one checkpoint.

    rows: The number of rows in all tables.
    bytes_to_read: The total size of the checkpoint's files.
    pinned_by: The names of the snapshots that protect the checkpoint from pruning.
    missing_files: The number of the checkpoint's files that are missing.
    """

    at: Cursor
    model: str
    created_us: int
    event_ts_us: int
    shards: int
    positions: Positions
    rows: int
    bytes_to_read: int
    aligned: bool
    pinned_by: tuple[str, ...] = ()
    missing_files: int = 0


class CheckpointCatalog:
    """A caching reader of a store's checkpoint manifests. Not thread-safe.

    Corrupt manifests and snapshots are skipped, and take_inventory() lists their errors. Methods may raise
    StoreUnavailableError.
    """

    def __init__(self, location: Location) -> None:
        self.location = location
        # The manifests of the last listing, by file name.
        self._manifests: dict[str, Manifest] = {}
        # The hash of each snapshot file among them, by file name.
        self._snapshot_hashes: dict[str, bytes] = {}
        # The chains and the description that were read last, whose objects the next manifest can share.
        self._chains: dict[int, ShardChain] = {}
        self._description: ModelDescription | None = None

    def take_inventory(self) -> Inventory:
        """List all of the store's current files and manifests."""
        # List manifests before the files that they reference, because writers use the opposite order.
        manifests, snapshots = self._manifest_files()
        faults: dict[str, str] = {}
        foreign: set[str] = set()
        by_file = self._read_manifests([*manifests, *snapshots], faults, foreign)

        # A snapshot contains its manifest, so it can stand in for a missing or corrupt manifest file. The manifest
        # files come last, so they win if both are readable.
        by_cursor = {
            by_file[name].at: by_file[name] for name in (*snapshots, *manifests) if name in by_file
        }
        return Inventory(
            blocks=self._list_file_sizes(BLOCKS, block_name),
            bases=self._list_file_sizes(BASES, base_name),
            manifests=by_cursor,
            manifest_files={_cursor_or_zero(name): info for name, info in manifests.items()},
            pins={_snapshot_name(name): by_file[name].at for name in snapshots if name in by_file},
            snapshot_files=snapshots,
            faults=faults,
            foreign=frozenset(foreign),
            fencing_tokens=tuple(fencing_tokens(self.location)),
        )

    def positions(self) -> list[Positions]:
        """Return the stream offsets of all checkpoints, including those with missing files."""
        names = [name for files in self._manifest_files() for name in files]
        manifests = self._read_manifests(names, faults={}, foreign=set())
        return [manifest.positions for manifest in manifests.values()]

    def checkpoints(self) -> list[CheckpointInfo]:
        """Return the checkpoints, oldest first."""
        return summarize_checkpoints(self.take_inventory())

    def read(self, at: Cursor) -> Manifest:
        """Read a full manifest, from a snapshot of the checkpoint if its own file is missing or corrupt.

        Raises NoCheckpointError, CorruptFileError or ForeignFileError.
        """
        name = manifest_name(at)
        try:
            return decode_manifest(self.location.read(name), name)
        except (FileMissingError, CorruptFileError) as error:
            pinned = self._read_pinned(at)
            if pinned is not None:
                return pinned
            if isinstance(error, CorruptFileError):
                raise
            raise self._no_checkpoint_error(at.epoch) from error

    def read_epoch(self, epoch: int) -> Manifest:
        """Read the checkpoint with this epoch number. If there are several, read the newest.

        Raises CorruptFileError, ForeignFileError, or NoCheckpointError with the nearest epochs.
        """
        known = self._list_cursors(MANIFESTS) + list(self.take_inventory().pins.values())
        matches = newest_first(at for at in known if at.epoch == epoch)
        if not matches:
            raise self._no_checkpoint_error(epoch)
        return self.read(matches[0])

    def read_by_name_or_epoch(self, which: str) -> Manifest:
        """Read the manifest of the checkpoint with this snapshot name or epoch.

        If some of its files are missing, the result lists equivalent files instead, if the store has any.
        Raises NoCheckpointError, CorruptFileError or ForeignFileError.
        """
        manifest = self.read(self.find(which))
        return self.manifest_avoiding_damage(manifest, damaged=()) or manifest

    def has_snapshot(self, name: str) -> bool:
        """Return whether a readable snapshot has this name."""
        file = snapshot_file_name(name)
        try:
            decode_snapshot(self.location.read(file), file)
        except FileMissingError, CorruptFileError, ForeignFileError:
            return False
        return True

    def missing_files(self, manifest: Manifest) -> list[str]:
        """Return the files that a manifest references but the store lacks, without reading other manifests."""
        listed = Inventory(
            blocks=self._list_file_sizes(BLOCKS, block_name),
            bases=self._list_file_sizes(BASES, base_name),
        )
        return listed.missing_files(manifest)

    def find(self, which: str) -> Cursor:
        """Return the newest checkpoint with this snapshot name or epoch. Raises NoCheckpointError."""
        inventory = self.take_inventory()
        if which in inventory.pins:
            return inventory.pins[which]
        if which.isascii() and which.isdigit():
            known = {*inventory.manifests, *inventory.manifest_files}
            matches = newest_first(at for at in known if at.epoch == int(which))
            if matches:
                return matches[0]

        epochs = sorted({at.epoch for at in inventory.manifests})
        have = f"epochs {epochs[0]} to {epochs[-1]}" if epochs else "no checkpoint"
        named = f", and snapshots {', '.join(sorted(inventory.pins))}" if inventory.pins else ""
        raise NoCheckpointError(
            f"store {self.location.url} has no checkpoint {which!r}; it has {have}{named} (see ps-admin "
            "list)"
        )

    def newest_cursor(self) -> Cursor:
        """Return the highest epoch and the highest generation in the store's file names, or (0, 0) if it is empty."""
        seen = [at for folder in (BLOCKS, BASES, MANIFESTS) for at in self._list_cursors(folder)]
        generations = [at.generation for at in seen] + fencing_tokens(self.location)
        return Cursor(max((at.epoch for at in seen), default=0), max(generations, default=0))

    def manifest_avoiding_damage(
        self, manifest: Manifest, damaged: Collection[str]
    ) -> Manifest | None:
        """Return a manifest for the same checkpoint that avoids the damaged files, or None if impossible."""
        return self.take_inventory().manifest_avoiding_damage(manifest, damaged)

    def newest_intact(
        self, damaged: Collection[str] = (), *, warn: Callable[[str], None] = lambda _: None
    ) -> Manifest | None:
        """Return the newest checkpoint that can be restored, or None.

        damaged: Files that are known to be corrupt. Missing files and corrupt manifests are detected here.
        warn: Receives a WarningMessage if the store has a newer checkpoint, which is damaged.
        """
        newest = None if damaged else self._newest_if_complete()
        if newest is not None:
            return newest

        # The newest listed checkpoint may seem damaged only because it was pruned during the listing. So list again
        # before settling for an older one.
        inventory = self.take_inventory()
        for _ in range(_MOST_LISTINGS):
            intact = self._read_newest_intact(inventory, damaged)
            if intact is None or intact.at == inventory.checkpoint_ids[0]:
                break

            # Pruning deletes a manifest before its files, so a checkpoint that is still listed is really damaged.
            skipped = inventory.checkpoint_ids[0]
            later = self.take_inventory()
            if skipped in later.checkpoint_ids:
                warn(describe_fallback(self.location.url, inventory, skipped, intact, damaged))
                break
            inventory = later
        return intact

    def _read_newest_intact(
        self, inventory: Inventory, damaged: Collection[str]
    ) -> Manifest | None:
        """Return the inventory's newest intact checkpoint whose manifest can still be read, or None.

        An inventory's manifests lack the workers' saved state, so the chosen one is read again.
        """
        candidates = dict(inventory.manifests)
        while True:
            intact = replace(inventory, manifests=candidates).newest_intact(damaged)
            if intact is None:
                return None
            try:
                return replace(intact, worker=self.read(intact.at).worker)
            except NoCheckpointError, CorruptFileError:  # lost since the listing
                del candidates[intact.at]

    def _newest_if_complete(self) -> Manifest | None:
        """Return the newest checkpoint's manifest if all its files exist, without reading other manifests."""
        known = self._list_cursors(MANIFESTS)
        pinned = [snapshot.manifest.at for snapshot in self.snapshots()]
        if not known:
            return None
        newest = newest_first(known)[0]
        # If only a snapshot holds the newest checkpoint, the caller must take a full inventory.
        if newest != newest_first(known + pinned)[0]:
            return None

        try:
            manifest = self.read(newest)
        except NoCheckpointError, CorruptFileError:
            return None
        return None if self.missing_files(manifest) else manifest

    def _manifest_files(self) -> tuple[dict[str, FileInfo], dict[str, FileInfo]]:
        """List the manifest files and the snapshot files, by name."""
        manifests = {
            info.name: info for info in self.location.list(MANIFESTS) if _is_manifest(info.name)
        }
        snapshots = {
            info.name: info for info in self.location.list(SNAPSHOTS) if parse_snapshot(info.name)
        }
        return manifests, snapshots

    def _read_manifests(
        self, names: list[str], faults: dict[str, str], foreign: set[str]
    ) -> dict[str, Manifest]:
        """Read manifest and snapshot files, and return their manifests by file name, without the workers' saved state.

        faults: Receives the error message of each unreadable file.
        foreign: Receives the names of the files that have another format version.
        """
        cached = self._manifests
        hashes: dict[str, bytes] = {}

        def try_read_manifest(name: str) -> Manifest | CorruptFileError | ForeignFileError | None:
            try:
                data = self.location.read(name)
                if not parse_snapshot(name):
                    return decode_manifest(data, name)
                hashes[name] = xxh3_128_digest(data)
                if name in cached and hashes[name] == self._snapshot_hashes.get(name):
                    return cached[name]
                return decode_snapshot(data, name).manifest
            except FileMissingError:  # pruned since the listing
                return None
            except (CorruptFileError, ForeignFileError) as error:
                return error

        # A snapshot name may be reused for another checkpoint, so its file is read again, and decoded if it has changed.
        manifests = {
            name: cached[name] for name in names if name in cached and not parse_snapshot(name)
        }
        wanted = [name for name in names if name not in manifests]
        if self.location.is_local or len(wanted) < 2:
            results = list(map(try_read_manifest, wanted))
        else:
            with ThreadPoolExecutor(_READERS, thread_name_prefix="catalog") as readers:
                results = list(readers.map(try_read_manifest, wanted))

        for name, result in zip(wanted, results, strict=True):
            if isinstance(result, CorruptFileError):
                faults[name] = result.fault
            elif isinstance(result, ForeignFileError):
                faults[name] = str(result)
                foreign.add(name)
            elif result is not None:
                is_cached = result is cached.get(name)
                manifests[name] = result if is_cached else self._intern_manifest(result)

        self._manifests = manifests
        self._snapshot_hashes = hashes
        return manifests

    def _intern_manifest(self, manifest: Manifest) -> Manifest:
        """Return a copy that uses less memory, because a store may have thousands of manifests.

        The copy shares equal objects with earlier manifests, and lacks the workers' saved state.
        """
        if manifest.description == self._description:
            manifest = replace(manifest, description=self._description)
        self._description = manifest.description
        return replace(manifest, shards=tuple(map(self._intern_chain, manifest.shards)), worker=b"")

    def _intern_chain(self, chain: ShardChain) -> ShardChain:
        """Return an equal chain that shares the cursor objects of the shard's previous chain, if it extends that."""
        previous = self._chains.get(chain.shard)
        added = blocks_added(previous, chain)
        if previous is not None and added is not None:
            chain = replace(chain, blocks=(*previous.blocks, *added))
        self._chains[chain.shard] = chain
        return chain

    def _list_cursors(self, folder: str) -> list[Cursor]:
        cursors = (parse_cursor(info.name) for info in self.location.list(folder))
        return [at for at in cursors if at is not None]

    def _list_file_sizes(
        self, folder: str, name_of: Callable[[int, Cursor], str]
    ) -> dict[tuple[int, Cursor], int]:
        """Return the sizes of a folder's files by shard and cursor, if `name_of` gives their names."""
        sizes = {}
        for info in self.location.list(folder):
            at = parse_cursor(info.name)
            shard = parse_shard_number(info.name)
            if at is not None and shard is not None and info.name == name_of(shard, at):
                sizes[shard, at] = info.size
        return sizes

    def _read_pinned(self, at: Cursor) -> Manifest | None:
        for snapshot in self.snapshots():
            if snapshot.manifest.at == at:
                return snapshot.manifest
        return None

    def snapshots(self, on_damaged: Callable[[str], None] = lambda _: None) -> Iterator[Snapshot]:
        """Yield the readable snapshots. `on_damaged` receives the name of each unreadable snapshot file."""
        for info in self.location.list(SNAPSHOTS):
            try:
                yield decode_snapshot(self.location.read(info.name), info.name)
            except FileMissingError:  # deleted since the listing
                continue
            except CorruptFileError, ForeignFileError:
                if parse_snapshot(info.name):
                    on_damaged(info.name)

    def _no_checkpoint_error(self, epoch: int) -> NoCheckpointError:
        known = sorted(checkpoint.at.epoch for checkpoint in self.checkpoints())
        before = max((e for e in known if e <= epoch), default=None)
        after = min((e for e in known if e > epoch), default=None)
        nearest = [f"{e}" for e in (before, after) if e is not None]
        what = f"the nearest {'is' if len(nearest) == 1 else 'are'} {' and '.join(nearest)}"
        return NoCheckpointError(
            f"store {self.location.url} has no checkpoint of epoch {epoch}; "
            + (what if nearest else "it has none at all")
        )


class _PollState(NamedTuple):
    """The result of a poll, and the starting point of the next one.

    newest: The checkpoint that the poll returned.
    after: The next poll lists only the manifest files whose names sort after this one. With "", it lists all.
    listed: The known files in that range. If the next poll lists exactly these, it returns `newest` again. With None,
        the next poll ignores `after`, and checks the whole store.
    """

    newest: Manifest | None = None
    after: str = ""
    listed: list[FileInfo] | None = None


def _next_poll_state(manifest: Manifest | None, after: str, listed: list[FileInfo]) -> _PollState:
    """Return the state after a poll that has listed the files after `after`, and has chosen `manifest`."""
    newest_listed = _newest_listed_cursor(listed)
    if manifest is None or newest_listed is None:
        # Without a checkpoint or a listed file, only the result for an empty store can be reused.
        is_store_empty = not listed and not after
        return _PollState(manifest, after, listed=[] if is_store_empty else None)

    # The manifest may be newer than all listed ones, if it was committed during the poll.
    name = manifest_name(manifest.at)
    is_fallback = age_sort_key(manifest.at) < age_sort_key(newest_listed)
    # A short listing is not enough if the newest checkpoint is unusable, or if the chosen one is outside its range.
    if is_fallback or name <= after:
        return _PollState(manifest, after, listed=None)

    # Move the range forward, to start at most _OVERLAP files before the chosen manifest. Later polls must still list
    # that manifest, so that its absence reveals a replaced store.
    earlier = [info.name for info in listed if info.name < name]
    if len(earlier) >= _OVERLAP:
        after = earlier[-_OVERLAP]
    return _PollState(manifest, after, [info for info in listed if info.name > after])


def _newest_listed_cursor(listed: list[FileInfo]) -> Cursor | None:
    return max((_cursor_or_zero(info.name) for info in listed), key=age_sort_key, default=None)


class NewestCheckpointPoller:
    """A poller of a store's newest intact checkpoint, which lists only the last manifests. Not thread-safe."""

    # Each remote location's last poll, from which a new poller resumes instead of listing all files.
    _LAST_POLLS: ClassVar[WeakKeyDictionary[Location, _PollState]] = WeakKeyDictionary()

    def __init__(self, location: Location) -> None:
        self._catalog = CheckpointCatalog(location)
        self._state = self._LAST_POLLS.get(location, _PollState())
        self._reported_damage: set[str] = set()

    def poll(self, damaged: Collection[str] = ()) -> Manifest | None:
        """Return the newest checkpoint that avoids the damaged files, or None. Raises StoreError.

        A new checkpoint's files are assumed to exist. If a file is missing, call this again with its name in `damaged`.
        """
        if damaged:
            self._state = self._state._replace(listed=None)
            return self._catalog.newest_intact(damaged, warn=partial(self._warn_once, damaged))

        location = self._catalog.location
        after = "" if self._state.listed is None else self._state.after
        listed = [info for info in location.list_after(MANIFESTS, after) if _is_manifest(info.name)]
        if listed == self._state.listed:
            return self._state.newest

        manifest = self._read_successor(listed) or self._catalog.newest_intact()
        self._state = _next_poll_state(manifest, after, listed)
        if not location.is_local:
            self._LAST_POLLS[location] = self._state
        return manifest

    def _warn_once(self, damaged: Collection[str], message: str) -> None:
        if not self._reported_damage.issuperset(damaged):
            self._reported_damage.update(damaged)
            logger.warning("%s", message)

    def _read_successor(self, listed: list[FileInfo]) -> Manifest | None:
        """Read the newest listed manifest, without checking its files. Return None if the whole store must be checked.

        That is the case if the last poll left no listing or no checkpoint, or if the newest listed manifest is missing,
        unreadable, or older than that checkpoint.
        """
        previous = self._state.newest
        newest = _newest_listed_cursor(listed)
        if not self._state.listed or previous is None or newest is None:
            return None
        if age_sort_key(newest) < age_sort_key(previous.at):
            return None

        try:
            return self._catalog.read(newest)
        except NoCheckpointError, CorruptFileError:
            return None


def summarize_checkpoints(inventory: Inventory) -> list[CheckpointInfo]:
    """Summarize the checkpoints of an inventory, oldest first."""
    pinned: dict[Cursor, list[str]] = {}
    for name, at in sorted(inventory.pins.items()):
        pinned.setdefault(at, []).append(name)

    checkpoints = []
    by_shard: dict[int, _ShardFiles] = {}
    for manifest in inventory.oldest_first():
        size = missing = 0
        for chain in manifest.shards:
            files = _measure_shard_files(inventory, by_shard.get(chain.shard), chain)
            by_shard[chain.shard] = files
            size += files.size_bytes
            missing += files.missing

        checkpoints.append(
            CheckpointInfo(
                at=manifest.at,
                model=manifest.model,
                created_us=manifest.created_us,
                event_ts_us=manifest.event_ts_us,
                shards=len(manifest.shards),
                positions=manifest.positions,
                rows=sum(manifest.rows.values()),
                bytes_to_read=size,
                aligned=manifest.aligned,
                pinned_by=tuple(pinned.get(manifest.at, ())),
                missing_files=missing,
            )
        )
    return checkpoints


class _ShardFiles(NamedTuple):
    """A shard's chain of files, the total size of those that exist, and the number of those that are missing."""

    chain: ShardChain
    size_bytes: int
    missing: int


def _measure_shard_files(
    inventory: Inventory, previous: _ShardFiles | None, chain: ShardChain
) -> _ShardFiles:
    """Look up the sizes of a shard's files.

    previous: The result for the same shard in the previous checkpoint. If `chain` extends that checkpoint's chain,
        only the added blocks are looked up.
    """
    added = None if previous is None else blocks_added(previous.chain, chain)
    if previous is None or added is None:
        sizes = [inventory.blocks.get((chain.shard, at)) for at in chain.blocks]
        if chain.base is not None:
            sizes.append(inventory.bases.get((chain.shard, chain.base)))
        size = missing = 0
    else:
        sizes = [inventory.blocks.get((chain.shard, at)) for at in added]
        size = previous.size_bytes
        missing = previous.missing

    # The size of a missing file is None.
    present = [file_size for file_size in sizes if file_size is not None]
    return _ShardFiles(chain, size + sum(present), missing + len(sizes) - len(present))


def _is_manifest(name: str) -> bool:
    """Return whether a file is a manifest, by rebuilding its name from the cursor in it."""
    return name == manifest_name(_cursor_or_zero(name))


def _cursor_or_zero(name: str) -> Cursor:
    return parse_cursor(name) or Cursor(0, 0)


def _snapshot_name(name: str) -> str:
    return parse_snapshot(name) or ""


def find_manifest(
    location: Location, version: str | None, warn: Callable[[str], None] = logger.warning
) -> Manifest:
    """Return the manifest for a model version or snapshot name, or of the newest complete checkpoint if None.

    Damaged files are replaced with equivalent ones if possible. If an older checkpoint must be used instead, `warn`
    receives a WarningMessage. Raises SpecError, NoCheckpointError or CorruptFileError.
    """
    check_is_store(location)
    catalog = CheckpointCatalog(location)
    manifest = (
        catalog.newest_intact(warn=warn)
        if version is None
        else catalog.read_by_name_or_epoch(version)
    )
    if manifest is None:
        raise NoCheckpointError(
            f"store {location.url} has no complete checkpoint; run ps-admin verify to list the "
            "missing files"
        )
    return manifest


def check_is_store(location: Location) -> None:
    """Raise SpecError if a location holds no checkpoint store. A damaged store passes."""
    with suppress(CorruptFileError):
        if read_identity(location) is None and not location.list(MANIFESTS):
            raise SpecError(
                f"{location.url} is not a store: {location.explain_why_empty()}. Give --target the "
                "store of a job, or HOST:PORT of a running job"
            )
