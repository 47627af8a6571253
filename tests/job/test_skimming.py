"""Workers that take turns parse only their own records, and get the batches of a single worker."""

import csv
import gzip
import json
import random
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from tests.job.passes import iter_passes
from tests.seeds import seed_of
from tests.worker.pacing import EveryNth
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.csv.delimited import DelimitedReader
from trilith.ingest.sources.csv.delimited_text import RecordParser
from trilith.ingest.sources.csv.id_fields import skim_fields
from trilith.ingest.sources.staged import source_for_partitions
from trilith.ingest.stream.events import row_text
from trilith.job import parse_job
from trilith.job.opening import stream
from trilith.job.planner import resolve_plan
from trilith.model.fids import column_fids
from trilith.worker.stream.pacing import ALONE
from trilith.worker.stream.reader import StreamRequest

BATCH = 16
NAMES = ["user", "item", "page", "price", "unused", "click", "ts"]
QUOTED = ['"a,b"', '"a\nb"', '"a""b"', '""', '""""', '"a\r\nb"', '"7"', "", "é"]
MALFORMED = ['"', '"a', 'a"b', '"a" ', '"\\""', "a,b", "a\nb", "a\rb", "\0", "\udcff", "\ufeff1"]
FEATURES = [{"name": name, "kind": "categorical"} for name in ("user", "item")]
PRICE = {"name": "price", "kind": "numeric"}
SECTIONS = {
    "plain": {},
    "history": {"stages": {"until": "2023-11-14T22:15:20"}},
    "single lines": {"source": {"newlines_in_values": False}},
    "no quotes": {"source": {"newlines_in_values": False, "quote": None}},
    "slates": {"train": {"metrics": {"impression": "page"}}},
    "lists": {"explode": {"columns": {"item": "item"}, "separator": "|"}},
    "passes": {"train": {"passes": 2}},
    "sorted": {"source": {"order_by": "price"}},
    "shuffled": {"event_time": None, "source": {"shuffle": True}},
    "untimed": {"event_time": None, "source": {"shuffle": False}},
    "negatives": {"label": None, "negatives": {"draw": {"columns": ["item"]}}},
    "hive": {"features": [*FEATURES, {"name": "day", "kind": "categorical"}]},
    "localized": {"source": {"thousands": "'"}},
}


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setitem(DelimitedReader.__init__.__kwdefaults__, "chunk_rows", 23)
    monkeypatch.setattr("trilith.ingest.sources.csv.delimited_text._LEAST_FOR_IDS", 10)
    monkeypatch.setattr("trilith.worker.stream.reader._PARSED_AT_ONCE", 30)
    monkeypatch.setattr(stream, "batches_per_read", lambda *_: 1)


def plan_of(folder, file_format="csv", *, source=(), train=(), **sections):
    options = {"newlines_in_values": True} if file_format == "csv" else {}
    job = {
        "job": "skim",
        "source": {"format": file_format, "path": str(folder), **options, **dict(source)},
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


def make_records(rng, count):
    for at in range(count):
        items = "|".join(rng.choices("abc", k=rng.randint(1, 3)))
        values = f"u{rng.randrange(5)}", items, at // 3, f"1'{at:03}", "x" * (at % 70), at % 2
        yield dict(zip(NAMES, map(str, (*values, 1_700_000_000 + at)), strict=True))


def csv_text(rng, names, count=150, *, is_clean=False):
    lines = [",".join(names)]
    for record in make_records(rng, count):
        if rng.random() < 0.3:
            record[rng.choice(["user", "unused"])] = rng.choice(QUOTED)
            record["page"] = rng.choice(['"{}"', '"{},""a"""']).format(record["page"])
        if not is_clean and rng.random() < 0.05:
            record[rng.choice(names)] = rng.choice(MALFORMED + QUOTED[:3])
        lines.append(",".join(record[name] for name in names))
        if rng.random() < 0.03:
            lines.append(rng.choice([lines[0], "", "short", lines[-1] + ",long"]))
    return rng.choice(["\n", "\r\n"]).join([*lines, ""]).encode(errors="surrogateescape")


def read_passes(plan, turns=ALONE, states=({},)):
    source, _ = source_for_partitions(plan.source, plan.source.partitions())
    request = StreamRequest(source.partitions(), states, pacing=turns)
    return [[*map(describe, batches)] for _, batches in iter_passes(plan, request)]


def describe(batch):
    rows = [json.loads(row_text(batch.columns, row)) for row in range(len(batch.places))]
    users = column_fids(np.uint64(0), batch.columns["user"])
    arrays = batch.places, batch.event_ts_us, batch.slate_starts, users
    return batch.spans, rows, batch.invalid_records, batch.skipped, [a.tolist() for a in arrays]


def assert_same_batches(plan, workers, states=({},)):
    expected = read_passes(plan, states=states)
    assert len(expected[0]) > workers
    for rank in range(workers):
        own = read_passes(plan, EveryNth(workers, rank), states)
        assert own == [batches[rank::workers] for batches in expected]


@pytest.mark.parametrize("case", SECTIONS)
def test_each_worker_gets_a_single_workers_batches_of_csv(tmp_path, case):
    rng = make_rng(seed_of([*SECTIONS].index(case)))
    (folder := tmp_path / "day=1").mkdir()
    (folder / "a.csv").write_bytes(csv_text(rng, rng.sample(NAMES, len(NAMES))))
    (folder / "b.csv.gz").write_bytes(gzip.compress(csv_text(rng, rng.sample(NAMES[1:], 6))))
    plan = plan_of(tmp_path, **SECTIONS[case])
    states = [{plan.source.partitions()[0]: rng.randrange(40)} for _ in range(2)]
    assert_same_batches(plan, rng.randint(2, 3), states)


@pytest.mark.parametrize("case", ["plain", "slates", "lists", "passes", "history"])
def test_a_worker_parses_only_its_own_records_and_a_sample(tmp_path, monkeypatch, case):
    (tmp_path / "a.csv").write_bytes(csv_text(make_rng(1), NAMES, 500, is_clean=True))
    plan, parsed, parse = plan_of(tmp_path, **SECTIONS[case]), [], RecordParser._parse_columns
    plan.source.partitions()
    monkeypatch.setattr(RecordParser, "_parse_columns", lambda *a: parsed.extend(a[2]) or parse(*a))
    passes = read_passes(plan, EveryNth(8, 3))
    own = sum(len(batch[1]) for batches in passes for batch in batches)
    assert 0 < own <= len(parsed) <= own + 23 * len(passes)


def test_held_batches_come_before_the_error_of_a_damaged_file(tmp_path, monkeypatch):
    monkeypatch.setattr("trilith.worker.stream.reader._PARSED_AT_ONCE", 1_000)
    (tmp_path / "a.csv.gz").write_bytes(gzip.compress(csv_text(make_rng(1), NAMES))[:-99])
    plan, alone, own = plan_of(tmp_path), [], []
    for turns, received in (ALONE, alone), (EveryNth(2, 1), own):
        request = StreamRequest(plan.source.partitions(), [{}], pacing=turns)
        [(_, batches)] = iter_passes(plan, request)
        with pytest.raises(SourceError, match="truncated"):
            received.extend(map(describe, batches))
    assert own == alone[1::2] != []


def test_fields_are_split_as_by_the_grammar_of_rfc_4180():
    rng, field = make_rng(seed_of()), r'"(?:[^"]|"")*+"|[^",\r\n]*+'
    record = rf"(?:{field})(?:,(?:{field}))*\r?\n"
    for _ in range(1_000):
        # The first field moves the others across the end of the kernel's first block.
        values = rng.choices(QUOTED * 3 + MALFORMED[:8], k=4)
        text = "x" * rng.randrange(45, 65) + ",{},{}\r\n{},y,{}\n".format(*values)
        lines = re.findall(record, text)
        skimmed = skim_fields(text.encode(), len(lines), ",", '"', [*"abc"], [*"ac"])
        rows = [*csv.reader(lines)] if "".join(lines) == text else []
        assert (skimmed is not None) == (3 in map(len, rows)), text
        if skimmed is not None:
            columns, texts, is_valid = skimmed
            assert texts.to_pylist() == lines
            assert is_valid.tolist() == [len(row) == 3 for row in rows]
            for at, name in (0, "a"), (2, "c"):
                assert columns[name].to_pylist() == [row[at] for row in rows if len(row) == 3]


@pytest.mark.system
@pytest.mark.parametrize("case", ["sorted", "shuffled"])
def test_threads_share_one_sort_or_shuffle(tmp_path, monkeypatch, case):
    (tmp_path / "a.csv").write_bytes(csv_text(make_rng(1), NAMES, 2_000))
    source, barrier = plan_of(tmp_path, **SECTIONS[case]).source, threading.Barrier(4, timeout=60)
    [name], reads, read = source.partitions(), [], DelimitedReader.read
    monkeypatch.setattr(DelimitedReader, "read", lambda *a: reads.append(a) or read(*a))

    def first_rows(_):
        chunks = source.read(name, 0)
        barrier.wait()
        rows = next(chunks).columns
        barrier.wait()
        return rows

    with ThreadPoolExecutor(4) as pool:
        first, *others = pool.map(first_rows, range(4))
    assert others == [first] * 3
    assert len(reads) == 1
