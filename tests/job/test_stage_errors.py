"""An error about a source in `stages` points to that source's key, not to `source`."""

import json
from typing import TYPE_CHECKING

import pytest

from trilith.job import parse_job, resolve_plan
from trilith.job.errors import JobFileError

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.parametrize(
    ("wrong", "catalog", "key"),
    [
        ("source", False, "source.order_by"),
        ("history", False, "stages.history.order_by"),
        ("history", True, "stages.history.order_by"),
        ("items", False, "stages.items.order_by"),
    ],
)
def test_a_missing_column_is_reported_at_the_source_that_names_it(
    tmp_path: Path, wrong: str, catalog: bool, key: str
) -> None:
    sources = {}
    for name in ("source", "history", "items"):
        (tmp_path / f"{name}.csv").write_text("user,item,time\nann,lamp,1700000000\n")
        sources[name] = {"format": "csv", "path": f"{name}.csv"}
    sources[wrong]["order_by"] = "absent"
    stages = {"history": sources["history"], "until": "2026-01-01"}
    keys = {
        "job": "shop",
        "source": sources["source"],
        "stages": stages | ({"catalog": True} if catalog else {"items": sources["items"]}),
        "event_time": {"column": "time"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "recommender", "user": "user", "item": "item"},
    }
    with pytest.raises(JobFileError, match="no file has a column absent") as caught:
        resolve_plan(parse_job(json.dumps(keys), folder=tmp_path))
    assert [problem.key for problem in caught.value.problems] == [key]
