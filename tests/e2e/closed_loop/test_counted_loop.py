"""A closed loop trains on the statistics that it served, whether the server or the request supplied them."""

from __future__ import annotations

import threading
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP, running_loop
from tests.e2e.counted import total_views_and_clicks
from tests.e2e.jobs import TORCH, write_job
from tests.e2e.serving import capture_scored_batches, serving
from tests.more import extra_cases
from tests.seeds import seed_of
from trilith.api.client import Client
from trilith.base.clock import SystemClock
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.sources.log_source import LogSource
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.assembly.assemble import concat_batches
from trilith.model.fids import make_fid
from trilith.serving.client import PredictClient
from trilith.serving.predict.predictor import Predictor
from trilith.worker.learning.enrichment import EnrichmentStep
from trilith.worker.stream import state_records

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.serving.prediction import Prediction
    from trilith.worker.learning.learners import Ready

pytestmark = pytest.mark.system

# (request, item) -> the statistics of that candidate, as bits.
Bits = dict[tuple[str, int], bytes]

# What some requests say themselves.
GIVEN = "item click rate 1h"
REQUESTS, CANDIDATES, SHOWN = 100, 20, 16


def statistics_of(ready: Ready, width: int) -> Bits:
    """Return the statistics that an enriched batch trains on."""
    records, batch = ready.prepared.records.columns, ready.prepared.batch
    if not batch.size or not records.num_columns:  # a warm-up batch has no columns
        return {}
    keys = zip(records["request_id"].to_pylist(), records["item_id"].to_pylist(), strict=True)
    return {key: row.tobytes() for key, row in zip(keys, batch.dense[:, -width:], strict=True)}


@pytest.mark.slow
def test_served_statistics_are_logged_and_trained_on_bit_for_bit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, clock, pause = np.random.default_rng(seed_of()), SystemClock(), threading.Event()
    names, responded = list[str](), capture_scored_batches(monkeypatch)
    served, learned = Bits(), Bits()

    enrich = EnrichmentStep.__call__

    def enrich_and_record(step: EnrichmentStep, ready: Ready) -> Ready:
        names[:] = step._enrichers[-1].names
        enriched = enrich(step, ready)
        learned.update(statistics_of(enriched, len(names)))
        return enriched

    monkeypatch.setattr(EnrichmentStep, "__call__", enrich_and_record)
    serve = {**LOOP["serve"], "impressions": {"item": "item_id", "top": SHOWN}}
    with running_loop(tmp_path, statistics="auto", serve=serve) as (run, wait_learned):
        assert run.events_address is not None
        with (
            PredictClient(run.addresses, timeout_s=60.0) as predict,
            EventsClient(run.events_address) as events,
        ):
            until(lambda: names, "somebody learns")
            for number in range(REQUESTS):
                user, items = (
                    int(rng.integers(5)),
                    rng.choice(30, CANDIDATES, replace=False).tolist(),
                )
                now_us = clock.now_us()
                candidates: list[dict[str, Any]] = [{"item_id": item} for item in items]
                candidates[0] |= {GIVEN: 0.1} if number % 10 == 0 else {}
                response = predict.predict({"user_id": user}, candidates, event_ts_us=now_us)
                own = responded[-1].dense[:, -len(names) :]
                assert (own[0, names.index(GIVEN)] == np.float32(0.1)) == (number % 10 == 0)
                best = np.argsort(-response.probabilities, kind="stable")[:SHOWN]
                served |= {(response.request_id, items[at]): own[at].tobytes() for at in best}
                click = {
                    "request_id": response.request_id,
                    "item": items[best[0]],
                    "action": "click",
                }
                events.append("actions", {**click, "event_ts_us": now_us + 1_000})
                pause.wait(0.002)
            events.flush()
            wait_learned(len(served))
    source = LogSource(
        tmp_path / "events" / "impressions", ["request_id", "item", *names], follow=False
    )
    logged = {
        (row["request_id"], row["item"]): np.array(
            [row[name] for name in names], np.float32
        ).tobytes()
        for partition in source.partitions()
        for chunk in source.read(partition, 0)
        for row in chunk.columns.to_pylist()
    }
    values = np.frombuffer(b"".join(served.values()), np.float32)
    print(f"{values.size:,} values, {len(np.unique(values)):,} of them different")
    assert values.size >= 100_000
    assert served == logged
    assert served == learned


def test_statistics_count_impressions_and_actions_before_the_join_window_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    predictors: list[Predictor] = []
    predict_features = Predictor.predict_from_features

    def watch(self: Predictor, *given) -> Prediction:
        predictors.append(self)
        return predict_features(self, *given)

    monkeypatch.setattr(Predictor, "predict_from_features", watch)
    join = {"labels": {"click": {"window": "1h"}}}
    with running_loop(tmp_path, statistics="auto", join=join) as (run, _):
        assert run.events_address is not None
        with (
            PredictClient(run.addresses, timeout_s=60.0) as predict,
            EventsClient(run.events_address) as events,
        ):
            for _ in range(10):
                response = predict.predict({"user_id": 1}, [{"item_id": 1}, {"item_id": 2}])
                for _ in range(2):  # it counts once
                    click = {"request_id": response.request_id, "item": 2, "action": "click"}
                    events.append("actions", click)
            events.flush()
            until(lambda: total_views_and_clicks(predictors[-1]) == (20, 10), "all is counted")
            assert run.progress().examples == 0
            # The next request is told.
            predict.predict({"user_id": 1}, [{"item_id": 1}, {"item_id": 2}])


@pytest.mark.parametrize("time", ["event_ts_us", "ts"])
def test_late_action_keeps_its_time_and_the_hour_feature_of_its_impression(
    tmp_path, monkeypatch, time
):
    hour_us, counted_batches = 3_600_000_000, []
    shown_us = SystemClock().now_us() - 3 * hour_us
    with_counters = state_records.assemble_count_only_records

    def watch(*given):
        found = with_counters(*given)
        counted_batches.append(found[0].batch)
        return found

    monkeypatch.setattr(state_records, "assemble_count_only_records", watch)
    keys = {
        "features": [{"name": "hour", "kind": "hour_of_day"}],
        "event_time": {"column": time, "unit": "us"},
        "statistics": "auto",
        "join": {"labels": {"click": {"window": "1d"}}},
        "serve": {**LOOP["serve"], "impressions": {}},
    }
    with running_loop(tmp_path, **keys) as (run, _), EventsClient(run.events_address) as events:
        key = {"request_id": "r", "item": 1}
        events.append("impressions", {**key, "event_ts_us": shown_us, "ts": shown_us})
        events.append("actions", {**key, "action": "click", "event_ts_us": shown_us + hour_us})
        until(lambda: sum(batch.size for batch in counted_batches) == 2, "both events are counted")
    both = concat_batches(counted_batches)
    assert both.labels.tolist() == [0, 1]
    assert both.event_ts_us.tolist() == [shown_us, shown_us + hour_us]
    assert len(set(both.columns["hour"].fids)) == 1


REMEMBERED = [
    {"name": "user", "kind": "categorical", "column": "user_id"},
    {"name": "item", "kind": "categorical", "column": "item_id"},
    {"name": "before", "kind": "history", "of": "item", "by": "user", "last": 3},
    {"name": "brand", "kind": "categorical", "attribute_of": "item"},
    {"name": "price", "kind": "numeric", "attribute_of": "item"},
    {"name": "both", "kind": "cross", "of": ["user", "brand"]},
    {"name": "look", "kind": "vector", "size": 3, "attribute_of": "item"},
]


def inputs_of(batch):
    """Return each example's feature IDs by column, and the bytes of its numbers."""
    examples = [({}, numbers.tobytes()) for numbers in batch.dense]
    for name, column in batch.columns.items():
        fids = column.fids.tolist()
        offsets = range(batch.size + 1) if column.offsets is None else column.offsets.tolist()
        for (ids, _), (begin, end) in zip(examples, pairwise(offsets), strict=True):
            ids[name] = fids[begin:end]
    return examples


@pytest.mark.slow
@pytest.mark.parametrize("model", [{"kind": "fm", "dim": 2}, *extra_cases([TORCH])], ids=str)
def test_training_uses_histories_and_attributes_as_served(tmp_path, monkeypatch, model):
    rng, responded = np.random.default_rng(seed_of()), capture_scored_batches(monkeypatch)
    served, learned = {}, {}

    def observe(records, batch, _):
        for record, inputs in zip(records.columns.to_pylist(), inputs_of(batch), strict=True):
            learned[record["request_id"], record["item_id"]] = inputs

    job = write_job(tmp_path, **LOOP, features=REMEMBERED, model=model)
    with (
        serving(resolve_plan(load_job(job), follow=True), on_batch=observe) as run,
        Client(run.addresses, run.events_address, timeout_s=60.0) as client,
    ):

        def visit():
            items = rng.choice(9, 3, replace=False).tolist()
            candidates = [{"item_id": item} for item in items]
            candidates[0] |= {
                "brand": f"b{rng.integers(9)}",
                "price": rng.random(),
                "look": rng.random(3),
            }
            response = client.predict({"user_id": int(rng.integers(3))}, candidates)
            for item, inputs in zip(items, inputs_of(responded[-1]), strict=True):
                served[response.request_id, item] = inputs
            client.feedback(response, items[1])
            return len({tuple(ids["before"]) for ids, _ in served.values()}) > 4

        until(visit, "histories have changed between requests")
        until(lambda: len(learned) == len(served), "all is learned")
    assert learned == served


def test_click_enters_the_user_history_before_the_join_window_ends(tmp_path, monkeypatch):
    responded, join = capture_scored_batches(monkeypatch), {"labels": {"click": {"window": "1h"}}}
    with (
        running_loop(tmp_path, features=REMEMBERED, join=join) as (run, _),
        Client(run.addresses, run.events_address, timeout_s=60.0) as client,
    ):
        first = client.predict({"user_id": 1}, [{"item_id": 5, "price": 2}])
        later_us = SystemClock().now_us() + 4_000_000
        client.predict({"user_id": 2}, [{"item_id": 5, "price": 1}], event_ts_us=later_us)
        # The click comes last, and says nothing of the price.
        client.feedback(first, 5, event_ts_us=later_us + 4_000_000)

        def known():
            client.predict({"user_id": 1}, [{"item_id": 5}], event_ts_us=later_us + 8_000_000)
            return responded[-1].columns["before"].fids.tolist(), responded[-1].dense[
                :, :1
            ].tolist()

        until(lambda: known() == ([make_fid(2, 5)], [[1.0]]), "the click and the price are known")
        assert run.progress().examples == 0
