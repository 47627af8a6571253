"""A path that replaces a job's source keeps the source's keys only if it has the same format."""

import gzip

import pytest

from trilith.api.input_data import plan_for_data

JOB = {
    "job": "shop",
    "label": {"column": "click"},
    "features": [{"name": "item", "kind": "categorical"}],
    "model": {"kind": "logistic"},
}
CSV = {"format": "csv", "path": "old.csv.gz", "header": False, "columns": ["item", "click"]}
WITHOUT_PATH = {"format": "synthetic"}
# A synthetic source implies the time column.
JSON_LINES = (
    b'{"item": "a", "click": 1, "event_ts_us": 1}\n{"item": "b", "click": 0, "event_ts_us": 2}\n'
)


@pytest.mark.parametrize(
    ("source", "file", "data", "given"),
    [
        (CSV, "new.csv.gz", b"a,1\nb,0\n", "new.csv.gz"),
        (CSV, "new.jsonl.gz", JSON_LINES, "new.jsonl.gz"),
        (WITHOUT_PATH, "new.jsonl.gz", JSON_LINES, ""),
    ],
)
def test_path_is_read_in_its_own_format(tmp_path, source, file, data, given):
    (folder := tmp_path / "data").mkdir()
    (folder / file).write_bytes(gzip.compress(data))

    plan = plan_for_data(folder / given, {**JOB, "source": source}, tmp_path)
    [partition] = plan.source.partitions()
    [chunk] = plan.source.read(partition, 0)
    assert sorted(chunk.columns["item"].to_pylist()) == ["a", "b"]
