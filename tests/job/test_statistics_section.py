"""The statistics section: selecting statistics by name, training on them and serving them."""

from __future__ import annotations

from itertools import chain, combinations
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP
from tests.e2e.jobs import job_text, write_job
from tests.e2e.serving import serving
from tests.ingest.log.logs import writer
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan
    from trilith.model.features.statistics import Statistics

RATINGS = {
    "source": {"format": "csv", "path": "ratings.csv"},
    "event_time": {"column": "at", "unit": "s"},
    "label": {"column": "rating", "positive_if": ">= 4"},
    "features": [{"name": name, "kind": "categorical"} for name in ("user", "film")],
    "statistics": {"of": ["film"], "mean": ["rating", "hours"], "windows": ["30d", "365d"]},
}
LABELS = [{"column": "click"}, {"column": "purchase", "positive_if": "> 0"}]
OUTCOMES = ("views", "click", "purchase")


def plan_of(statistics: Any, **changes: Any) -> Plan:
    return resolve_plan(parse_job(job_text(statistics=statistics, **changes)))


def resolve_statistics(**settings: Any) -> Statistics:
    section = {"of": ["user", "item"], "windows": ["1m", "1h"], **settings}
    model = {"kind": "deepfm", "dim": 2, "hidden": [2]}
    found = plan_of(section, labels=LABELS, model=model).examples.features.statistics
    assert found is not None
    return found


def test_each_outcome_adds_its_own_inputs_but_all_outcomes_are_stored() -> None:
    whole = resolve_statistics()
    by_outcome = {name: resolve_statistics(count=[name]) for name in OUTCOMES}
    assert all(by_outcome[name].inputs for name in OUTCOMES)
    for names in chain.from_iterable(combinations(OUTCOMES, n) for n in (1, 2, 3)):
        found = resolve_statistics(count=names)
        assert {*found.inputs} == {
            statistic for name in names for statistic in by_outcome[name].inputs
        }
        assert found.rule == whole.rule
    assert found.inputs == whole.inputs


def test_unknown_outcome_error_lists_the_valid_outcomes() -> None:
    with pytest.raises(JobFileError) as caught:
        resolve_statistics(count=["views", "clck"])
    assert "statistics.count[1]: found clck" in str(caught.value)
    assert "did you mean click?; allowed: views, click, purchase" in str(caught.value)


@pytest.mark.system
def test_a_job_that_counts_only_clicks_trains_and_serves() -> None:
    plan = plan_of({"of": ["item"], "windows": ["1h"], "count": ["click"]})
    assert plan.examples.features.layout.numbers == (
        "item click count 1h",
        "item click rate 1h",
        "item click since",
    )
    with serving(plan) as run, PredictClient(run.addresses, timeout_s=60.0) as client:
        response = client.predict({"user_id": 3}, [{"item_id": 1}, {"item_id": 2}])
        assert len(response.probabilities) == 2


@pytest.mark.system
def test_mean_rating_statistics_are_trained_and_filled_in_at_serving(tmp_path: Path) -> None:
    lines = ["at,user,film,rating,hours"]
    for n in range(600):
        film = n % 7
        hours = "" if n % 2 else "many" if n % 100 == 0 else film / 4
        lines.append(f"{1_700_000_000 + 3_600 * n},{n % 11},{film},{1 + film % 5},{hours}")
    (tmp_path / "ratings.csv").write_text("\n".join(lines) + "\n")
    plan = resolve_plan(load_job(write_job(tmp_path, **RATINGS)))
    assert "film rating mean 30d" in plan.examples.features.layout.numbers
    with serving(plan) as run, PredictClient(run.addresses, timeout_s=60.0) as client:
        last_us = (1_700_000_000 + 3_600 * 599) * 1_000_000
        until(lambda: client.get_model().newest_event_ts_us == last_us, "all is served")
        until(lambda: run.progress().examples == 594, "six records are no examples")
        liked, not_liked = client.predict({"user": 3}, [{"film": 4}, {"film": 0}]).probabilities
        assert liked > 0.6 > 0.4 > not_liked


def loop_on(folder: Path, slate_size: int, **changes: Any) -> Plan:
    """Resolve a closed loop whose stream has 12 slates of this size, or no records if the size is 0."""
    folder.mkdir()
    rows = [
        {"request_id": f"r{slate}", "user_id": slate, "item_id": at, "brand_id": at % 2}
        | {"click": 0, "event_ts_us": 1_700_000_000_000_000}
        for slate in range(12)
        for at in range(slate_size)
    ]
    if rows:
        with writer(folder / "events" / "examples") as log:
            log.append(pa.RecordBatch.from_pylist(rows))
    features = [
        {"name": name, "kind": "categorical", "column": f"{name}_id"}
        for name in ("user", "item", "brand")
    ]
    job = write_job(folder, **{**LOOP, **changes}, features=features, statistics="auto")
    return (resolve_plan if rows else resolve_job_config)(load_job(job))


def inputs_of(plan: Plan) -> list[str]:
    return list(plan.examples.features.statistics.names)


@pytest.mark.parametrize("changes", [{}, {"serve": None}], ids=["with impressions", "without"])
def test_closed_loop_resolves_the_same_defaults_with_and_without_data(tmp_path, changes) -> None:
    plans = [loop_on(tmp_path / str(size), size, **changes) for size in (0, 1, 3)]
    assert plans[0].recipe == plans[1].recipe == plans[2].recipe
    assert bool(plans[0].recipe.slates.value) == plans[0].train.metrics.impressions == (not changes)


def test_initial_single_candidate_requests_do_not_remove_item_statistics(tmp_path) -> None:
    inputs = inputs_of(loop_on(tmp_path / "single", 1))
    assert "item click rate 1h" in inputs
    assert inputs == inputs_of(loop_on(tmp_path / "empty", 0))
