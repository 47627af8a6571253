"""The keys that a recommender's job rejects."""

import pytest

from tests.e2e.jobs import write_job
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config

USER, ITEM, COOKIE = ({"name": name, "kind": "categorical"} for name in ("user", "item", "cookie"))
MODEL = {"kind": "recommender", "user": "user", "item": "item"}
SOURCE = {"format": "csv", "path": "events.csv"}
JOB = {
    "source": SOURCE,
    "event_time": {"column": "time", "unit": "s"},
    "features": [USER, ITEM],
    "model": MODEL,
}
SGD = {"kind": "sgd", "learning_rate": 0.1}
REJECTED = [
    ({"label": {"column": "y", "loss": "squared"}}, "label.*0 or 1"),
    (
        {"labels": [{"column": "y", "loss": "poisson"}, {"column": "z"}]},
        "labels: .*first label is the click",
    ),
    ({"negatives": {"keep": 0.5}}, "negatives: .*positive events"),
    ({"explode": {"columns": ["item"]}}, "explode: .*positive events"),
    ({"calibration": {}}, "calibration: .*positive events"),
    ({"statistics": "auto"}, "statistics: .*its own counts"),
    ({"base": {"job": "other.yaml"}}, "on top of a base model"),
    ({"dense": {"optimizer": SGD}}, "dense.optimizer: .*no embeddings"),
    ({"tables": {"default": {"optimizer": SGD}}}, "optimizer: .*no embeddings"),
    ({"tables": {"default": {"initializer": {"kind": "zeros"}}}}, "initializer: .*no embeddings"),
    ({"serve": {"uncertainty": True}}, "its own uncertainty"),
    ({"serve": {"impressions": {}}}, "impressions: .*add label"),
    ({"serve": {"parts": 2}}, "parts: .*all its state"),
    ({"serve": {"recommend": {"item": "user"}}}, "item: .*must equal model.item"),
    ({"train": {"initial_bias": 0}}, "initial_bias: .*no embeddings"),
    ({"train": {"replay": 0.5}}, "replay: .*each event once"),
    ({"train": {"passes": 2}}, "train.passes: .*each event once"),
    ({"stages": {"history": SOURCE, "passes": 2}}, "stages.passes: .*each event once"),
    ({"train": {"max_drift": "1h"}}, "max_drift: .*an event's future"),
    ({"train": {"metrics": {"impression": "page"}}}, "impression: .*not a slate"),
    ({"train": {"metrics": {"group_by": ["user"]}}}, "group_by: .*cannot be grouped"),
    ({"event_time": None}, "event_time: .*records_per_s"),
    ({"model": MODEL | {"event": "action"}}, "set both, or neither"),
    ({"model": MODEL | {"weights": {"view": 1}}}, "set both, or neither"),
    ({"model": MODEL | {"event": "action", "weights": {"view": -2}}}, "model.weights.view"),
    ({"model": MODEL | {"event": "action", "weights": {"view": -1}}}, "weights: .*above 0"),
    ({"model": MODEL | {"event": "action", "weights": {"view": 0}}}, "weights: .*above 0"),
    ({"model": MODEL | {"user": "usr"}}, "model.user: found usr.*did you mean"),
    ({"model": MODEL | {"item": "user"}}, "model.item: .*must be different"),
    ({"model": MODEL | {"guest": "cookie"}}, "model.guest: found cookie.*add"),
    ({"model": MODEL | {"guest": "user"}}, "model.guest: .*different feature"),
    ({"features": [USER, ITEM | {"kind": "multi_valued"}]}, "model.item: .*not a categorical"),
    ({"features": [USER, ITEM, COOKIE]}, "attribute_of: item, add a label .* or leave cookie out"),
    ({"features": [USER, ITEM, COOKIE | {"attribute_of": "user"}]}, "leave cookie out"),
    ({"features": [USER | {"learning_rate": 0.1}, ITEM]}, "leave learning_rate out"),
    ({"features": [USER | {"slot": 9}, ITEM | {"slot": 9}]}, "different slots"),
    ({"features": [USER | {"in_requests": "1"}, ITEM]}, "in_requests only on context"),
    ({"features": [USER | {"admission": {"after": 2}}, ITEM]}, "admission: .*only to items"),
]


@pytest.mark.parametrize(("changes", "message"), REJECTED, ids=[message for _, message in REJECTED])
def test_an_unsupported_key_is_rejected_with_a_reason(tmp_path, changes, message):
    with pytest.raises(JobFileError, match=message):
        resolve_job_config(load_job(write_job(tmp_path, **JOB | changes)))
