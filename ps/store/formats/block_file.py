"""Read and write block files, each of which holds the changes to one shard for one model version."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import (
    CorruptBlockError,
    CorruptFileError,
    ForeignBlockError,
    ForeignFileError,
)
from trilith.ps.block.codec import (
    PIECE_BYTES,
    VERSION,
    compute_and_read_checksum,
    decode_block,
    decode_in_pieces,
    iter_encoded_chunks,
)
from trilith.ps.store.formats.base_reader import FileRanges
from trilith.ps.store.names import block_end_version, block_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.block.codec import Pieces, Read
    from trilith.ps.store.location import Location


# The byte offset of the format version in a block file. All versions keep it at this offset (see ps.block.codec).
_VERSION_AT = 4
_VERSION_BYTES = 2


def read_block(location: Location, shard: int, at: Cursor) -> Block:
    """Read a shard's incremental update (block) for the version `at`. Its arrays are read-only.

    Raises CorruptFileError if the file is corrupt or does not match its name, ForeignFileError for another
    format version, FileMissingError or StoreUnavailableError.
    """
    name = block_name(shard, at)
    data = memoryview(location.read(name))
    with _translate_block_errors(
        name, lambda offset, size: data[offset : offset + size], len(data)
    ):
        block = decode_block(data)
    return _validate_block(block, shard, at)


def read_in_pieces(
    location: Location,
    shard: int,
    at: Cursor,
    on_read: Callable[[int], None],
    size_bytes: int | None = None,
) -> tuple[Block, Pieces]:
    """Return a verified block's header, and an iterator over its rows. Raises the errors of read_block().

    on_read: Called at each read with the number of bytes to add to the progress. A large file is read twice, to verify
        it and then for its rows, so each read counts as half of its bytes.
    size_bytes: The file's size, if it is known. This saves a request.
    """
    file = FileRanges(location, block_name(shard, at), size_bytes)
    if file.size_bytes <= PIECE_BYTES:
        block = read_block(location, shard, at)
        on_read(file.size_bytes)
        return replace(block, tables={}), iter(block.tables.items())

    def read_range(offset: int, size: int) -> bytes:
        on_read(size // 2)
        return file.read(offset, size)

    with _translate_block_errors(file.name, read_range, file.size_bytes):
        head, pieces = decode_in_pieces(read_range, file.size_bytes)
    return _validate_block(head, shard, at), pieces


@contextmanager
def _translate_block_errors(name: str, read: Read, size: int) -> Iterator[None]:
    """Raise the codec's errors as errors about the file `name`, which has `size` bytes and is read by `read`."""
    try:
        yield
    except CorruptBlockError as error:
        raise CorruptFileError(name, str(error)) from error
    except ForeignBlockError as error:
        # The format version is unknown. If the checksum is wrong too, the file is damaged, and not in another format.
        computed, stored = compute_and_read_checksum(read, size)
        if computed != stored:
            raise CorruptFileError(
                name, "the file is corrupt: it does not match its checksum"
            ) from error
        version = int.from_bytes(read(_VERSION_AT, _VERSION_BYTES), "little")
        raise ForeignFileError(name, version, VERSION) from error


def _validate_block(block: Block, shard: int, at: Cursor) -> Block:
    """Return the block if it is the incremental update that its file name promises."""
    # The cursor `at` of a merged block marks it as merged, but the block itself holds the plain version.
    if block.base or block.shard != shard or block.cursor != block_end_version(at):
        raise CorruptFileError(
            block_name(shard, at),
            "the file does not match its name: it holds "
            f"{'a full snapshot' if block.base else 'an update'} of shard {block.shard} at model "
            f"version {block.epoch} (fencing token {block.generation})",
        )
    return block


def write_block(
    location: Location, block: Block, on_progress: Callable[[], None] = lambda: None
) -> int:
    """Write a shard's incremental update (block) to its file, and return the file size in bytes.

    Raises ShapeError or StoreUnavailableError, in which case no file appears.
    """
    written = 0

    def iter_counted_parts() -> Iterator[bytes | memoryview]:
        nonlocal written
        for part in iter_encoded_chunks(block):
            written += len(part)
            for offset in range(0, len(part), PIECE_BYTES):
                yield part[offset : offset + PIECE_BYTES]
                on_progress()

    location.write(block_name(block.shard, block.cursor), iter_counted_parts())
    return written
