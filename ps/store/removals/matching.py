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

# A file is FILE@FINGERPRINT+LENGTH~PART, an event log is STREAM@ID+FIRST, and a Kafka partition is TOPIC/NUMBER+FIRST.
# FIRST is the record at which the job began to read. Each name may end with the number of a later pass.
_PARTITION = re.compile(
    r"(?P<title>.*?)(?:@(?P<identity>[0-9a-f]{12}))?(?:\+(?P<first>[0-9]+))?"
    r"(?P<part>(?(identity)(?:~[^#/]*)?))(?P<later_pass>#(?:[0-9]+|labels))?",
    re.DOTALL,
)
# This many digits of a file's fingerprint depend only on its first two lines.
_LINES_DIGITS = 4


class _Partition(NamedTuple):
    """The parts of a partition's name, without its stage. `identity` is "" for a Kafka partition."""

    name: str
    title: str
    identity: str
    first: int
    part: str
    later_pass: str

    @classmethod
    def parse(cls, name: str) -> Self:
        staged = parse_stage_partition(name)
        match = _PARTITION.fullmatch(name if staged is None else staged[2])
        assert match is not None  # noqa: S101  # the pattern matches every string
        parts = match.groupdict(default="")
        first = int(parts["first"] or 0)
        return cls(
            name, parts["title"], parts["identity"], first, parts["part"], parts["later_pass"]
        )

    @property
    def key(self) -> tuple[str, str]:
        """A value that is equal for all names of the same records. It ignores the name of a file or log."""
        return self.identity or self.title, self.part

    @property
    def beginning(self) -> tuple[str, str, str]:
        """A value that is also equal if two jobs first saw a growing file at different lengths."""
        return self.title, self.identity[:_LINES_DIGITS], self.part


def ranges_in_partitions(
    skips: Skips, partitions: Iterable[str], offsets_per_record: int = 1
) -> Skips:
    """Return the ranges that concern these partitions, under their names and in their offsets.

    A range of a partition without a pass number applies to every pass.
    """
    by_key = defaultdict(list)
    by_beginning = defaultdict(list)
    for listed in map(_Partition.parse, skips):
        by_key[listed.key].append(listed)
        by_beginning[listed.beginning].append(listed)

    matched: list[Skips] = []
    for wanted in map(_Partition.parse, partitions if skips else ()):
        # The fingerprints of one file differ only if one of them covers a shorter beginning, and has a length.
        shifts = {
            listed: 0
            for listed in by_beginning.get(wanted.beginning, ())
            if listed.first or wanted.first
        }
        for listed in by_key.get(wanted.key, ()):
            shifts[listed] = (listed.first - wanted.first) * offsets_per_record

        for listed, shift in shifts.items():
            if listed.later_pass in ("", wanted.later_pass):
                ranges = tuple(
                    (max(0, begin + shift), end + shift) for begin, end in skips[listed.name]
                )
                matched.append({wanted.name: ranges})
    return union_ranges(*matched)


def without_records(skips: Skips, other: Skips, offsets_per_record: int = 1) -> Skips:
    """Return `skips` without the records in `other`, whichever names the two use."""
    return subtract_ranges(skips, ranges_in_partitions(other, skips, offsets_per_record))
