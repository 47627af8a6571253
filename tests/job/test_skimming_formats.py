"""Workers that take turns decode little of the others' JSON, Parquet and Arrow, and get a single worker's batches."""

import gzip
import json
import os
import random

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.job.passes import iter_passes
from tests.job.test_skimming import FEATURES, PRICE, assert_same_batches, describe, read_passes
from tests.seeds import seed_of
from tests.worker.pacing import EveryNth
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.formats import blocks, columnar
from trilith.ingest.sources.formats.json_records import ObjectParser
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.stream import deferred_columns
from trilith.job import parse_job
from trilith.job.opening import stream
from trilith.job.planner import resolve_plan
from trilith.worker.stream.pacing import ALONE
from trilith.worker.stream.reader import StreamRequest

BATCH = 16
CHUNK = 23
SECTIONS = {
    "plain": {},
    "history": {"stages": {"until": "2023-11-14T22:16:20"}},
    "slates": {"train": {"metrics": {"impression": "page"}}},
    "lists": {"explode": {"columns": {"item": "item"}, "separator": "|"}},
    "passes": {"train": {"passes": 2}},
    "limit": {"train": {"max_examples": 300}},
    "sorted": {"source": {"order_by": "price"}},
    "untimed": {"event_time": None, "source": {"shuffle": False}},
    "hive": {"features": [*FEATURES, PRICE, {"name": "day", "kind": "categorical"}]},
}
JSON_SECTIONS = SECTIONS | {
    "types": {"source": {"columns": {"price": "int"}}},
    "envelope": {"source": {"envelope": "none"}},
}
# Each is the value of a member that workers defer. Only the first two are valid.
JSON_VALUES = [
    b'"\\ud83d\\ude00"',
    b'"u1", "unused": "%b"' % (b"x" * 5_000),
    b'"\xff"',
    b'"\\ud800"',
    b'"a\tb"',
    b"9" * 5_000,
    b"tru",
]
JSON_LINES = [
    b"",
    b"null",
    b"[1]",
    b"{",
    b'{"ts": -1, "user": "u1"}',
    b'{"ts": 1700000001, "user": "u1", "__deleted": true}',
    b'{"ts": 1700000001, "user": "u1", "op": "d", "before": {}, "after": null}',
    b'{"ts": 1700000001, "payload": {"__deleted": true}}',
]


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    for reader in JsonLinesReader, columnar.ParquetReader, columnar.ArrowReader:
        monkeypatch.setitem(reader.__init__.__kwdefaults__, "chunk_rows", CHUNK)
    monkeypatch.setattr(columnar, "_SKIMMED_CHUNK_FACTOR", 1)
    monkeypatch.setattr("trilith.worker.stream.reader._PARSED_AT_ONCE", 30)
    monkeypatch.setattr(stream, "batches_per_read", lambda *_: 1)


def plan_of(folder, file_format, *, source=(), train=(), **sections):
    job = {
        "job": "skim",
        "source": {"format": file_format, "path": str(folder), **dict(source)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": [*FEATURES, PRICE],
        "model": {"kind": "logistic"},
        "train": {"batch_size": BATCH, **dict(train)},
    }
    if "stages" in sections:
        sections["stages"] = {"history": job["source"], **sections["stages"]}
    job = {key: value for key, value in (job | sections).items() if value}
    return resolve_plan(parse_job(json.dumps(job)), only_trains=True)


def make_rng(seed):
    print("seed", seed)
    return random.Random(seed)  # noqa: S311


def make_records(rng, count, user=str):
    return [
        {
            "user": user(rng.randrange(1_000)),
            "item": "|".join(rng.choices("abc", k=rng.randint(1, 3))),
            "page": at // 3,
            "price": rng.choice([None, *range(9)]),
            "day": rng.choice([None, "7"]),
            "click": rng.randrange(2),
            "ts": 1_700_000_000 + at,
        }
        for at in range(count)
    ]


def json_text(rng, records, faults=0.0):
    lines = []
    for record in records:
        line = json.dumps(record).encode()
        if rng.random() < faults:
            line = b'%b, "user": %b}' % (line[:-1], rng.choice(JSON_VALUES))
        lines.append(line)
        if rng.random() < faults:
            lines.append(rng.choice(JSON_LINES))
    return rng.choice([b"\n", b"\r\n"]).join([*lines, b""])


def write_blocks(path, table, rows):
    if path.suffix == ".parquet":
        pq.write_table(table, path, row_group_size=rows)
        return
    with pa.ipc.new_file(path, table.schema) as writer:
        for batch in table.to_batches(rows):
            writer.write_batch(batch)
            writer.write_batch(batch.slice(0, 0))


def table_with_faults(rng, user):
    records = make_records(rng, 250, user)
    for record in records:
        record["day"] = rng.choice([None, 7])
        record["item"] = b"\xff" if rng.random() < 0.01 else record["item"].encode()
        if rng.random() < 0.02:
            record["ts"] = rng.choice([None, 1_900_000_000])
    table = pa.Table.from_pylist(records)
    items = table["item"].combine_chunks().view(pa.string())
    return table.set_column(table.schema.get_field_index("item"), "item", items)


def random_states(rng, plan):
    return [{plan.source.partitions()[0]: rng.randrange(40)} for _ in range(2)]


@pytest.mark.parametrize("case", JSON_SECTIONS)
def test_each_worker_gets_a_single_workers_batches_of_json(tmp_path, case):
    rng = make_rng(seed_of([*JSON_SECTIONS].index(case)))
    (folder := tmp_path / "day=1").mkdir()
    records = make_records(rng, 600)
    if case == "types":
        for record in records:
            record["price"] = rng.choices(["1", "free"], [30, 1])[0]
    (folder / "a.jsonl").write_bytes(json_text(rng, records[::2], faults=0.04))
    other = json_text(rng, records[1::2], faults=0.04)
    (tmp_path / "b.jsonl.gz").write_bytes(gzip.compress(other))

    plan = plan_of(tmp_path, "jsonl", **JSON_SECTIONS[case])
    assert_same_batches(plan, rng.randint(2, 4), random_states(rng, plan))


@pytest.mark.parametrize("fault", range(len(JSON_VALUES) + len(JSON_LINES)))
def test_a_single_unusual_json_line_has_its_usual_effect(tmp_path, fault):
    rng = make_rng(1)
    unusual = [b'{"ts": 1700000060, "user": %b}' % value for value in JSON_VALUES] + JSON_LINES
    lines = json_text(rng, make_records(rng, 100)).splitlines()
    lines.insert(60, unusual[fault])
    (tmp_path / "a.jsonl").write_bytes(b"\n".join([*lines, b""]))
    assert_same_batches(plan_of(tmp_path, "jsonl"), 2)


@pytest.mark.parametrize("case", SECTIONS)
@pytest.mark.parametrize("file_format", ["parquet", "arrow"])
def test_each_worker_gets_a_single_workers_batches_of_blocks(tmp_path, file_format, case):
    rng = make_rng(seed_of([*SECTIONS].index(case)))
    (folder := tmp_path / "day=1").mkdir()
    # The first two files defer the same columns, the third defers others, and the last one's blocks are too long.
    for name, rows in ("a", rng.randint(5, 31)), ("b", rng.randint(5, 31)), ("c", 9), ("d", 250):
        table = table_with_faults(rng, int)
        if name == "c":
            table = table.drop_columns("price")
        write_blocks(folder / f"{name}.{file_format}", table, rows)

    plan = plan_of(tmp_path, file_format, **SECTIONS[case])
    assert_same_batches(plan, rng.randint(2, 4), random_states(rng, plan))


@pytest.mark.parametrize("case", ["plain", "slates", "lists", "untimed"])
def test_a_worker_parses_only_its_own_json_records_and_the_first_chunk(tmp_path, monkeypatch, case):
    rng = make_rng(1)
    (tmp_path / "a.jsonl").write_bytes(json_text(rng, make_records(rng, 1_000)))
    plan = plan_of(tmp_path, "jsonl", **SECTIONS[case])
    plan.source.partitions()
    parsed = []
    parse = ObjectParser.parse

    def count_users(*arguments):
        chunk = parse(*arguments)
        if "user" in chunk.columns.schema.names:
            parsed.append(chunk.columns.num_rows)
        return chunk

    monkeypatch.setattr(ObjectParser, "parse", count_users)
    [batches] = read_passes(plan, EveryNth(8, 3))
    own = sum(len(rows) for _, rows, *_ in batches)
    assert 0 < own <= sum(parsed) <= own + CHUNK


@pytest.mark.parametrize("file_format", ["parquet", "arrow"])
def test_a_worker_decodes_numbers_only_in_blocks_with_its_own_records(
    tmp_path, monkeypatch, file_format
):
    table = pa.Table.from_pylist(make_records(make_rng(1), 1_000, int))
    write_blocks(tmp_path / f"a.{file_format}", table, 24)
    plan = plan_of(tmp_path, file_format)
    plan.source.partitions()
    decoded = []
    project = columnar.project_columns

    def count_users(batch, *arguments):
        if "user" in batch.schema.names:
            decoded.append(batch.num_rows)
        return project(batch, *arguments)

    for module in columnar, blocks:
        monkeypatch.setattr(module, "project_columns", count_users)
    [batches] = read_passes(plan, EveryNth(8, 3))
    own_blocks = {row // 24 for (span,), *_ in batches for row in range(span.begin, span.end)}
    assert sum(decoded) == 24 * len(own_blocks) < 300


def open_batches(plan, pacing):
    """Yield the batches of the only pass, which stays open until this generator ends."""
    for _, batches in iter_passes(
        plan, StreamRequest(plan.source.partitions(), [{}], pacing=pacing)
    ):
        yield from map(describe, batches)


def write_parquet(folder):
    table = pa.Table.from_pylist(make_records(make_rng(1), 2_000, int))
    write_blocks(path := folder / "a.parquet", table, BATCH)
    return path


def test_a_damaged_deferred_column_fails_its_worker_after_the_earlier_batches(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("trilith.worker.stream.reader._PARSED_AT_ONCE", BATCH)
    path = write_parquet(tmp_path)
    expected = list(open_batches(plan_of(tmp_path, "parquet"), ALONE))
    with path.open("r+b") as damaged:
        damaged.seek(pq.read_metadata(path).row_group(103).column(0).data_page_offset)
        damaged.write(b"\xff" * 20)

    received = []
    with pytest.raises(SourceError, match="damaged or incomplete") as failure:
        received.extend(open_batches(plan_of(tmp_path, "parquet"), EveryNth(2, 1)))
    assert failure.value.offset == 103 * BATCH
    assert received == expected[1:103:2]


class ReadingFirst(EveryNth):
    """Turns in which the reader ends, and `change` is called, before any batch gets its deferred columns."""

    def __init__(self, change):
        super().__init__(2, 1)
        self._change = change

    def select(self, batches):
        skimmed = list(batches)
        self._change()
        return super().select(skimmed)


def test_a_file_that_is_deleted_during_training_stays_readable(tmp_path):
    path = write_parquet(tmp_path)
    plan = plan_of(tmp_path, "parquet")
    expected = list(open_batches(plan, ALONE))
    assert list(open_batches(plan, ReadingFirst(path.unlink))) == expected[1::2]


@pytest.mark.parametrize("most_open", [0, 1], ids=["opened again", "still open"])
def test_deferred_columns_never_come_from_a_rewritten_file(tmp_path, monkeypatch, most_open):
    monkeypatch.setattr(deferred_columns, "_MOST_OPEN", most_open)
    path = write_parquet(tmp_path)
    turns = ReadingFirst(lambda: os.utime(path, (1, 1)))
    with pytest.raises(SourceError, match="changed the file"):
        next(open_batches(plan_of(tmp_path, "parquet"), turns))


def test_only_the_latest_files_stay_open(tmp_path, monkeypatch):
    monkeypatch.setattr(deferred_columns, "_MOST_OPEN", 2)
    table = pa.Table.from_pylist(make_records(make_rng(1), 1_000, int))
    for number in range(20):
        write_blocks(tmp_path / f"{number}.parquet", table.slice(50 * number, 50), BATCH)
    plan = plan_of(tmp_path, "parquet")
    expected = list(open_batches(plan, ALONE))

    def count_open_files():
        return sum(file.path.startswith(str(tmp_path)) for file in psutil.Process().open_files())

    received = []
    for batch in open_batches(plan, ReadingFirst(lambda: None)):
        received.append(batch)
        assert (
            count_open_files() <= 2 + 2
        )  # the batches that are completed together reach two files
    assert received == expected[1::2]
    assert count_open_files() == 0
