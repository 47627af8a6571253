"""Features such as the display position are used in training, but do not affect served predictions."""

from __future__ import annotations

import csv
import json
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.jobs import job_text, write_job
from tests.e2e.serving import serving
from trilith.cli.app import app
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

KINDS: list[dict[str, Any]] = [
    {"kind": "categorical"},
    {"kind": "numeric"},
    {"kind": "bucketised", "boundaries": [1, 5]},
]
PAGES, ITEMS = 1_500, 6


def job(**place: Any) -> dict[str, Any]:
    return {
        "event_time": {"column": "at", "unit": "s"},
        "explode": {"columns": {"item": "shown"}, "positive_in": "clicked", "position": "place"},
        "features": [{"name": "item", "kind": "categorical"}, {"name": "place", **place}],
    }


@pytest.mark.parametrize("kind", KINDS)
@given(st.lists(st.none() | st.integers(0, 30), min_size=1, max_size=5), st.integers(0, 9))
def test_requests_always_use_the_configured_feature_value(
    kind: dict[str, Any], places: list[int | None], value: int
) -> None:
    features = [{"name": "place", **kind, "in_requests": value}]
    spec = resolve_plan(parse_job(job_text(features=features))).examples.features
    times = np.zeros(len(places), np.int64)

    def seen(values: list[int | None], *, requested: bool) -> list[list[float]]:
        columns = pa.RecordBatch.from_pydict({"place": pa.array(values, pa.int64())})
        found = spec.extract(columns, times, requested=requested)
        return [
            *(column.fids.tolist() for column in found.columns.values()),
            *found.dense.T.tolist(),
        ]

    assert seen(places, requested=True) == seen([value] * len(places), requested=False)


def test_a_value_that_the_feature_cannot_use_is_rejected() -> None:
    features = [{"name": "place", "kind": "numeric", "in_requests": "top"}]
    with pytest.raises(JobFileError, match="'place': in_requests: 'top' is not a number"):
        resolve_plan(parse_job(job_text(features=features)))


@pytest.mark.system
def test_ranking_reflects_item_quality_and_not_slate_position(tmp_path: Path) -> None:
    """What stands first is clicked nearly always; of what stands below, item 0 alone is. It is never shown first."""
    rng = np.random.default_rng(5)
    lines = []
    for at in range(PAGES):
        shown = [*rng.permutation(np.arange(1, ITEMS))[:3].tolist(), 0]
        clicked = [shown[0]] if at % 4 else [0]
        lines.append(json.dumps({"at": 1_700_000_000 + at, "shown": shown, "clicked": clicked}))
    (tmp_path / "pages.jsonl").write_text("\n".join(lines) + "\n")
    source = {"format": "jsonl", "path": "pages.jsonl"}
    store = {"url": "store"}
    file = write_job(tmp_path, source=source, store=store, **job(kind="categorical", in_requests=0))
    with (
        serving(resolve_plan(load_job(file))) as run,
        PredictClient(run.addresses, timeout_s=60.0) as client,
    ):
        last_us = (1_700_000_000 + PAGES - 1) * 1_000_000
        until(lambda: client.get_model().newest_event_ts_us == last_us, "all is served")
        items = [{"item": item} for item in range(ITEMS)]
        bare = client.predict({}, items).probabilities
        placed = [{**item, "place": place} for place, item in enumerate(items)]
        assert client.predict({}, placed).probabilities.tolist() == bare.tolist()
        assert bare.argmax() == 0
    (tmp_path / "new.csv").write_text("item\n" + "".join(f"{item}\n" for item in range(ITEMS)))
    out = tmp_path / "scores.csv"
    result = CliRunner().invoke(
        app, ["score", str(file), str(tmp_path / "new.csv"), "-o", str(out)]
    )
    assert result.exit_code == 0, result.output
    with out.open() as scores:
        found = [float(row["probability"]) for row in csv.DictReader(scores)]
    np.testing.assert_allclose(found, bare, rtol=1e-5)
