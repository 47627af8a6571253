"""Express ranges of one job's partitions in the names and offsets that another job uses for the same records."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple, Self

from trilith.ps.store.removals.ranges import subtract_ranges, union_ranges
from trilith.ps.stream import parse_stage_partition

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions

# A file is FILE@FINGERPRINT+LENGTH~ORDER~BEGIN-END, an event log is STREAM@ID+FIRST, and a Kafka partition is
# TOPIC/NUMBER+FIRST. FIRST is the record at which the job began to read. Each name may end with the number of a pass.
_PARTITION = re.compile(
    r"(?P<title>.*?)(?:@(?P<identity>[0-9a-f]{12}))?(?:\+(?P<first>[0-9]+))?"
    r"(?(identity)(?P<order>~shuffled[-0-9a-f]*)?(?:~(?P<begin>[0-9]+)-(?P<end>[0-9]*))?)"
    r"(?P<later_pass>#(?:[0-9]+|labels))?",
    re.DOTALL,
)


class _Partition(NamedTuple):
    """The parts of a partition's name.

    source: Identifies the file, log or Kafka partition, whatever the name and the stage of a file or log are.
    first: The record at which offset 0 lies. Equal fingerprints have equal lengths, so a file's length cancels out.
    begin, end: The records of a file that the partition covers. A part with an end is sorted or shuffled.
    """

    name: str
    source: str
    first: int
    order: str
    begin: int
    end: int | None
    later_pass: str

    @classmethod
    def parse(cls, name: str) -> Self:
        staged = parse_stage_partition(name)
        match = _PARTITION.fullmatch(name if staged is None else staged[2])
        assert match is not None  # noqa: S101  # the pattern matches every string
        parts = match.groupdict(default="")
        begin = int(parts["begin"] or 0)
        return cls(
            name,
            source=parts["identity"] or parts["title"],
            first=int(parts["first"] or 0) + begin,
            order=parts["order"],
            begin=begin,
            end=int(parts["end"]) if parts["end"] else None,
            later_pass=parts["later_pass"],
        )

    def has_order_of(self, other: _Partition) -> bool:
        """Return whether two partitions of one source read their records in the same order."""
        if self.end is None and other.end is None:
            return True
        return (self.order, self.begin, self.end) == (other.order, other.begin, other.end)

    def file_records(self, begin: int, end: int, offsets_per_record: int) -> range:
        """Return the records of the file among which those at the offsets [begin, end) lie."""
        if self.end is not None:
            return range(self.begin, self.end)
        return range(
            self.begin + begin // offsets_per_record, self.begin - (-end // offsets_per_record)
        )


def _by_source(names: Iterable[str]) -> dict[str, list[_Partition]]:
    partitions = defaultdict(list)
    for partition in map(_Partition.parse, names):
        partitions[partition.source].append(partition)
    return partitions


def _same_source_pairs(
    listed: Iterable[str], wanted: Iterable[str]
) -> list[tuple[_Partition, _Partition]]:
    by_source = _by_source(listed)
    partitions = map(_Partition.parse, wanted if by_source else ())
    return [(other, partition) for partition in partitions for other in by_source[partition.source]]


def ranges_in_partitions(
    skips: Skips, partitions: Iterable[str], offsets_per_record: int = 1
) -> Skips:
    """Return the ranges that concern these partitions, under their names and in their offsets.

    A range of a partition without a pass number applies to every pass.
    """
    matched: list[Skips] = []
    for listed, wanted in _same_source_pairs(skips, partitions):
        if listed.has_order_of(wanted) and listed.later_pass in ("", wanted.later_pass):
            shift = (listed.first - wanted.first) * offsets_per_record
            ranges = tuple(
                (max(0, begin + shift), end + shift) for begin, end in skips[listed.name]
            )
            matched.append({wanted.name: ranges})
    return union_ranges(*matched)


def ranges_read_in_another_order(
    skips: Skips, positions: Positions, offsets_per_record: int
) -> Skips:
    """Return the ranges that a model may have read in a part of their file to which they cannot be applied."""
    met: list[Skips] = []
    for listed, read in _same_source_pairs(skips, (name for name in positions if positions[name])):
        if listed.has_order_of(read):
            continue
        records = read.file_records(0, positions[read.name], offsets_per_record)
        for begin, end in skips[listed.name]:
            skipped = listed.file_records(begin, end, offsets_per_record)
            if skipped.start < records.stop and records.start < skipped.stop:
                met.append({listed.name: ((begin, end),)})
    return union_ranges(*met)


def without_records(skips: Skips, other: Skips, offsets_per_record: int = 1) -> Skips:
    """Return `skips` without the records in `other`, whichever names the two use."""
    return subtract_ranges(skips, ranges_in_partitions(other, skips, offsets_per_record))


def other_parts(names: Iterable[str], partitions: Iterable[str]) -> set[str]:
    """Return those of a job's partitions that belong to the same files as the ones in `names`."""
    return {part.name for _, part in _same_source_pairs(names, partitions) if not part.later_pass}


def adoptable_parts(divisions: Iterable[Iterable[str]], own: Iterable[str]) -> set[str]:
    """Return the names under which a job should read some files, so that the ranges of another job apply to them.

    divisions: The partitions of each change of the skipped ranges, oldest first. The latest division of a file wins.
    own: The partitions that the job has trained on. It keeps a file's names if it has divided that file differently.
    """
    latest: dict[str, list[_Partition]] = {}
    for names in divisions:
        latest |= _by_source(name for name in names if parse_stage_partition(name) is None)

    own_names = [name for name in own if not _Partition.parse(name).later_pass]
    adopted: set[str] = set()
    for parts in latest.values():
        names = {part.name for part in parts if not part.later_pass}
        # A small file that has grown has another fingerprint, but still the same title.
        titles = {name.partition("@")[0] for name in names}
        used = other_parts(names, own_names) | {
            name for name in own_names if name.partition("@")[0] in titles
        }
        if used <= names:
            adopted |= names
    return adopted
