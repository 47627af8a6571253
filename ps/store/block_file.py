"""Read and write block files, each of which holds the changes to one shard for one model version."""

from __future__ import annotations

from typing import TYPE_CHECKING

import xxhash

from trilith.base.errors import (
    CorruptBlockError,
    CorruptFileError,
    ForeignBlockError,
    ForeignFileError,
)
from trilith.ps.block.codec import VERSION, decode_block, encoded_parts
from trilith.ps.store.names import block_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.store.location import Location


# These are the same in every format version (see ps.block.codec).
_CHECKSUM_BYTES = 16
_VERSION_AT = 4


def read_block(location: Location, shard: int, at: Cursor, model: str | None = None) -> Block:
    """Read a shard's incremental update (block) for the version `at`. Its arrays are read-only.

    Raises CorruptFileError if the file is corrupt or does not match its name, ForeignFileError for another
    format version, ForeignBlockError if `model` is given and differs, FileMissingError or
    StoreUnavailableError.
    """
    return read_block_sized(location, shard, at, model)[0]


def read_block_sized(
    location: Location, shard: int, at: Cursor, model: str | None = None
) -> tuple[Block, int]:
    """Read a shard's incremental update like read_block(), and also return the file size in bytes."""
    name = block_name(shard, at)
    data = location.read(name)
    try:
        block = decode_block(data)
    except CorruptBlockError as error:
        raise CorruptFileError(name, str(error)) from error
    except ForeignBlockError as error:
        # The checksum distinguishes another version from a damaged version number.
        if xxhash.xxh3_128_digest(data[:-_CHECKSUM_BYTES]) != data[-_CHECKSUM_BYTES:]:
            raise CorruptFileError(
                name, "the file is corrupt: it does not match its checksum"
            ) from error
        version = int.from_bytes(data[_VERSION_AT : _VERSION_AT + 2], "little")
        raise ForeignFileError(name, version, VERSION) from error
    if (block.shard, block.cursor, block.base) != (shard, at, False):
        raise CorruptFileError(
            name,
            "the file does not match its name: it holds "
            f"{'a full snapshot' if block.base else 'an update'} of shard {block.shard} at model "
            f"version {block.epoch} (fencing token {block.generation})",
        )
    if model is not None and block.model != model:
        raise ForeignBlockError(
            f"checkpoint file {name} belongs to model {block.model}, not {model}"
        )
    return block, len(data)


def write_block(location: Location, block: Block) -> int:
    """Write a shard's incremental update (block) to its file, and return the file size in bytes.

    Raises ShapeError or StoreUnavailableError, in which case no file appears.
    """
    written = 0

    def counted() -> Iterator[bytes | memoryview]:
        nonlocal written
        for part in encoded_parts(block):
            written += len(part)
            yield part

    location.write(block_name(block.shard, block.cursor), counted())
    return written
