"""Training reads a CSV column without its strings only if nothing but its feature IDs is used."""

import json

import pyarrow as pa
import pytest

from trilith.ingest.sources.csv import id_fields
from trilith.job import parse_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.worker.stream.reader import StreamRequest

IDS = ("user", "item", "site")
USER, ITEM, SITE = ({"name": name, "kind": "categorical"} for name in IDS)


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    path = tmp_path_factory.mktemp("ids") / "log.csv"
    lines = (
        f"u{at % 97},i{at % 13},{at % 5:02},{'x' if at % 1_000 == 999 else at % 2},{1_700_000_000 + at}\n"
        for at in range(10_000)
    )
    path.write_text("user,item,site,click,ts\n" + "".join(lines))
    return str(path)


def plan_of(log, *, only_trains=True, source=(), **sections):
    job = {
        "job": "ids",
        "source": {"format": "csv", "path": log, **dict(source)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": [USER, ITEM, SITE],
        "model": {"kind": "logistic"},
    }
    return resolve_plan(parse_job(json.dumps(job | sections)), only_trains=only_trains)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "user item site"),
        ({"pairs": "auto"}, "user item site"),
        ({"only_trains": False}, ""),
        ({"features": [USER, {**ITEM, "keep_names": True}, SITE]}, "user site"),
        ({"features": [USER, ITEM, {**SITE, "attribute_of": "item"}]}, "user item"),
        (
            {"features": [USER, ITEM, SITE, {"name": "n", "kind": "numeric", "column": "site"}]},
            "user item",
        ),
        ({"train": {"metrics": {"group_by": ["site"]}}}, "user item"),
        ({"train": {"metrics": {"impression": "user"}}}, "item site"),
        ({"weight": {"column": "site"}}, "user item"),
        ({"guard": {"columns": {"site": {"min": 0}}}}, "user item"),
        ({"source": {"unique": "user"}}, "item site"),
        ({"source": {"order_by": "ts"}}, ""),
        ({"label": {"column": "click", "delay": "1m"}}, ""),
    ],
    ids=str,
)
def test_columns_with_other_uses_are_not_converted_to_integers(log, changes, expected):
    source = plan_of(log, **changes).source
    first, *_, last = source.read(source.partitions()[0], 0)
    assert [name for name in IDS if last.columns[name].type == pa.int64()] == expected.split()
    assert all(first.columns[name].type == pa.string() for name in IDS)


@pytest.mark.parametrize(
    ("sizes", "follow", "expected"),
    [([1], False, False), ([1], True, True), ([1, 2], False, True), ([9_000], False, True)],
)
def test_warm_up_compiles_id_parsing_kernels_only_if_a_second_chunk_may_follow(
    tmp_path, monkeypatch, sizes, follow, expected
):
    calls, kernel = [], id_fields.compute_field_ids
    monkeypatch.setattr(id_fields, "compute_field_ids", lambda *a: calls.append(a) or kernel(*a))
    for size in sizes:
        lines = f"u{size},i,s,1,1700000000\n" * size
        (tmp_path / f"{size}.csv").write_text("user,item,site,click,ts\n" + lines)
    warm_up(plan_of(str(tmp_path), source={"follow": follow}), "worker")
    assert bool(calls) == expected


def test_integer_id_columns_give_the_same_batches_and_quarantine_as_strings(log):
    def read(plan):
        [(_, batches)] = open_stream(plan, StreamRequest(plan.source.partitions(), [{}]))
        return [
            (
                [column.fids.tolist() for column in prepared.batch.columns.values()],
                prepared.records.rejected,
            )
            for prepared in batches
        ]

    train = {"batch_size": 1_500}
    found = read(plan_of(log, train=train))
    assert found == read(plan_of(log, train=train, only_trains=False))
    record = json.loads(found[-1][1][-1].record)
    assert record == {"user": "u8", "item": "i2", "site": "04", "click": "x", "ts": "1700009999"}


def test_feature_cross_counts_are_unchanged_if_batches_are_prepared_together(log, monkeypatch):
    def read():
        plan = plan_of(log, pairs="auto")
        [(_, batches)] = open_stream(plan, StreamRequest(plan.source.partitions(), [{}]))
        seen = [prepared.seen for prepared in batches]
        arrays = [(s.groups, s.places, s.batch.labels, s.batch.columns["user"].fids) for s in seen]
        return [[array.tolist() for array in own] for own in arrays], seen[0].batch.dense.base

    together, shared = read()
    monkeypatch.setattr("trilith.job.opening.stream._can_merge_batches", lambda *_: False)
    assert together == read()[0]
    assert len(shared) > len(together[0][0])
