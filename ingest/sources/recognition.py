"""Which files are which partitions: those that are known by now, copies of others, and new ones."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING

from trilith.ingest.errors import MovedError
from trilith.ingest.sources.constant_columns import path_values
from trilith.ingest.sources.fingerprint import (
    Fingerprint,
    KnownFile,
    blocks_of,
    head_of,
    parse_name,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from trilith.ingest.sources.files import DataFile

# Files that begin with the same so many bytes are compared; the heads of thousands are not kept.
_START_BYTES = 2 << 10
# With how many others that begin alike: more than these have a long header in common, and are no copies.
_MOST_COMPARED = 8


@dataclass(frozen=True, slots=True)
class Look:
    """What is remembered of a file's head. known: partitions that it may be, the best fit first. cut: those
    of this name of which it may be the rest.
    """

    file: KnownFile
    start: bytes
    known: Sequence[str]
    cut: Sequence[str]


class KnownPartitions:
    """Partitions that are in use, by the names of their files and by their fingerprints."""

    def __init__(self, names: Collection[str]) -> None:
        self._by_file: dict[str, list[tuple[str, Fingerprint | None]]] = defaultdict(list)
        self._by_fingerprint: dict[Fingerprint, list[str]] = defaultdict(list)
        for partition in names:
            name, fingerprint = parse_name(partition)
            self._by_file[name].append((partition, fingerprint))
            if fingerprint is not None and fingerprint.length:
                self._by_fingerprint[fingerprint].append(partition)
        self._lengths = sorted({one.length for one in self._by_fingerprint})

    def __len__(self) -> int:
        return len(self._by_fingerprint)

    def of_file(self, name: str) -> list[str]:
        return [partition for partition, _ in self._by_file.get(name, ())]

    def look(self, file: DataFile, head: bytes) -> Look:
        """Compare a file that begins so with all of them."""
        beginnings = Fingerprint.of_beginnings(head, self._lengths)
        fitting = [
            partition
            for beginning in reversed(list(beginnings))
            for partition in self._by_fingerprint.get(beginning, ())
        ]
        own = self._by_file.get(file.partition, ())
        # Stores of earlier versions have names without a fingerprint.
        fitting += [partition for partition, fingerprint in own if fingerprint is None]
        same_name = self.of_file(file.partition)
        fitting = [one for one in fitting if not _differ(parse_name(one)[0], file.path)]
        fitting.sort(key=lambda partition: partition not in same_name)
        return Look(
            KnownFile(file.partition, file.path, file.filesystem, Fingerprint.of(head)),
            head[:_START_BYTES],
            fitting,
            [name for name, known in own if known is not None and known.was_cut_to(head)],
        )


def name_partitions(
    looks: Sequence[Look], known: KnownPartitions
) -> tuple[Mapping[str, KnownFile], list[str]]:
    """The files by the names of their partitions, and what is noteworthy, in words.

    Raises MovedError where somebody has renamed, replaced or deleted files meanwhile, so that they must be
    looked at again: else a file that was being copied, and has lost its original since, would be a new one.
    """
    notes: list[str] = []
    left = list(_without_copies(looks, notes))
    named: dict[str, KnownFile] = {}
    for is_that in (_has_kept_its_name, _has_moved, _was_cut):
        strangers = []
        for look in left:
            partition = next((p for p in is_that(look, known) if p not in named), None)
            if partition is None:
                strangers.append(look)
            else:
                named[partition] = look.file
        left = strangers
    for look in left:
        name = look.file.partition
        if known and set(known.look(look.file, head_of(look.file)).known).difference(look.known):
            raise MovedError(name, 0, f"{look.file} was still being copied")
        named[look.file.fingerprint.name(name)] = look.file
        if any(partition not in named for partition in known.of_file(name)):
            notes.append(
                f"{look.file} holds other records than before; they are read from the first"
            )
    return named, notes


def _has_kept_its_name(look: Look, known: KnownPartitions) -> Iterable[str]:
    own = known.of_file(look.file.partition)
    return (partition for partition in look.known if partition in own)


def _has_moved(look: Look, known: KnownPartitions) -> Iterable[str]:
    del known
    return look.known


def _was_cut(look: Look, known: KnownPartitions) -> Iterable[str]:
    del known
    return look.cut


def _without_copies(looks: Sequence[Look], notes: list[str]) -> Iterator[Look]:
    """All but files that hold what others hold, or begin with: somebody copies or compresses them."""
    order = sorted(
        range(len(looks)), key=lambda i: (looks[i].start, looks[i].file.fingerprint.length, -i)
    )
    copies = set()
    # Files that the one at hand may begin with: in this order, they come right before it.
    beginnings: list[int] = []
    for i in order:
        start = looks[i].start
        if not start:
            continue  # nobody can read it, which is told when it is its turn
        while beginnings and not start.startswith(looks[beginnings[-1]].start):
            beginnings.pop()
        for j in beginnings[-_MOST_COMPARED:]:
            if _differ(looks[i].file.path, looks[j].file.path):
                continue
            shorter = _shorter(looks[j].file, looks[i].file)
            if shorter is not None:
                copy, original = (j, i) if shorter is looks[j].file else (i, j)
                if copy not in copies:
                    notes.append(
                        f"{looks[copy].file} holds the same as {looks[original].file}, and is passed over"
                    )
                copies.add(copy)
        beginnings.append(i)
    return (look for i, look in enumerate(looks) if i not in copies)


def _differ(one: str, other: str) -> bool:
    """Whether the folders of two paths say otherwise of their records: country=DE, and country=FR."""
    values, others = path_values(one), path_values(other)
    return any(values[name] != others[name] for name in values.keys() & others.keys())


def _shorter(one: KnownFile, other: KnownFile) -> KnownFile | None:
    """The one with which the other begins, or which is the same; None: they differ."""
    if one.fingerprint.length == other.fingerprint.length and one.fingerprint != other.fingerprint:
        return None
    for a, b in zip_longest(blocks_of(one), blocks_of(other), fillvalue=b""):
        if a != b:
            if not a.startswith(b) and not b.startswith(a):
                return None
            return one if len(a) < len(b) else other
    return one
