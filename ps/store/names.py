"""Build and parse the names of a store's files, which are part of the storage format.

store.identity                                 the layout version
claims/g000002.claim                           a lease; the highest fencing token wins
blocks/shard-0003/e000000000042-g000002.block
blocks/shard-0003/e000000000042-g000002.merged several blocks in one file, ending with this one
bases/shard-0003/e000000000042-g000002.base
commits/e000000000042-g000002.commit           a checkpoint's manifest, written last
snapshots/NAME.snapshot                        a checkpoint that retention never deletes
retired/g000000000007.offsets                  the stream offsets of deleted input files
withdrawals/v00000000008589934592.list         the withdrawn items; the highest version wins
skips/v00000000008589934592.list               the changes to the skipped ranges; the highest version wins
removals/KIND-HASH.notice                      the removals of another job
removals.links                                 the event logs and stores with which the job shares its removals
handover/v00001799067232000000.list            another job's withdrawals in an earlier format, until merged
model.definition                               the job keys that concern the model
model.origin                                   a hash of the init_from that the model started from
stream.partitions                              where the job began to read a topic, and the topic's ID
loop.history                                   the history and the writer of a job of tables alone
serving.models                                 the models to serve, and any pause or hold
deletions/v00000000008589934592.list           the deleted IDs; the highest version wins
replicas.addresses                             the addresses of a cluster job's ready replicas
starts/ID.notice                               a notice that a cluster job is starting
guard.state                                    the guard's baseline of normal behavior
guard.verdict                                  the guard's current alarm, for jobs that serve the model
recent.examples                                a sample of the latest training examples
waiting/…                                      what a replay served, until the labels arrive
graphs/KEY.graph, graphs/KEY.PERIOD.claim      a cached ONNX export, and a server's claim to make it
store.lock                                     held by the live writer (local stores only)
*.tmp-…                                        a file being written; never read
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
RETIRED = "retired"
WITHDRAWALS = "withdrawals"
HANDOVER = "handover"
SKIPS = "skips"
NOTICES = "removals"
LINKS = "removals.links"
IDENTITY = "store.identity"
DEFINITION = "model.definition"
ORIGIN = "model.origin"
PARTITIONS = "stream.partitions"
LOOP_HISTORY = "loop.history"
SERVING = "serving.models"
DELETIONS = "deletions"
ADDRESSES = "replicas.addresses"
STARTS = "starts"
LOCK = "store.lock"
GUARD = "guard.state"
VERDICT = "guard.verdict"
RECENT_EXAMPLES = "recent.examples"
GRAPHS = "graphs"
WAITING = "waiting"
# The snapshot that replicas serve while the guard has paused publishing. It exists only then.
LAST_GOOD = "last-good"
# The prefix of the other snapshots that keep the checkpoints which replicas serve during a pause or hold.
HELD_BY = "held-by-"
# The suffix of a second such snapshot, which tells a promoted model's own job that its model is the live one.
OF_LIVE_MODEL = ".live"
# The prefix of the automatic snapshot of a model from before a change.
BEFORE_CHANGE = "before-change-"

_CURSOR = re.compile(r"e(\d{12})-g(\d{6,})\.(block|merged|base|commit)")
_LEASE = re.compile(r"g(\d{6,})\.claim")
_RETIRED = re.compile(rf"{RETIRED}/g\d{{12}}\.offsets")
_VERSIONED = re.compile(rf"(?:{WITHDRAWALS}|{HANDOVER}|{DELETIONS}|{SKIPS})/v(\d{{20}})\.list")
_NOTICE = re.compile(rf"{NOTICES}/[0-9a-f]+-[0-9a-f]+\.notice")
_SHARD = re.compile(rf"(?:{BLOCKS}|{BASES})/shard-(\d{{4,}})/[^/]+")
_SNAPSHOT = re.compile(rf"{SNAPSHOTS}/(.+)\.snapshot")
_SNAPSHOT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")


def merged_block_cursor(at: Cursor) -> Cursor:
    """Return the ID of the merged block that ends at a version. A negated token distinguishes it in a chain."""
    return Cursor(at.epoch, -abs(at.generation))


def block_end_version(at: Cursor) -> Cursor:
    """Return the version at which a block of a chain ends, whether or not the block is merged."""
    return Cursor(at.epoch, abs(at.generation))


def block_name(shard: int, at: Cursor) -> str:
    """Return the path, within the store, of the file with a shard's changes up to model version `at`."""
    kind = "merged" if at.generation < 0 else "block"
    return f"{BLOCKS}/shard-{shard:04d}/e{at.epoch:012d}-g{abs(at.generation):06d}.{kind}"


def base_name(shard: int, at: Cursor) -> str:
    return f"{BASES}/shard-{shard:04d}/e{at.epoch:012d}-g{at.generation:06d}.base"


def manifest_name(at: Cursor) -> str:
    return f"{MANIFESTS}/e{at.epoch:012d}-g{at.generation:06d}.commit"


def lease_name(fencing_token: int) -> str:
    return f"{LEASES}/g{fencing_token:06d}.claim"


def retired_offsets_name(fencing_token: int) -> str:
    return f"{RETIRED}/g{fencing_token:012d}.offsets"


def retired_offset_files(positions: dict[str, int]) -> list[str]:
    """Return the file of retired offsets that a checkpoint's offsets refer to, as a list of at most one.

    The file's name appears among the offsets as if it were a partition.
    """
    return list(filter(_RETIRED.fullmatch, positions))


def versioned_record_name(folder: str, version: int) -> str:
    return f"{folder}/v{version:020d}.list"


def parse_record_version(name: str) -> int | None:
    match = _VERSIONED.fullmatch(name)
    return int(match[1]) if match else None


def notice_name(kind: str, digest: str) -> str:
    return f"{NOTICES}/{kind}-{digest}.notice"


def is_notice_name(name: str) -> bool:
    return _NOTICE.fullmatch(name) is not None


def snapshot_file_name(name: str) -> str:
    """Return a snapshot's file name. Raises SpecError if the snapshot name is invalid."""
    if not is_snapshot_name(name):
        raise SpecError(
            f"{name!r} is not a valid snapshot name; use up to 100 letters, digits, dots, dashes and "
            "underscores, starting with a letter or digit"
        )
    return f"{SNAPSHOTS}/{name}.snapshot"


def serving_snapshot_name(job: str, at: Cursor) -> str:
    """Return the name of the snapshot by which a job keeps a checkpoint for its replicas, in any store."""
    # A snapshot's name has a limited length, and must not look like that of a temporary file.
    safe_job = job[:64].replace(".tmp-", "-tmp-")
    return f"{HELD_BY}{safe_job}_{at.epoch}"


def parse_fencing_token(name: str) -> int | None:
    """Parse the fencing token from a lease file's name, or return None for any other file."""
    match = _LEASE.fullmatch(name.rsplit("/", 1)[-1])
    return int(match[1]) if match else None


def parse_shard_number(name: str) -> int | None:
    """Parse the shard number from the name of a shard's checkpoint file. Return None for other files."""
    match = _SHARD.fullmatch(name)
    return int(match[1]) if match else None


def parse_snapshot(name: str) -> str | None:
    """Parse the snapshot name from a file name, or return None for any other file."""
    match = _SNAPSHOT.fullmatch(name)
    return match[1] if match and is_snapshot_name(match[1]) else None


def parse_cursor(name: str) -> Cursor | None:
    """Parse the model version and fencing token from a checkpoint file's name, or return None."""
    match = _CURSOR.fullmatch(name.rsplit("/", 1)[-1])
    sign = -1 if name.endswith(".merged") else 1
    return Cursor(int(match[1]), sign * int(match[2])) if match else None


def is_store_file(name: str) -> bool:
    """Return whether a file name belongs to the store's layout."""
    at = parse_cursor(name)
    shard = parse_shard_number(name)
    fencing_token = parse_fencing_token(name)
    snapshot = parse_snapshot(name)
    expected = {
        IDENTITY,
        DEFINITION,
        ORIGIN,
        PARTITIONS,
        LOOP_HISTORY,
        LOCK,
        SERVING,
        GUARD,
        VERDICT,
        ADDRESSES,
        RECENT_EXAMPLES,
        LINKS,
    }
    if _VERSIONED.fullmatch(name) or is_notice_name(name):
        return True

    # A name is valid if it can be rebuilt from its parsed parts.
    if at is not None:
        expected.add(manifest_name(at))
        if shard is not None:
            expected |= {block_name(shard, at), base_name(shard, at)}
    if fencing_token is not None:
        expected.add(lease_name(fencing_token))
    if snapshot is not None:
        expected.add(snapshot_file_name(snapshot))
    folders = (f"{WAITING}/", f"{RETIRED}/", f"{GRAPHS}/", f"{STARTS}/")
    return name in expected or name.startswith(folders)


def is_snapshot_name(name: str) -> bool:
    """Return whether a string is a valid snapshot name."""
    return _SNAPSHOT_NAME.fullmatch(name) is not None and ".tmp-" not in name
