"""Workers that take turns get a single worker's batches of JSON, Parquet and Arrow, and decode little of the others' JSON."""

import gzip
import json
from contextlib import closing

import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.job.passes import iter_passes
from tests.job.test_skimming import (
    BATCH,
    FEATURES,
    PRICE,
    assert_same_batches,
    describe,
    make_rng,
    plan_of,
    read_passes,
)
from tests.seeds import seed_of
from tests.worker.pacing import EveryNth
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.formats import columnar
from trilith.ingest.sources.formats.json_records import ObjectParser
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.job.opening import stream
from trilith.worker.stream.merge import MOST_OPEN
from trilith.worker.stream.pacing import ALONE
from trilith.worker.stream.reader import StreamRequest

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
# Each is the value of a member that workers defer. Only the first four are valid.
JSON_VALUES = [
    b'"u1", "unused": NaN',
    b'"u1", "\\u0075ser": "u2"',
    b'"\\ud83d\\ude00"',
    b'"u1", "unused": "%b"' % (b"x" * 5_000),
    b'"\xff"',
    b'"\\ud800"',
    b'"a\tb"',
    b"9" * 5_000,
    b"tru",
    b"01",
    b'"\\x"',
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
def test_each_worker_gets_a_single_workers_batches_of_stored_tables(tmp_path, file_format, case):
    rng = make_rng(seed_of([*SECTIONS].index(case)))
    (folder := tmp_path / "day=1").mkdir()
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


def open_batches(plan, pacing):
    """Yield the batches of the only pass, which stays open until this generator ends."""
    for _, batches in iter_passes(
        plan, StreamRequest(plan.source.partitions(), [{}], pacing=pacing)
    ):
        yield from map(describe, batches)


def write_parquet_files(folder, count, rows):
    """Write files that follow each other in time, with row groups as short as a batch."""
    table = pa.Table.from_pylist(make_records(make_rng(1), count * rows, int))
    paths = [folder / f"{number}.parquet" for number in range(count)]
    for number, path in enumerate(paths):
        write_blocks(path, table.slice(rows * number, rows), BATCH)
    return paths


def test_all_workers_skip_the_rest_of_a_damaged_file_and_finish_the_others(tmp_path):
    path, _ = write_parquet_files(tmp_path, count=2, rows=20 * BATCH)
    with path.open("r+b") as damaged:
        damaged.seek(pq.read_metadata(path).row_group(11).column(0).data_page_offset)
        damaged.write(b"\xff" * 20)

    def batches_before_error(pacing):
        received = []
        with pytest.raises(SourceError, match="damaged or incomplete"):
            received.extend(open_batches(plan_of(tmp_path, "parquet"), pacing))
        return received

    expected = batches_before_error(ALONE)
    assert len(expected) == 11 + 20
    for rank in range(2):
        assert batches_before_error(EveryNth(2, rank)) == expected[rank::2]


class ReadingFirst(EveryNth):
    """Turns in which the reader ends, and `change` is called, before the worker gets any batch."""

    def __init__(self, change):
        super().__init__(2, 1)
        self._change = change

    def select(self, batches):
        skimmed = list(batches)
        self._change()
        return super().select(skimmed)


def test_files_may_be_deleted_once_they_have_been_read(tmp_path):
    paths = write_parquet_files(tmp_path, count=40, rows=2 * BATCH)
    plan = plan_of(tmp_path, "parquet")
    expected = list(open_batches(plan, ALONE))

    def delete_files():
        for path in paths:
            path.unlink()

    assert list(open_batches(plan, ReadingFirst(delete_files))) == expected[1::2]


def test_a_batch_of_many_small_files_does_not_keep_them_open(tmp_path):
    write_parquet_files(tmp_path, count=100, rows=2)
    plan = plan_of(tmp_path, "parquet", train={"batch_size": 200})
    with closing(open_batches(plan, EveryNth(2, 0))) as batches:
        _, rows, *_ = next(batches)
        open_files = [file.path for file in psutil.Process().open_files()]
    assert len(rows) == 200
    assert sum(path.startswith(str(tmp_path)) for path in open_files) <= MOST_OPEN
