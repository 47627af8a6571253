"""Followed files: what is appended is learned once, whatever becomes of the files meanwhile."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import fsspec
import pytest

from tests.ingest.sources.changing_logs import ChangingLogs
from tests.more import extra_cases
from tests.ps.store.s3_server import BUCKET, s3_server
from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.ingest.errors import ListingError, SourceError
from trilith.ingest.sources.changes.changed_files import ComparedColumns
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.worker.stream.reader import StreamReader
from trilith.worker.stream.trained_files import TrainedFiles

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.stream.events import EventChunk

COLUMNS = ["ts", "id", "click"]
COMPARED = ComparedColumns(COLUMNS, EventTimeSpec("ts", "s"))


@dataclass
class Follower:
    """Learns from a folder while it changes; where partitions come or go, it begins anew with them.

    change: called each time that nothing is left to read; False: nothing changes any more.
    """

    folder: Path
    change: Callable[[], bool]
    reader: Reader
    positions: dict[str, int] = field(default_factory=dict)
    learned: Counter[int] = field(default_factory=Counter)
    is_over: bool = False

    def follow(self) -> None:
        source = FollowedFiles(
            self.reader,
            partial(find_files, str(self.folder)),
            self._pause,
            compared=COMPARED,
        )
        files = TrainedFiles()
        while not self.is_over:
            source.match_partitions(self.positions)
            names = source.partitions()
            source.resume(self.positions, None)
            files.resumed = dict(self.positions)
            files.attach(source)
            reader = StreamReader(
                source,
                EventTimeSpec("ts", "s"),
                columns=COLUMNS,
                batch_size=50,
                is_over=partial(self._has_news, source, names),
            )
            for batch in reader.read(names, [dict(self.positions)]):
                self.learned.update(int(row["id"]) for row in batch.columns.to_pylist())
                self.positions.update((span.partition, span.end) for span in batch.spans)

    def _has_news(self, source: FollowedFiles, names: Sequence[str]) -> bool:
        return self.is_over or source.partitions() != names

    def _pause(self, seconds: float) -> None:
        assert seconds > 0
        self.is_over = not self.change()


@pytest.mark.parametrize(
    ("records", "steps"), [(3, 50), (40, 50), *extra_cases([(3, 150), (40, 150)])]
)
def test_readable_records_are_trained_on_once(tmp_path: Path, records: int, steps: int) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    left = iter(range(steps))
    quiet = iter(range(20))
    with ChangingLogs(tmp_path, random.Random(seed), records=records) as logs:  # noqa: S311

        def change() -> bool:
            if next(left, None) is not None:
                logs.step()
                return True
            if next(quiet, None) == 0:
                logs.settle()
            return next(quiet, None) is not None

        follower = Follower(tmp_path, change, DelimitedReader(select=COLUMNS, chunk_rows=30))
        follower.follow()
        missing = logs.readable() - follower.learned.keys()
        assert not missing, logs.changes
        twice = [number for number, times in follower.learned.items() if times > 1]
        assert not twice, logs.changes


@pytest.fixture(scope="module")
def s3() -> Iterator[str]:
    """The URL of an empty bucket on a server of its own."""
    s3fs = pytest.importorskip("s3fs", reason="s3fs is not installed")
    pytest.importorskip("moto", reason="moto is not installed")
    with pytest.MonkeyPatch.context() as patch, s3_server() as environment:
        for key, value in environment.items():
            patch.setenv(key, value)
        s3fs.S3FileSystem.clear_instance_cache()
        fsspec.filesystem("s3").mkdir(BUCKET)
        yield f"s3://{BUCKET}"
        s3fs.S3FileSystem.clear_instance_cache()


@pytest.mark.system
def test_an_empty_spark_log_on_an_object_store_commits_nothing(s3: str) -> None:
    spark = fsspec.filesystem("s3", skip_instance_cache=True)
    spark.call_s3("put_object", Bucket=BUCKET, Key="lake/out/_spark_metadata/", Body=b"")
    for name in "out/uncommitted.csv", "other.csv":
        spark.pipe_file(f"{BUCKET}/lake/{name}", b"id\n1\n")

    assert [file.partition for file in find_files(f"{s3}/lake")] == ["other.csv"]
    for path in "lake/out", "lake/out/*.csv":
        with pytest.raises(SourceError, match="Spark has committed none"):
            find_files(f"{s3}/{path}")


@pytest.mark.system
@pytest.mark.parametrize("pattern", ["folder", "pattern/*.csv"])
def test_object_store_is_polled_once_a_second_for_new_and_grown_objects(
    s3: str, pattern: str
) -> None:
    """Others write there: this process must not trust the listings that its client keeps."""
    others = fsspec.filesystem("s3", skip_instance_cache=True)

    folder = pattern.partition("/")[0]

    def put(name: str, *lines: str) -> None:
        text = "".join(f"{line}\n" for line in ("id", *lines))
        others.pipe_file(f"{BUCKET}/{folder}/{name}", text.encode())

    put("day-1.csv", "1")
    listings, clock = Counter[str](), ManualClock(0)

    def find() -> Sequence[DataFile]:
        listings["store"] += 1
        return find_files(f"{s3}/{pattern}")

    source = FollowedFiles(DelimitedReader(), find, clock=clock)
    [first] = source.partitions()
    chunks = source.read(first, 0)
    assert next(chunks).columns.to_pylist() == [{"id": "1"}]
    requested = listings["store"]
    put("day-1.csv", "1", "2")
    put("day-2.csv", "3")
    assert next(chunks).is_idle_marker
    assert source.partitions() == [first]
    assert listings["store"] == requested
    clock.advance_s(1)
    assert next(chunks).columns.to_pylist() == [{"id": "2"}]
    [again, second] = source.partitions()
    assert again == first
    assert next(source.read(second, 0)).columns.to_pylist() == [{"id": "3"}]
    assert listings["store"] == requested + 1


def test_unresponsive_store_loses_no_partition(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "day-1.csv").write_text("id\n1\n")
    answers = iter([find_files(str(tmp_path))] * 2)

    def find() -> Sequence[DataFile]:
        found = next(answers, None)
        if found is None:
            raise ListingError("logs", 0, "cannot be listed: busy")
        return found

    source = FollowedFiles(DelimitedReader(), find)
    names = source.partitions()
    assert len(names) == 1
    assert source.partitions() == names
    assert "cannot be listed: busy; continuing to read the known files" in caplog.text
    with pytest.raises(ListingError):
        FollowedFiles(DelimitedReader(), find)


def test_line_is_read_only_once_it_is_terminated(tmp_path: Path) -> None:
    log = tmp_path / "events.jsonl"
    log.write_text('{"id": 1}\n')
    source = FollowedFiles(JsonLinesReader(select=["id"]), partial(find_files, str(tmp_path)))
    (name,) = source.partitions()
    chunks = source.read(name, 0)
    assert next(chunks).columns.to_pylist() == [{"id": 1}]
    assert next(chunks).is_idle_marker
    with log.open("a") as file:
        file.write('{"id": 2')
        file.flush()
        assert next(chunks).is_idle_marker
        file.write("3}\n")
    assert next(chunks).columns.to_pylist() == [{"id": 23}]
    assert next(chunks).is_idle_marker


def test_reopened_file_resumes_at_the_requested_offset(tmp_path: Path) -> None:
    log = tmp_path / "events.csv"
    log.write_text("id\n" + "".join(f"{number}\n" for number in range(10_000)))
    source = FollowedFiles(DelimitedReader(select=["id"]), partial(find_files, str(tmp_path)))
    (name,) = source.partitions()
    chunks = source.read(name, 0)
    while not next(chunks).is_idle_marker:
        pass
    with log.open("a") as file:
        file.write("10000\n10001\n")
    again = next(source.read(name, 10_001))
    assert again.columns.to_pylist() == [{"id": "10001"}]
    assert again.offsets.tolist() == [10_001]


def test_a_folder_may_be_empty_at_first(tmp_path: Path) -> None:
    source = FollowedFiles(JsonLinesReader(select=["id"]), partial(find_files, str(tmp_path)))
    assert not source.partitions()
    (tmp_path / "a.jsonl").write_text('{"id": 1}\n')
    assert len(source.partitions()) == 1


@pytest.mark.parametrize("place", ["a folder", "a store"])
def test_renamed_file_regains_its_partition_name_even_if_listed_before_matching(
    place: str, tmp_path: Path
) -> None:
    """A job that starts again looks at its data before it tells which names are in use, and files come meanwhile."""
    url = str(tmp_path) if place == "a folder" else f"memory://{tmp_path}"
    filesystem, folder = fsspec.core.url_to_fs(url)
    filesystem.makedirs(folder, exist_ok=True)
    filesystem.pipe_file(f"{folder}/export.csv", b"id\n1\n")
    clock = ManualClock(0)
    find = partial(find_files, url)
    [name] = FollowedFiles(DelimitedReader(), find, clock=clock).partitions()
    filesystem.mv(f"{folder}/export.csv", f"{folder}/moved.csv")
    source = FollowedFiles(DelimitedReader(), find, clock=clock)
    assert source.partitions() != [name]
    for other in (2, 3):
        filesystem.pipe_file(f"{folder}/other-{other}.csv", b"id\n%d\n" % other)
        clock.advance_s(60)
        source.match_partitions([name])
        assert name in source.partitions()
        assert len(source.partitions()) == other


def test_assigned_partition_name_is_stable_after_reading_a_deleted_file(tmp_path: Path) -> None:
    old, log = tmp_path / "old.csv", tmp_path / "log.csv"
    old.write_text("id\n1\n")
    source = FollowedFiles(DelimitedReader(), partial(find_files, str(tmp_path)))
    [gone] = source.partitions()
    old.unlink()
    log.write_text("id\n2\n")
    [name] = source.partitions()
    source.match_partitions([gone, name])
    with log.open("a") as file:
        file.write("3\n")
    with pytest.raises(SourceError, match="is gone"):
        next(source.read(gone, 0))
    assert source.partitions() == [name]
    (tmp_path / "new.csv").write_text("id\n4\n")
    source.match_partitions([gone, name])
    assert source.partitions()[0] == name


def test_file_identity_never_depends_on_a_partially_written_record(
    tmp_path: Path,
) -> None:
    log = tmp_path / "log.csv"
    log.write_text("id\n17")

    class Late(DelimitedReader):
        """Reads once the writer has ended the line."""

        def head(self, file: DataFile) -> EventChunk | None:
            log.write_text("id\n1701\n")
            return super().head(file)

    find = partial(find_files, str(tmp_path))
    assert (
        FollowedFiles(Late(), find).partitions()
        == FollowedFiles(DelimitedReader(), find).partitions()
    )


@pytest.mark.parametrize("is_open", [False, True])
def test_count_of_records_excludes_an_unfinished_last_line(tmp_path: Path, is_open: bool) -> None:
    with (tmp_path / "day-1.csv").open("w") as file:
        print("id\n1\n2\n3", end="", file=file, flush=True)
        if not is_open:
            file.close()
        source = FollowedFiles(DelimitedReader(), partial(find_files, str(tmp_path)))
        [partition] = source.partitions()
        assert source.count_records(partition) == 2
