"""Bad job files: every problem is one line that names the file, the line, the key and the remedy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config

if TYPE_CHECKING:
    from pathlib import Path

_CSV = {"format": "csv", "path": "x.csv"}
_LABEL = {"column": "y"}


def job_errors(text: str) -> list[str]:
    with pytest.raises(JobFileError) as caught:
        resolve_job_config(parse_job(text, file="bad.yaml"))
    return str(caught.value).splitlines()


def feature(**settings: Any) -> dict[str, Any]:
    return {"features": [{"name": "user", "kind": "categorical", **settings}]}


# Changes to a valid job, each with the strings that its error message must contain.
WRONG_KEYS: list[tuple[dict[str, Any], list[str]]] = [
    (feature(name=None), ["name: has no value; it should be text"]),
    ({"sorce": {}}, ["sorce: unknown key, did you mean source?", "allowed: job, source"]),
    ({"job": "no spaces"}, ["job: found", "no spaces"]),
    ({"source": {"format": "cvs", "path": "x"}}, ["source.format", "did you mean csv?", "parquet"]),
    ({"source": {"path": "x"}}, ["source.format: is missing", "allowed: ", "jsonl"]),
    (
        {"source": {"format": "csv"}},
        [
            "source.path: is missing",
            "is missing; file, folder, glob or URL",
            "For instance path: data/clicks.csv",
        ],
    ),
    ({"source": None}, ["source: is missing", "a mapping with format: "]),
    ({"features": []}, ["features: found []", "at least 1 item"]),
    ({"explode": {"columns": ["a", 1]}}, ["explode.columns[1]: found 1; it should be text"]),
    (feature(clumn="a"), ["features[user].clumn", "did you mean column?"]),
    (feature(kind="categoric"), ["features[user].kind", "did you mean categorical?"]),
    (feature(slot=70_000), ["features[user].slot: found 70000", "65535"]),
    (feature(ttl="30 days"), ['features[user].ttl: found "30 days"', "6h, 7d"]),
    (feature(admission={"after": 100_000}), ["admission.after: found 100000", "65535"]),
    (feature(admission={"probability": 0}), ["admission.probability: found 0", "greater than 0"]),
    (
        {"model": {"kind": "deepfn"}},
        ["model.kind", "did you mean deepfm?", "logistic"],
    ),
    (
        {"model": {"kind": "fm", "dims": 4}},
        ["model.dims: unknown key, did you mean dim?"],
    ),
    (
        {"model": {"kind": "fm", "dim": "4"}},
        ['model.dim: found "4"', "an integer"],
    ),
    ({"train": {"grain": "examples"}}, ["train.grain: found", "'batch' or 'example'"]),
    ({"train": {"batch_size": 0}}, ["train.batch_size: found 0", "greater than 0"]),
    ({"train": {"metrics": {"windw": 3}}}, ["train.metrics.windw", "did you mean window?"]),
    (
        {"store": {"url": "s", "commit_every": "1s"}},
        ["store.commit_every: unknown key, did you mean checkpoint_every?"],
    ),
    (
        {"store": {"url": "s", "keep": {"points": 10}}},
        ["store.keep.points: unknown key, did you mean checkpoints?"],
    ),
    ({"serve": {"listen": "8500"}}, ['serve.listen: found "8500"']),
    (
        {"tables": {"default": {"optimizer": {"kind": "adagrad", "learning_rat": 1}}}},
        ["tables.default.optimizer.learning_rat", "did you mean 'learning_rate'?"],
    ),
    (
        {"tables": {"default": {"optimizer": {"kind": "adagrad", "learning_rate": -1}}}},
        ["tables.default.optimizer.learning_rate", "is -1.0", "set it between"],
    ),
    (
        {"tables": {"default": {"optimizer": {"kind": "adamm"}}}},
        ["tables.default.optimizer.kind", "'adamm'", "did you mean 'adam'?"],
    ),
    (
        {"tables": {"default": {"optimizer": {"kind": ["adam"]}}}},
        ["tables.default.optimizer.kind", "['adam']", "set it to one of"],
    ),
    (
        {"dense": {"optimizer": "adagrad"}},
        ['dense.optimizer: found "adagrad"', "{kind: adagrad, learning_rate: 0.05}"],
    ),
]

IMPOSSIBLE: list[tuple[dict[str, Any], list[str]]] = [
    (
        {"model": {"kind": "dcn"}, "train": {"grain": "example"}},
        ["train.grain: found example", "fm or deepfm", "leave grain out"],
    ),
    (
        {
            "model": {"kind": "fm"},
            "train": {"grain": "example"},
            "tables": {"default": {"optimizer": {"kind": "adagrad"}}},
        },
        ["tables.default.optimizer: per-example", "leave the optimizer out"],
    ),
    (
        {
            "train": {"grain": "example", "shards": 2},
            "tables": {"default": {"optimizer": {"kind": "ftrl"}}},
        },
        ["train.shards: found 2", "set shards: 1, or grain: batch"],
    ),
    (
        {
            "train": {"grain": "example"},
            "tables": {
                "default": {
                    "optimizer": {"kind": "ftrl"},
                    "initializer": {"kind": "normal", "scale": 0.1},
                }
            },
        },
        ["tables.default.initializer", "start from zeros"],
    ),
    (
        {
            "train": {"grain": "example"},
            "features": [
                {"name": "user", "kind": "categorical"},
                {"name": "item", "kind": "categorical", "table": "b"},
            ],
            "tables": {"b": {}},
        },
        ["train.grain", "all features in one table", "in one table"],
    ),
    ({"train": {"memory": 0}}, ["train.memory", "above 0"]),
    ({"tables": {"other": {}}}, ["tables.other: no feature is in this table"]),
    (feature(table="emb"), ["features[user].table: found emb", "add it to tables"]),
    (
        {"source": _CSV, "label": _LABEL, **feature(ttl="1d")},
        ["features[user].ttl", "events have no time", "add event_time"],
    ),
    (
        {"source": _CSV, "label": _LABEL, "tables": {"default": {"admission_window": "1d"}}},
        ["tables.default.admission_window", "events have no time"],
    ),
    (
        {"source": _CSV, "label": _LABEL, "features": [{"name": "hour", "kind": "hour_of_day"}]},
        ["features[hour].kind", "events have no time of day"],
    ),
    (feature(ttl="0.5s"), ["features[user].ttl", "below a second"]),
    (feature(admission={}), ["features[user].admission", "after: N or probability: P"]),
    (
        feature(admission={"after": 2, "probability": 0.5}),
        ["features[user].admission", "either after: N or probability: P"],
    ),
    ({"source": _CSV}, ["label: is missing", "positive_if"]),
    (
        {"label": {"column": "y", "positive_if": "4 or more"}},
        ["label", "4 or more", "is not a valid rule", ">= 4"],
    ),
    ({"event_time": {}}, ["event_time: give either column, or records_per_s"]),
    (
        {"event_time": {"column": "t", "unit": "s", "format": "%Y"}},
        ["event_time.format", "keep one"],
    ),
    (
        {"features": [{"name": "a", "kind": "categorical"}, {"name": "a", "kind": "numeric"}]},
        ["features[a].name: found a twice"],
    ),
    (
        {
            "features": [
                {"name": "user", "kind": "categorical"},
                {"name": "x", "kind": "cross", "of": ["user", "usr"]},
            ]
        },
        ["features[x].of: found usr", "did you mean user?"],
    ),
    (
        {"features": [{"name": "b", "kind": "bucketised"}]},
        ["features[b]", "set exactly one of boundaries and buckets"],
    ),
    (
        {
            "features": [
                {"name": "a", "kind": "categorical", "slot": 5, "ttl": "1d"},
                {"name": "b", "kind": "categorical", "slot": 5, "ttl": "2d"},
            ]
        },
        ["features[b]: this feature shares slot 5", "a slot of its own"],
    ),
    (
        {
            "model": {"kind": "fm"},
            "tables": {"default": {"initializer": {"kind": "normal"}}},
        },
        ["tables.default.initializer", "has scale 0", "set a scale"],
    ),
    (
        {"model": {"kind": "fm"}, "features": [{"name": "age", "kind": "numeric"}]},
        ["model: model 'fm'", "at least one categorical feature"],
    ),
    ({"serve": {"listen": "h:65535", "replicas": 2}}, ["serve.listen", "ports end at 65535"]),
    ({"serve": {"parts": 2, "processes": 2}}, ["serve.processes", "raise serve.replicas"]),
    ({"serve": {"sync_interval": 0}}, ["serve.sync_interval: the interval must be above 0"]),
    ({"serve": {"tls": {"cert": "c"}}}, ["serve.tls.key: is missing"]),
    (
        {"train": {"max_jump": 0}},
        ["train.max_jump: the limit must be above 0", "null for any jump"],
    ),
    ({"train": {"metrics": {"window": 0}}}, ["train.metrics", "window_s must be above 0"]),
]


@pytest.mark.parametrize(("changes", "said"), WRONG_KEYS + IMPOSSIBLE)
def test_invalid_job_is_rejected_with_a_one_line_error(
    changes: dict[str, Any], said: list[str]
) -> None:
    lines = job_errors(job_text(**changes))
    assert len(lines) == 1
    assert lines[0].startswith("bad.yaml")
    for part in said:
        assert part in lines[0]


def test_each_error_is_reported_with_its_line_number() -> None:
    text = """\
job: many
source: {format: synthetic}
features:
  - {name: "C{1..3}", kind: categorical, ttl: soon}
  - name: age
    kind: numeric
    scale: -1
model:
  kind: fm
  dim: 0
"""
    lines = job_errors(text)
    assert [line.split(":")[1] for line in lines] == ["4", "7", "10"]
    assert "features[C1].ttl" in lines[0]
    assert "features[age].scale" in lines[1]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "is empty"),
        ("- a\n- b\n", "is not a mapping"),
        ("job: [\n", "is not YAML"),
        ("job:\u00a0a\nlabel: {column: b}\n", "line 1 has a non-breaking space"),
        ("job: a\nlabel:\n\tcolumn: b\n", "line 3 begins with a tab"),
        ("job: a\njob: b\n", "bad.yaml:2: job: this key is given twice"),
        ("job: &x\n  a: *x\n", "refers to itself"),
        ("job: ${NO_SUCH_VARIABLE}\n", "NO_SUCH_VARIABLE is not set"),
        ('features:\n  - {name: "C{3..1}"}\n', "must be ascending"),
        ('features:\n  - {name: "C{1..3}", column: "c{1..2}"}\n', "a range that differs"),
    ],
)
def test_a_text_that_is_not_a_job_file_is_rejected(text: str, said: str) -> None:
    with pytest.raises(JobFileError) as caught:
        parse_job(text, file="bad.yaml", environment={})
    assert said in str(caught.value)
    assert len(str(caught.value).splitlines()) == 1


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(
        JobFileError, match=r"none\.yaml: the job file cannot be read: No such file"
    ):
        load_job(tmp_path / "none.yaml")


def test_a_binary_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    file.write_bytes(b"job: \xff\xfe")
    with pytest.raises(JobFileError, match="is not UTF-8"):
        load_job(file)
