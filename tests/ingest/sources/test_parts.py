"""Files that are sorted are read in parts, so that positions name records for good."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

TIME = EventTimeSpec("ts", "s")


def source(
    folder: Path, learned: Mapping[str, int], newest_s: int = 0, *, is_sorted: bool = True
) -> FileSource:
    """The folder as a run finds it that goes on from these positions, and has seen this event time."""
    plain = DelimitedReader()
    found = FileSource(
        find_files(str(folder)), OrderedReader(plain, "ts", TIME) if is_sorted else plain
    )
    found.resume(learned, newest_s * 1_000_000)
    found.match_partitions(learned)
    return found


def write(folder: Path, times: Iterable[int]) -> None:
    (folder / "log.csv").write_text("ts,v\n" + "".join(f"{time},v{time}\n" for time in times))


def remaining_records(found: FileSource, learned: Mapping[str, int]) -> list[list[int]]:
    """What is left to learn, by partition."""
    return [
        [int(str(v)) for c in found.read(name, learned.get(name, 0)) for v in c.columns["ts"]]
        for name in found.partitions()
    ]


def test_appended_records_are_sorted_separately_after_the_existing_ones(tmp_path: Path) -> None:
    write(tmp_path, [30, 10, 20])
    [first] = source(tmp_path, {}).partitions()
    write(tmp_path, [30, 10, 20, 25, 5])
    killed = source(tmp_path, {first: 1})
    assert remaining_records(killed, {first: 1}) == [[20, 30], [5, 25]]
    assert [display_name(name) for name in killed.partitions()] == ["log.csv", "log.csv~3-5"]
    done = source(tmp_path, {first: 3})
    assert remaining_records(done, {first: 3}) == [[5, 25]]


def test_a_file_that_grows_while_it_is_read_keeps_its_order(tmp_path: Path) -> None:
    write(tmp_path, [30, 10, 20])
    found = source(tmp_path, {})
    [name] = found.partitions()
    write(tmp_path, [30, 10, 20, 5])
    assert remaining_records(found, {name: 1}) == [[20, 30]]


def test_legacy_whole_file_positions_resume_correctly(tmp_path: Path) -> None:
    """Versions before sorted all there was, and called the partition after the file."""
    write(tmp_path, [30, 10, 20])
    [name] = source(tmp_path, {}, is_sorted=False).partitions()
    assert FilePart.from_name(name).is_whole_file
    was_killed = source(tmp_path, {name: 2}, newest_s=20)
    assert remaining_records(was_killed, {name: 2}) == [[30]]
    write(tmp_path, [30, 10, 20, 25, 5])
    was_done = source(tmp_path, {name: 3}, newest_s=30)
    assert remaining_records(was_done, {}) == [[5, 25]]
    # And again, with what was learned of both.
    learned = {name: 3, was_done.partitions()[0]: 1}
    assert remaining_records(source(tmp_path, learned, newest_s=30), learned) == [[25]]


@pytest.mark.parametrize("is_sorted", [True, False])
def test_order_by_can_be_added_or_removed_between_runs(tmp_path: Path, is_sorted: bool) -> None:
    write(tmp_path, [30, 10, 20])
    [name] = source(tmp_path, {}, is_sorted=is_sorted).partitions()
    learned = {name: 3}
    assert remaining_records(source(tmp_path, learned, 30, is_sorted=not is_sorted), learned) == [
        []
    ]
    write(tmp_path, [30, 10, 20, 25, 5])
    found = source(tmp_path, learned, newest_s=30, is_sorted=not is_sorted)
    assert [sorted(part) for part in remaining_records(found, learned)] == [[5, 25]]
    learned |= dict.fromkeys(found.partitions(), 2)
    write(tmp_path, [30, 10, 20, 25, 5, 1])
    assert remaining_records(source(tmp_path, learned, 30, is_sorted=is_sorted), learned) == [[1]]
