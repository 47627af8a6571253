"""A file resumes only if the part that was read is unchanged, and no new file may repeat trained records."""

import gzip
import json
import os
import random
from collections import Counter
from functools import partial

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilith.base.clock import ManualClock
from trilith.ingest.errors import ChangedFileError, SourceError
from trilith.ingest.sources.changes import read_progress
from trilith.ingest.sources.changes.changed_files import ComparedColumns
from trilith.ingest.sources.changes.repeated_records import TrainedSamples, record_hashes
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.ingest.sources.ordering.shuffled import ShuffleRule
from trilith.ingest.stream.file_marks import FileMark
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.worker.accounting.state import WorkerState
from trilith.worker.stream.trained_files import TrainedFiles

COLUMNS = ["ts", "item", "click"]
COMPARED = ComparedColumns(COLUMNS, EventTimeSpec("ts", "s"))
# As text or as Arrow, this many records are longer than the bytes that a fingerprint covers.
LONG = 8_000
STOPS = "in the part that was already read|repeats records"


def events(begin, end):
    return [
        {"ts": 1_700_000_000 + n, "item": f"i{n * n % 23}", "click": n % 3 % 2}
        for n in range(begin, end)
    ]


def as_csv(rows):
    lines = [rows[0].keys(), *(row.values() for row in rows)]
    return "".join(",".join(map(str, line)) + "\n" for line in lines).encode()


def as_parquet(rows):
    sink = pa.BufferOutputStream()
    pq.write_table(pa.Table.from_pylist(rows), sink)
    return sink.getvalue().to_pybytes()


def as_arrow(new_writer, rows):
    schema, sink = pa.Table.from_pylist(rows[:1]).schema, pa.BufferOutputStream()
    with new_writer(sink, schema) as writer:
        for first in range(0, len(rows), 100):
            writer.write_table(pa.Table.from_pylist(rows[first : first + 100]))
    return sink.getvalue().to_pybytes()


FORMATS = {
    "csv": (DelimitedReader, as_csv),
    "csv.gz": (DelimitedReader, lambda rows: gzip.compress(as_csv(rows))),
    "jsonl": (JsonLinesReader, lambda rows: "\n".join(map(json.dumps, rows)).encode()),
    "json": (JsonLinesReader, lambda rows: json.dumps(rows, indent=1).encode()),
    "parquet": (ParquetReader, as_parquet),
    "arrow": (ArrowReader, partial(as_arrow, pa.ipc.new_file)),
    "arrows": (ArrowReader, partial(as_arrow, pa.ipc.new_stream)),
}


class Job:
    """Reads a folder in one run after another, and keeps only offsets and an encoded state in between."""

    def __init__(self, url, suffix="csv", order=None):
        self.url = str(url)
        self.filesystem, self.folder = fsspec.core.url_to_fs(self.url)
        self.suffix = suffix
        self.order = order
        self.order_by = "ts"
        self.compared = COMPARED
        self.event_ts_us = 0
        self.positions = {}
        self.state = WorkerState({}).encode()
        self.trained = Counter()

    def path(self, name="log"):
        return f"{self.folder}/{name}.{self.suffix}"

    def write(self, rows, name="log"):
        self.filesystem.pipe_file(self.path(name), FORMATS[self.suffix][1](rows))

    def run(self, most_chunks=None):
        reader = FORMATS[self.suffix][0](select=COLUMNS)
        if self.order == "sorted":
            reader = OrderedReader(reader, self.order_by)
        shuffle = ShuffleRule(1, {}, is_forced=True) if self.order == "shuffled" else None
        source = FileSource(find_files(self.url), reader, shuffle=shuffle, compared=self.compared)
        source.resume(self.positions, 0)
        source.match_partitions(self.positions)
        files = TrainedFiles(WorkerState.decode(self.state).files)
        files.resumed = dict(self.positions)
        files.event_ts_us = self.event_ts_us
        files.attach(source)
        try:
            for name in source.partitions():
                chunks = list(source.read(name, self.positions.get(name, 0)))
                for chunk in chunks[:most_chunks]:
                    self.trained.update(map(int, chunk.columns["ts"].to_pylist()))
                    self.positions[name] = chunk.span.end
        finally:
            self.state = WorkerState({}, files=files.marks(self.positions)).encode()

    def has_trained_once_on(self, rows):
        return self.trained == Counter(row["ts"] for row in rows)


def flipped(rows, index):
    return [*rows[:index], rows[index] | {"click": 1 - rows[index]["click"]}, *rows[index + 1 :]]


# Each change turns the trained rows and some new ones into the file's next content.
CHANGES = {
    "late rows near the end": lambda old, new: [*old[:-5], *new, *old[-5:]],
    "late rows near the start": lambda old, new: [*old[:3], *new, *old[3:]],
    "edit of the same length": lambda old, _: flipped(old, len(old) * 3 // 4),
    "edit of the first row": lambda old, new: flipped(old, 0) + new,
    "truncated": lambda old, _: old[: len(old) * 3 // 4],
    "truncated and grown": lambda old, new: old[:-50] + new,
    "newest first": lambda old, new: new + old,
    "sliding window": lambda old, new: old[len(old) // 2 :] + new,
    "another order": lambda old, new: (old + new)[::-1],
    "another column": lambda old, new: [{"shop": "a", **row} for row in old + new],
}


@pytest.mark.pairwise
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("suffix", FORMATS)
@pytest.mark.parametrize("count", [200, LONG])
@pytest.mark.parametrize("order", [None, "sorted", "shuffled"])
@pytest.mark.parametrize("name", ["log", "export"])
@pytest.mark.parametrize("protocol", ["", "memory://"])
def test_rewritten_file_stops_the_job_until_it_has_only_new_records(
    tmp_path, change, suffix, count, order, name, protocol
):
    job = Job(f"{protocol}{tmp_path}", suffix, order)
    old, new = events(0, count), events(count, count + 100)
    job.write(old)
    job.run()

    job.filesystem.rm(job.path())
    job.write(CHANGES[change](old, new), name)
    for _ in range(2):
        with pytest.raises(SourceError, match=STOPS):
            job.run()
    assert job.has_trained_once_on(old)

    job.write(new, name)
    job.run()
    assert job.has_trained_once_on(old + new)


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_second_export_beside_the_first_stops_the_job(tmp_path, suffix):
    job = Job(tmp_path, suffix)
    job.write(events(0, 3_000) + events(3_100, LONG))
    job.run()
    job.write(events(0, LONG), "second")
    with pytest.raises(SourceError, match=rf"second\.{suffix} repeats .* from log\.{suffix}"):
        job.run()


@pytest.mark.pairwise
@pytest.mark.parametrize("suffix", ["csv", "csv.gz", "jsonl", "json", "arrows"])
@pytest.mark.parametrize("order", [None, "sorted", "shuffled"])
@pytest.mark.parametrize("protocol", ["", "memory://"])
def test_grown_renamed_restored_and_replaced_files_resume(tmp_path, suffix, order, protocol):
    job = Job(f"{protocol}{tmp_path}", suffix, order)
    job.write(events(0, LONG))
    job.run()
    job.write(events(0, LONG + 100))
    job.run()

    job.write(flipped(events(0, LONG + 200), LONG + 50))
    with pytest.raises(ChangedFileError):
        job.run()
    job.write(events(0, LONG + 200))
    job.filesystem.mv(job.path(), job.path("rotated"))
    job.write(events(LONG + 200, LONG + 300))
    job.run()

    job.filesystem.rm(job.path("rotated"))
    job.write(events(LONG + 300, LONG + 400))
    job.run()
    assert job.has_trained_once_on(events(0, LONG + 400))


def test_compressed_file_resumes(tmp_path):
    job = Job(tmp_path)
    job.write(events(0, LONG))
    job.run()
    job.filesystem.rm(job.path())
    job.suffix = "csv.gz"
    job.write(events(0, LONG + 10))
    job.run()
    assert job.has_trained_once_on(events(0, LONG + 10))


def test_copy_of_a_rotated_log_may_lack_its_last_records(tmp_path):
    job = Job(tmp_path)
    job.write(events(0, LONG))
    job.run()
    job.write(events(0, LONG - 100), "log.1")
    job.write(events(LONG, LONG + 50))
    job.run()
    assert job.has_trained_once_on(events(0, LONG + 50))


def test_untrained_part_may_change_or_move_to_another_file(tmp_path):
    job = Job(tmp_path)
    rows = events(0, 100_000)
    job.write(rows)
    job.run(most_chunks=1)
    job.write(rows[:90_000])
    job.write(rows[90_000:], "rest")
    job.run()
    assert job.has_trained_once_on(rows)


def test_edit_that_restores_the_modification_time_is_found(tmp_path):
    job = Job(tmp_path)
    job.write(events(0, LONG))
    job.run()
    before = (tmp_path / "log.csv").stat()
    job.write(flipped(events(0, LONG), LONG - 1))
    os.utime(job.path(), ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(ChangedFileError):
        job.run()


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_file_is_hashed_again_only_once_after_its_metadata_changes(tmp_path, suffix, monkeypatch):
    job = Job(tmp_path, suffix)
    job.write(events(0, LONG))
    job.run()
    opened, content = [], read_progress.TextContent
    monkeypatch.setattr(read_progress, "TextContent", lambda f: opened.append(f) or content(f))
    job.run()
    assert not opened

    os.utime(job.path(), (1, 1))
    job.run()
    job.run()
    assert len(opened) == 1


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_checkpoint_without_marks_resumes_and_gets_them(tmp_path, suffix):
    job = Job(tmp_path, suffix)
    job.write(events(0, LONG))
    job.run()
    job.state = WorkerState({}).encode()
    job.run()
    assert job.has_trained_once_on(events(0, LONG))

    job.write(flipped(events(0, LONG + 100), LONG - 1))
    with pytest.raises(SourceError, match=STOPS):
        job.run()


def test_checkpoint_without_marks_reports_a_truncated_or_replaced_file(tmp_path, caplog):
    job = Job(tmp_path)
    job.write(events(0, LONG))
    job.run()
    job.state = WorkerState({}).encode()
    job.write(events(0, LONG - 1))
    with pytest.raises(SourceError, match="was truncated"):
        job.run()

    job.write(events(LONG, LONG + 1))
    job.run()
    assert "log.csv has replaced a file" in caplog.text


def test_files_may_overlap_if_no_columns_are_compared(tmp_path):
    job = Job(tmp_path)
    job.compared = ComparedColumns()
    job.write(events(0, 200))
    job.run()
    job.write(events(100, 300))
    job.run()
    assert job.trained.total() == 400


def test_edit_of_the_same_size_is_found_far_into_a_columnar_file(tmp_path):
    count = 1_100

    def write(last_click):
        clicks = np.zeros(count, np.int64)
        clicks[-1] = last_click
        padding = pa.array([bytes(1 << 16)] * count)
        columns = {"padding": padding, "ts": range(count), "click": clicks, "item": range(count)}
        table = pa.table(columns)
        with pa.ipc.new_file(job.path(), table.schema) as writer:
            writer.write_table(table)

    job = Job(tmp_path, "arrow")
    write(0)
    job.run()
    write(1)
    with pytest.raises(ChangedFileError):
        job.run()


# A first search covers fewer records than this.
FAR = 40_000


@pytest.mark.parametrize(
    "export",
    [events(0, FAR + 200)[::-1], events(100, FAR + 200) + events(0, 100)],
    ids=["newest first", "old records last"],
)
def test_repeat_of_an_existing_file_is_found_far_into_a_new_one(tmp_path, export):
    job = Job(tmp_path)
    job.write(events(0, 100))
    job.run()
    job.write(export, "next")
    with pytest.raises(SourceError, match="repeats records"):
        job.run()


def test_new_file_may_not_repeat_the_end_of_an_unfinished_one(tmp_path):
    job = Job(tmp_path)
    job.write(events(0, 100_000))
    job.run(most_chunks=1)
    job.write(events(99_000, 100_500), "a")
    with pytest.raises(SourceError, match="repeats records"):
        job.run()


def without_late_rows(rows):
    return [row for row in rows if row["ts"] % 50]


OVERLAPS = {
    "longer": (events(0, 300), events(0, 400)[::-1]),
    "rolling": (events(0, 300), events(100, 400)),
    "rolling with late rows": (without_late_rows(events(0, 300)), events(100, 400)),
    "rolling by many records": (events(0, FAR + 500), events(FAR, FAR + 900)),
    "rolling, newest first": (events(0, 900)[::-1], events(400, FAR + 900)[::-1]),
}


@pytest.mark.pairwise
@pytest.mark.parametrize("overlap", OVERLAPS)
@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
@pytest.mark.parametrize("order", [None, "sorted", "shuffled"])
def test_files_that_one_run_finds_may_not_repeat_each_other(tmp_path, overlap, suffix, order):
    job = Job(tmp_path, suffix, order)
    first, second = OVERLAPS[overlap]
    job.write(first, "export")
    job.write(second, "export (1)")
    with pytest.raises(SourceError, match=r"repeats records of .*export"):
        job.run()
    assert max(job.trained.values(), default=1) == 1


def test_files_that_one_run_finds_may_have_equal_times_and_mostly_equal_records(tmp_path):
    job = Job(tmp_path)
    for shop in range(3):
        job.write(flipped(events(0, 300), 100 + shop), f"shop-{shop}")
    job.run()
    assert job.trained.total() == 900


@pytest.fixture
def parsed(monkeypatch):
    """Return a list that gets the size of each chunk that is parsed from a CSV file."""
    sizes = []
    read = DelimitedReader.read

    def read_and_count(reader, file, begin):
        for chunk in read(reader, file, begin):
            sizes.append(chunk.columns.num_rows)
            yield chunk

    monkeypatch.setattr(DelimitedReader, "read", read_and_count)
    return sizes


@pytest.mark.parametrize(("size", "most_extra"), [(300, 0), (FAR, FAR // 4)])
def test_consecutive_files_are_not_parsed_twice_in_a_first_run(tmp_path, parsed, size, most_extra):
    job = Job(tmp_path)
    for day in range(3):
        job.write(events(day * size, (day + 1) * size), f"day-{day}")
    job.run()
    assert job.has_trained_once_on(events(0, 3 * size))
    assert sum(parsed) <= 3 * (size + most_extra)

    job.write(events(0, size + 1)[:-2], "day-0")
    with pytest.raises(SourceError):
        job.run()


def test_many_files_are_parsed_at_most_three_times_in_any_order(tmp_path, parsed, monkeypatch):
    files, size = 300, 5
    job = Job(tmp_path)
    for part in range(files):
        job.write(events(part * size, (part + 1) * size), f"part-{part}")
    partitions = FileSource.partitions
    order = random.Random(1)  # noqa: S311
    monkeypatch.setattr(
        FileSource, "partitions", lambda self: order.sample(partitions(self), files)
    )
    job.run()
    assert job.has_trained_once_on(events(0, files * size))
    assert len(parsed) <= 3 * files


def test_file_that_grows_after_its_comparison_is_read_whole(tmp_path, monkeypatch):
    job = Job(tmp_path)
    job.write(events(0, 300), "day-1")
    job.write(events(300, 600), "day-2")
    check_unchanged = read_progress.ReadProgress.check_unchanged

    def grow_and_check(progress, file):
        job.write(events(300, 700), "day-2")
        check_unchanged(progress, file)

    monkeypatch.setattr(read_progress.ReadProgress, "check_unchanged", grow_and_check)
    job.run()
    assert job.has_trained_once_on(events(0, 700))


@pytest.fixture
def hashed(monkeypatch):
    """Return a list that gets the size of each block that is added to a file's hash."""
    sizes = []
    add = read_progress.ContentDigest.add

    def count_and_add(digest, position, block):
        sizes.append(len(block))
        add(digest, position, block)

    monkeypatch.setattr(read_progress.ContentDigest, "add", count_and_add)
    return sizes


def test_remote_parquet_file_is_not_downloaded_whole_for_its_hash(tmp_path, monkeypatch, hashed):
    monkeypatch.setattr(read_progress, "_MOST_DOWNLOADED_BYTES", 1 << 20, raising=False)
    job = Job(f"memory://{tmp_path}", "parquet")
    rng = np.random.default_rng(0)
    job.write([row | {"unused": rng.bytes(1 << 16)} for row in events(0, 128)])
    job.run()
    assert 0 < sum(hashed) < job.filesystem.size(job.path()) / 2
    job.filesystem.rm(job.path())


def test_unchanged_parquet_file_is_hashed_only_in_the_first_run(tmp_path, hashed):
    job = Job(tmp_path, "parquet")
    job.write(events(0, FAR))
    job.run(most_chunks=1)
    hashed.clear()
    job.run()
    assert not hashed
    assert job.has_trained_once_on(events(0, FAR))


@pytest.mark.parametrize("order_by", ["ts", "click"])
def test_deduplication_window_is_judged_in_the_order_of_training(tmp_path, order_by):
    job = Job(tmp_path, order="sorted")
    job.order_by = order_by
    job.compared = COMPARED._replace(unique_within_s=100)
    job.write(events(0, 300))
    job.run()
    job.event_ts_us = events(0, 300)[-1]["ts"] * 10**6
    job.write(events(200, 900)[::-1], "next")
    if order_by == "ts":
        job.run()
    else:
        with pytest.raises(SourceError, match="too old"):
            job.run()


def users_on(day, count=300):
    """Return one row for each user, of which a tenth differ from the day before. `ts` only counts the rows."""
    return [
        {"item": f"user{n}", "click": int(n % 20 == day), "ts": 1_000 * day + n}
        for n in range(count)
    ]


@pytest.fixture(params=["csv", "parquet"])
def untimed(tmp_path, request):
    """A job without event times that has trained on a file for day 1."""
    job = Job(tmp_path, request.param)
    job.compared = ComparedColumns(["click", "item"])
    job.write(users_on(1))
    job.run()
    return job


@pytest.mark.parametrize("first_day", ["kept", "deleted", "rotated"])
def test_daily_files_without_event_times_may_have_mostly_equal_records(untimed, first_day):
    if first_day == "deleted":
        untimed.filesystem.rm(untimed.path())
    if first_day == "rotated":
        untimed.filesystem.mv(untimed.path(), untimed.path("log.1"))
    untimed.write(users_on(2), "log" if first_day == "rotated" else "next")
    untimed.run()
    assert untimed.has_trained_once_on(users_on(1) + users_on(2))


@pytest.mark.parametrize(
    ("name", "rows"),
    [("log", users_on(2)), ("export", users_on(1, 400)[::-1])],
    ids=["most records under the same name", "all records under another name"],
)
def test_replacement_without_event_times_stops_the_job_until_it_is_in_a_partition(
    untimed, name, rows
):
    untimed.filesystem.rm(untimed.path())
    untimed.write(rows, name)
    with pytest.raises(SourceError, match=r"repeats records .* such as day=2"):
        untimed.run()

    untimed.filesystem.mkdir(f"{untimed.folder}/day=2")
    untimed.filesystem.mv(untimed.path(name), untimed.path(f"day=2/{name}"))
    untimed.run()
    assert untimed.has_trained_once_on(users_on(1) + rows)


@pytest.mark.parametrize("is_trained", [True, False], ids=["trained", "in the same run"])
@pytest.mark.parametrize(
    "rows",
    [users_on(1, 400)[::-1], users_on(1, 400)[100:]],
    ids=["all records", "rolling"],
)
def test_export_without_event_times_may_not_stand_beside_its_original(untimed, rows, is_trained):
    if not is_trained:
        untimed.positions.clear()
    untimed.write(rows, "next")
    with pytest.raises(SourceError, match=r"repeats records .* such as day=2"):
        untimed.run()


@pytest.mark.parametrize("is_one_run", [True, False])
@pytest.mark.parametrize("distinct", [3, 40, 1_000])
def test_daily_files_without_event_times_may_differ_in_one_record(tmp_path, is_one_run, distinct):
    job = Job(tmp_path)
    job.compared = ComparedColumns(["click", "item"])
    rng = random.Random(distinct)  # noqa: S311
    items = [rng.randrange(distinct) for _ in range(400)]
    for day in range(4):
        rows = [
            {"item": item, "click": int(n == 100 + 20 * day), "ts": 1_000 * day + n}
            for n, item in enumerate(items[: 300 + day])
        ]
        job.write(rows, f"day-{day}")
        if not is_one_run or day == 3:
            job.run()
    assert job.trained.total() == 1_206


def test_event_time_that_is_added_later_makes_no_repeat_of_earlier_records(untimed):
    untimed.compared = COMPARED
    untimed.write(users_on(2), "next")
    untimed.run()
    assert untimed.has_trained_once_on(users_on(1) + users_on(2))


def random_rows(rng, count, distinct):
    return pa.RecordBatch.from_pydict({"item": [rng.randrange(distinct) for _ in range(count)]})


def samples_of(files):
    heads = (record_hashes(rows[:32], ["item"]).tobytes() for rows in files)
    marks = (FileMark(1, 0, 0, 0, ("item",), head) for head in heads)
    return TrainedSamples({str(index): mark for index, mark in enumerate(marks)})


@pytest.mark.parametrize("distinct", [2, 40, 2_000, 100_000])
@pytest.mark.parametrize("is_sorted", [False, True])
def test_new_records_with_the_same_values_are_no_repeat(distinct, is_sorted):
    rng = random.Random(distinct)  # noqa: S311
    files = [random_rows(rng, count, distinct) for count in [3, 10, 100, 2_000] * 30]
    if is_sorted:
        files = [rows.sort_by("item") for rows in files]
    samples = samples_of(files[:100])
    assert not any(samples.repeated_by([rows]) for rows in files[100:])


@pytest.mark.parametrize("distinct", [40, 2_000, 10**9])
def test_repeat_is_found_even_among_few_distinct_records(distinct):
    rng = random.Random(distinct)  # noqa: S311
    files = [random_rows(rng, 5_000, distinct) for _ in range(4)]
    repeats = samples_of(files[:3]).repeated_by([files[3], files[1]])
    assert {repeat.name for repeat in repeats} == {"1"}


class Follower:
    """Follows the one file of a folder."""

    def __init__(self, folder):
        self.clock = ManualClock(0)
        find = partial(find_files, str(folder))
        source = FollowedFiles(DelimitedReader(), find, clock=self.clock, compared=COMPARED)
        source.check_files({}, 0)
        [self.name] = source.partitions()
        self.source = source
        self.chunks = source.read(self.name, 0)

    def count_until_idle(self):
        count = 0
        while not (chunk := next(self.chunks)).is_idle_marker:
            count += len(chunk.offsets)
        return count


@pytest.mark.parametrize("is_atomic", [False, True])
def test_followed_file_may_be_exported_again_only_with_appended_records(tmp_path, is_atomic):
    def export(rows):
        path = tmp_path / (".log.csv" if is_atomic else "log.csv")
        path.write_bytes(as_csv(rows))
        path.rename(tmp_path / "log.csv")

    export(events(0, LONG))
    follower = Follower(tmp_path)
    assert follower.count_until_idle() == LONG
    export(events(0, LONG - 100))  # as while it is being written
    assert follower.count_until_idle() == 0
    export(events(0, LONG + 10))
    assert follower.count_until_idle() == 10

    export(events(0, LONG - 5) + events(LONG + 10, LONG + 50) + events(LONG - 5, LONG + 10))
    with pytest.raises(ChangedFileError, match="has changed"):
        follower.count_until_idle()


def test_followed_file_that_stays_truncated_is_an_error(tmp_path):
    (tmp_path / "log.csv").write_bytes(as_csv(events(0, LONG)))
    follower = Follower(tmp_path)
    follower.count_until_idle()
    (tmp_path / "log.csv").write_bytes(as_csv(events(0, LONG - 100)))
    assert follower.count_until_idle() == 0
    follower.clock.advance_s(60)
    with pytest.raises(ChangedFileError, match="was truncated"):
        follower.count_until_idle()


def test_mark_of_a_reopened_followed_file_covers_all_its_records(tmp_path):
    job = Job(tmp_path)
    job.write(events(0, LONG))
    follower = Follower(tmp_path)
    follower.count_until_idle()
    with (tmp_path / "log.csv").open("ab") as log:
        log.write(as_csv(events(LONG, LONG + 10)).partition(b"\n")[2])
    follower.chunks = follower.source.read(follower.name, LONG)
    assert follower.count_until_idle() == 10

    job.positions = {follower.name: LONG + 10}
    job.state = WorkerState({}, files=follower.source.file_marks(job.positions)).encode()
    job.run()
    job.write(flipped(events(0, LONG + 10), LONG + 9))
    with pytest.raises(ChangedFileError):
        job.run()
