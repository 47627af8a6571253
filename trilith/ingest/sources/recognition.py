"""Matching of a source's files to partitions by content, which detects renamed, copied and new files."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING

from trilith.ingest.errors import MovedError
from trilith.ingest.sources.file_access.constant_columns import hive_values_differ
from trilith.ingest.sources.file_access.fingerprint import (
    Fingerprint,
    KnownFile,
    parse_partition_name,
    read_blocks,
    read_head,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from trilith.ingest.sources.file_access.files import DataFile

# Files are compared if this many first bytes match. Keeping thousands of full heads is too costly.
_START_BYTES = 2 << 10
# If more files than this start alike, they share a long header and are not copies.
_MOST_COMPARED = 8


@dataclass(frozen=True, slots=True)
class FileHead:
    """A file's first bytes, and the previously read partitions whose contents start the same way.

    `known` lists those partitions, best match first. `cut` lists the ones that match if the file was
    truncated.
    """

    file: KnownFile
    start: bytes
    known: Sequence[str]
    cut: Sequence[str]


class KnownPartitions:
    """The partitions in use, indexed by file name and by fingerprint."""

    def __init__(self, names: Collection[str]) -> None:
        self._by_file: dict[str, list[tuple[str, Fingerprint | None]]] = defaultdict(list)
        self._by_fingerprint: dict[Fingerprint, list[str]] = defaultdict(list)
        for partition in names:
            name, fingerprint = parse_partition_name(partition)
            self._by_file[name].append((partition, fingerprint))
            if fingerprint is not None and fingerprint.length:
                self._by_fingerprint[fingerprint].append(partition)
        self._lengths = sorted({known.length for known in self._by_fingerprint})

    def __len__(self) -> int:
        return len(self._by_fingerprint)

    def partitions_for_file(self, name: str) -> list[str]:
        return [partition for partition, _ in self._by_file.get(name, ())]

    def match_head(self, file: DataFile, head: bytes) -> FileHead:
        """Find the known partitions that match a file's first bytes, `head`."""
        # A known fingerprint covers a prefix of `head` if the file has grown. Try every known length, longest first.
        prefixes = Fingerprint.from_prefixes(head, self._lengths)
        matches = [
            partition
            for prefix in reversed(list(prefixes))
            for partition in self._by_fingerprint.get(prefix, ())
        ]
        named_alike = self._by_file.get(file.partition, ())
        # Stores from earlier releases have names without a fingerprint.
        matches += [partition for partition, fingerprint in named_alike if fingerprint is None]

        same_name = self.partitions_for_file(file.partition)
        matches = [
            name
            for name in matches
            if not hive_values_differ(parse_partition_name(name)[0], file.path)
        ]
        # Prefer partitions with this file's name. The sort is stable, so longer fingerprints still come first.
        matches.sort(key=lambda partition: partition not in same_name)

        return FileHead(
            KnownFile(file.partition, file.path, file.filesystem, Fingerprint.from_head(head)),
            start=head[:_START_BYTES],
            known=matches,
            cut=[
                name
                for name, known in named_alike
                if known is not None and known.may_be_truncated_to(head)
            ],
        )


def assign_partition_names(
    heads: Sequence[FileHead], known: KnownPartitions
) -> tuple[Mapping[str, KnownFile], list[str]]:
    """Assign a partition name to each file. Return the files by name, and notices for the user.

    Raises MovedError if files were renamed, replaced or deleted during the scan, which must then be repeated.
    """
    notes: list[str] = []
    unnamed = list(_skip_duplicate_files(heads, notes))
    named: dict[str, KnownFile] = {}

    # Each rule is tried on all files before the next, weaker one.
    for rule in (_match_by_name, _match_renamed, _match_truncated):
        unmatched = []
        for head in unnamed:
            partition = next(
                (candidate for candidate in rule(head, known) if candidate not in named), None
            )
            if partition is None:
                unmatched.append(head)
            else:
                named[partition] = head.file
        unnamed = unmatched

    # The remaining files are new.
    for head in unnamed:
        name = head.file.partition
        if known and _has_new_matches(head, known):
            raise MovedError(
                name,
                0,
                f"{head.file} changed during the scan for files, because it was still being copied",
            )
        named[head.file.fingerprint.partition_name(name)] = head.file
    return named, notes


def _has_new_matches(head: FileHead, known: KnownPartitions) -> bool:
    """Read a file's first bytes again, and return whether they now match further partitions."""
    latest = known.match_head(head.file, read_head(head.file))
    return not set(latest.known).issubset(head.known)


def _match_by_name(head: FileHead, known: KnownPartitions) -> Iterable[str]:
    same_name = known.partitions_for_file(head.file.partition)
    return (partition for partition in head.known if partition in same_name)


def _match_renamed(head: FileHead, known: KnownPartitions) -> Iterable[str]:
    del known
    return head.known


def _match_truncated(head: FileHead, known: KnownPartitions) -> Iterable[str]:
    del known
    return head.cut


def _skip_duplicate_files(heads: Sequence[FileHead], notes: list[str]) -> Iterator[FileHead]:
    """Yield all files except duplicates and prefixes of others, such as copies in progress."""
    # Sort by content, so that a file comes before those of which it is a prefix.
    # Of two equal files, the one that sorts first here counts as the copy, so -index keeps the first listed.
    order = sorted(
        range(len(heads)),
        key=lambda index: (heads[index].start, heads[index].file.fingerprint.length, -index),
    )

    copies = set()
    # A stack of the files that may be prefixes of the current one. Each one's `start` is a prefix of the next one's.
    prefix_stack: list[int] = []
    for index in order:
        start = heads[index].start
        if not start:
            continue  # unreadable, which is reported when the file is read
        while prefix_stack and not start.startswith(heads[prefix_stack[-1]].start):
            prefix_stack.pop()
        for earlier in prefix_stack[-_MOST_COMPARED:]:
            if hive_values_differ(heads[index].file.path, heads[earlier].file.path):
                continue
            shorter = _find_prefix_file(heads[earlier].file, heads[index].file)
            if shorter is None:
                continue

            is_earlier_the_copy = shorter is heads[earlier].file
            copy, original = (earlier, index) if is_earlier_the_copy else (index, earlier)
            if copy not in copies:
                notes.append(
                    f"{heads[copy].file} is a copy of {heads[original].file} and is skipped"
                )
            copies.add(copy)
        prefix_stack.append(index)
    return (head for index, head in enumerate(heads) if index not in copies)


def _find_prefix_file(first: KnownFile, other: KnownFile) -> KnownFile | None:
    """Return the file that is a prefix of the other, `first` if they are equal, or None if they differ."""
    if (
        first.fingerprint.length == other.fingerprint.length
        and first.fingerprint != other.fingerprint
    ):
        return None
    for block, other_block in zip_longest(read_blocks(first), read_blocks(other), fillvalue=b""):
        if block != other_block:
            if not block.startswith(other_block) and not other_block.startswith(block):
                return None
            return first if len(block) < len(other_block) else other
    return first
