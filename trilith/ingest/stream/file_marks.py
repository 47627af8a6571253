"""The facts that a checkpoint keeps about the part of a file that was read (docs/design/sources.md#changed-files)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from xxhash import xxh32_intdigest

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


class FileMark(NamedTuple):
    """The evidence by which a later run recognizes a file's first `records` records.

    It is saved as a list, so the fields must keep their order.

    length, digest: The size and the hash of a prefix of the decompressed file that holds these records.
    stamp: A hash of the file's metadata before it was read, or 0 if the metadata does not reveal changes.
    columns: The columns that the samples cover.
    head, tail: The samples, which are 32-bit hashes of the first and of the last records.
    path: A hash of the path from which the records were read.
    """

    records: int
    length: int
    digest: int
    stamp: int
    columns: tuple[str, ...] = ()
    head: bytes = b""
    tail: bytes = b""
    path: int = 0

    def without_samples(self) -> FileMark:
        return self._replace(columns=(), head=b"", tail=b"")


def hash_path(path: str) -> int:
    """Return the value of FileMark.path."""
    return xxh32_intdigest(path.encode(errors="surrogateescape"))


def furthest_marks(all_marks: Iterable[Mapping[str, FileMark]]) -> dict[str, FileMark]:
    """Return each partition's mark with the most records. In a tie, the later one wins."""
    furthest: dict[str, FileMark] = {}
    for marks in all_marks:
        for partition, mark in marks.items():
            if mark.records >= furthest.get(partition, mark).records:
                furthest[partition] = mark
    return furthest
