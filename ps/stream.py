"""Positions and offset ranges in the partitions of the training stream."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, cast

from trilith.base.errors import PositionGapError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

# partition -> the first offset that has not been applied yet.
Positions = dict[str, int]

# In the ranges to skip, this name stands for all partitions, and its ranges are event times in microseconds.
EVENT_TIME = "@event_time_us"
# A pseudo-partition whose owner is the generation of the latest rollback, so that blocks carry it to their readers.
ROLLBACK = "@rollback"
# The column of shuffled records that holds their numbers in the file.
FILE_RECORD = "@trilith:record"


@dataclass(frozen=True, slots=True)
class Span:
    """The offsets [begin, end) of one stream partition."""

    partition: str
    begin: int
    end: int

    def __post_init__(self) -> None:
        if not 0 <= self.begin <= self.end:
            raise ValueError(
                f"the offset range [{self.begin}, {self.end}) is invalid; it needs 0 <= begin <= end"
            )


# The suffixes of a partition's name that its display name omits. A partition that is identified by its content has a
# fingerprint after its name. A part of a sorted file also has a record range, and a shuffled part has its order before
# that range. For example:
#   a.csv@0123456789ab~0-500    is shown as  a.csv
#   a.csv@0123456789ab~500-900  is shown as  a.csv~500-900
#   a.csv@0123456789ab#2        is shown as  a.csv#2
_FINGERPRINT = re.compile(
    r"@[0-9a-f]{12}(\+[0-9]+)?"  # the fingerprint
    r"(~shuffled[-0-9a-f]+)?"  # the order
    r"(~0-[0-9]*)?"  # the record range of the first part
    r"(?=(~[0-9]+-[0-9]*)?(#[0-9]+)?$)"  # a later range and a pass number stay in the display name
)

# If a job trains on history before a live stream, each partition belongs to one of the two stages.
Stage = Literal["history", "live"]
# The prefix that stage_partition_name() adds. A display name keeps only the stage, as in "live/".
_STAGED = re.compile(r"(history|live)@([0-9]+)/")


def display_name(partition: str) -> str:
    """Return a partition's display name, such as "monday.csv" for "monday.csv@0123456789ab"."""
    return _FINGERPRINT.sub("", _STAGED.sub(r"\1/", partition, count=1))


def display_names(partitions: Iterable[str]) -> dict[str, str]:
    """Return the display name of each partition of a stream.

    An event log's further partitions are named after their subfolders, so "1" is shown as "examples/1".
    """
    titles = {name: display_name(name) for name in partitions}

    # A title such as "live/1" has the prefix "live", and "1" has the prefix "". The log's title is the unnumbered one
    # with the same prefix, so "live/examples" turns "live/1" into "live/examples/1".
    log_titles: dict[str, str] = {}
    numbered_partitions = []
    for name in filter(has_fingerprint, titles):
        prefix, _, last_part = titles[name].rpartition("/")
        if last_part.isdecimal():
            numbered_partitions.append((name, prefix, last_part))
        else:
            log_titles[prefix] = titles[name]

    for name, prefix, number in numbered_partitions:
        if prefix in log_titles:
            titles[name] = f"{log_titles[prefix]}/{number}"
    return titles


def has_fingerprint(partition: str) -> bool:
    """Return whether a partition is identified by its content, as a file is."""
    return _FINGERPRINT.search(partition) is not None


def stage_partition_name(stage: Stage, until_us: int, partition: str) -> str:
    """Return "STAGE@UNTIL/PARTITION", where UNTIL is the event time at which historical data ends."""
    return f"{stage}@{until_us}/{partition}"


def parse_stage_partition(partition: str) -> tuple[Stage, int, str] | None:
    """Split a partition name into ("history" or "live", end time of history, plain name), or return None."""
    prefix = _STAGED.match(partition)
    if prefix is None:
        return None
    stage, until_us = prefix.groups()
    return cast("Stage", stage), int(until_us), partition[prefix.end() :]


def current_stream_stage(positions: Mapping[str, int]) -> Stage | None:
    """Return "history" or "live" for the data that these offsets refer to, or None without stages."""
    if _STAGED.match(next(iter(positions), "")) is None:
        return None
    return "live" if any(name.startswith("live@") for name in positions) else "history"


# The offsets that a batch covers: one span for each of its partitions, sorted by name.
Spans = tuple[Span, ...]


def is_next_batch(spans: Spans, positions: Mapping[str, int]) -> bool:
    """Return True if a batch's offsets come right after `positions`, and False if they lie before them.

    Raises PositionGapError in any other case.
    """
    is_new = False
    repeated = None
    for span in spans:
        reached = positions.get(span.partition)
        # A partition's first span may begin at any offset.
        if reached is None or span.begin == reached < span.end:
            is_new = True
        elif span.end > reached:
            raise PositionGapError(span.partition, reached, span.begin, span.end)
        elif repeated is None:
            repeated = span

    # A batch is applied as a whole, so it cannot be new in one partition and repeated in another.
    if is_new and repeated is not None:
        reached = positions[repeated.partition]
        raise PositionGapError(repeated.partition, reached, repeated.begin, repeated.end)
    return is_new


def min_positions(positions: Iterable[Mapping[str, int]]) -> Positions:
    """Return each stream partition's lowest offset in several offset maps. A missing one counts as 0."""
    offset_maps = list(positions)
    names = sorted({partition for offsets in offset_maps for partition in offsets})
    return {name: min(offsets.get(name, 0) for offsets in offset_maps) for name in names}


def max_positions(states: Iterable[Mapping[str, int]]) -> Positions:
    """Return each stream partition's highest offset in several offset maps."""
    furthest: dict[str, int] = {}
    for positions in states:
        for partition, position in positions.items():
            if position > furthest.get(partition, -1):
                furthest[partition] = position
    return dict(sorted(furthest.items()))
