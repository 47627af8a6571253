"""Names of a store's files, and what a name says. They are part of the format.

store.identity                                 the layout's version
claims/g000002.claim                           a lease; the highest fencing token wins
blocks/shard-0003/e000000000042-g000002.block
bases/shard-0003/e000000000042-g000002.base
commits/e000000000042-g000002.commit           the manifest of a checkpoint; written last
snapshots/NAME.snapshot                        a checkpoint that retention never deletes
serving.models                                 which models the job's servers answer with, if it has several
guard.state                                    what a job's guard takes for usual
store.lock                                     local stores only: locked while a writer lives
*.tmp-…                                        being written; never read
"""

from __future__ import annotations

import re

from trilith.base.errors import SpecError
from trilith.ps.block.block import Cursor

BLOCKS = "blocks"
BASES = "bases"
MANIFESTS = "commits"
LEASES = "claims"
SNAPSHOTS = "snapshots"
IDENTITY = "store.identity"
SERVING = "serving.models"
LOCK = "store.lock"
GUARD = "guard.state"
# The snapshot of what replicas serve while the guard holds publishing; there is none otherwise.
LAST_GOOD = "last-good"

_CURSOR = re.compile(r"e(\d{12})-g(\d{6})\.(block|base|commit)")
_LEASE = re.compile(r"g(\d{6,})\.claim")
_SHARD = re.compile(rf"(?:{BLOCKS}|{BASES})/shard-(\d{{4,}})/[^/]+")
_SNAPSHOT = re.compile(rf"{SNAPSHOTS}/(.+)\.snapshot")
_SNAPSHOT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


def block_name(shard: int, at: Cursor) -> str:
    """The file of the block that ends at a cursor, relative to the store."""
    return f"{BLOCKS}/shard-{shard:04d}/e{at.epoch:012d}-g{at.generation:06d}.block"


def base_name(shard: int, at: Cursor) -> str:
    return f"{BASES}/shard-{shard:04d}/e{at.epoch:012d}-g{at.generation:06d}.base"


def manifest_name(at: Cursor) -> str:
    return f"{MANIFESTS}/e{at.epoch:012d}-g{at.generation:06d}.commit"


def lease_name(fencing_token: int) -> str:
    return f"{LEASES}/g{fencing_token:06d}.claim"


def snapshot_file(name: str) -> str:
    """The file of a snapshot. Raises SpecError if the name is not allowed."""
    if not is_snapshot_name(name):
        raise SpecError(
            f"{name!r} cannot be a snapshot's name; use up to 100 letters, digits, dots, dashes and "
            "underscores, a letter or digit first"
        )
    return f"{SNAPSHOTS}/{name}.snapshot"


def fencing_token_of(name: str) -> int | None:
    """The fencing token of a lease's file; None if the file is not a lease's."""
    found = _LEASE.fullmatch(name.rsplit("/", 1)[-1])
    return int(found[1]) if found else None


def shard_of(name: str) -> int | None:
    """The shard of a block's or base's file; None if the file is neither."""
    found = _SHARD.fullmatch(name)
    return int(found[1]) if found else None


def snapshot_of(name: str) -> str | None:
    """The snapshot's name by its file; None if the file is not a snapshot's."""
    found = _SNAPSHOT.fullmatch(name)
    return found[1] if found and is_snapshot_name(found[1]) else None


def cursor_of(name: str) -> Cursor | None:
    """The cursor of a block's, base's or manifest's file; None if the file is none of these."""
    found = _CURSOR.fullmatch(name.rsplit("/", 1)[-1])
    return Cursor(int(found[1]), int(found[2])) if found else None


def is_store_file(name: str) -> bool:
    """Whether a store may have a file of that name."""
    at, shard, fencing_token, snapshot = (
        cursor_of(name),
        shard_of(name),
        fencing_token_of(name),
        snapshot_of(name),
    )
    expected = {IDENTITY, LOCK, SERVING, GUARD}
    if at is not None:
        expected.add(manifest_name(at))
        if shard is not None:
            expected |= {block_name(shard, at), base_name(shard, at)}
    if fencing_token is not None:
        expected.add(lease_name(fencing_token))
    if snapshot is not None:
        expected.add(snapshot_file(snapshot))
    return name in expected


def is_snapshot_name(name: str) -> bool:
    """Whether the name is allowed for a snapshot: letters, digits, dots, dashes; no path."""
    return _SNAPSHOT_NAME.fullmatch(name) is not None and ".tmp-" not in name
