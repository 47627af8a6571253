"""The container format of a store's small files: leases, manifests, snapshots and its identity.

    magic 4 | version u16 | kind u16 | payload bytes u32 | payload (msgpack) | xxh3-128

In every format version, the checksum covers everything before it. That distinguishes a record of another
version from a corrupt one. Decoding uses no pickle.
"""

from __future__ import annotations

import struct
from enum import IntEnum

import msgpack
import xxhash

from trilith.base.errors import CorruptFileError, ForeignFileError

MAGIC = b"TLRC"
VERSION = 2
# Version 1 differs only in the fields of manifests (ps.store.manifest).
_OLDEST_VERSION = 1

_PRELUDE = struct.Struct("<4sHHI")
CHECKSUM_BYTES = 16


class FileKind(IntEnum):
    """The type of a metadata file in a checkpoint store. The numbers are part of the file format."""

    IDENTITY = 1
    LEASE = 2
    MANIFEST = 3
    SNAPSHOT = 4
    SERVING = 5
    DEFINITION = 6
    RETIRED = 7
    PARTITIONS = 8
    DELETIONS = 9
    WITHDRAWALS = 10
    GRAPH = 11
    RECENT_EXAMPLES = 12
    VERDICT = 13
    SKIPS = 20
    NOTICE = 21
    LINKS = 22
    LOOP_HISTORY = 23
    EXPIRY_SCHEDULES = 24


def encode_record(kind: FileKind, fields: list[object]) -> bytes:
    """Serialize a record deterministically."""
    payload: bytes = msgpack.packb(fields)
    content = _PRELUDE.pack(MAGIC, VERSION, kind, len(payload)) + payload
    return content + xxhash.xxh3_128_digest(content)


def decode_record(kind: FileKind, data: bytes, name: str) -> object:
    """Verify a record and return its fields. `name` is the file name for error messages.

    Raises only CorruptFileError for invalid bytes or another kind, or ForeignFileError for another version.
    """
    if len(data) < _PRELUDE.size + CHECKSUM_BYTES:
        raise CorruptFileError(name, f"the file is too short for a record ({len(data)} bytes)")
    magic, version, found_kind, payload_bytes = _PRELUDE.unpack_from(data)
    if magic != MAGIC:
        raise CorruptFileError(
            name,
            f"the file is corrupt or is not a Trilith file: it begins with {magic!r}, expected {MAGIC!r}",
        )

    declared_bytes = _PRELUDE.size + payload_bytes + CHECKSUM_BYTES
    is_known_version = _OLDEST_VERSION <= version <= VERSION
    if is_known_version and len(data) < declared_bytes:
        raise CorruptFileError(
            name, f"the file is truncated: it has {len(data):,} of {declared_bytes:,} bytes"
        )

    content = data[:-CHECKSUM_BYTES]
    checksum = data[-CHECKSUM_BYTES:]
    computed = xxhash.xxh3_128_digest(content)
    if computed != checksum:
        raise CorruptFileError(
            name,
            f"the file is corrupt: its {len(data)} bytes have checksum {computed.hex()}, expected "
            f"{checksum.hex()}",
        )

    if not is_known_version:
        raise ForeignFileError(name, version, VERSION)
    if len(content) - _PRELUDE.size != payload_bytes:
        raise CorruptFileError(
            name,
            f"the file has a payload of {len(content) - _PRELUDE.size} bytes, but declares "
            f"{payload_bytes}",
        )
    if found_kind != kind:
        raise CorruptFileError(
            name,
            f"the file is the wrong kind of metadata file: its header has kind {found_kind}, "
            f"expected {int(kind)}",
        )

    try:
        payload: object = msgpack.unpackb(
            memoryview(content)[_PRELUDE.size :], use_list=True, strict_map_key=True
        )
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise CorruptFileError(
            name, f"the file is corrupt: its payload is not msgpack ({error})"
        ) from error
    return payload
