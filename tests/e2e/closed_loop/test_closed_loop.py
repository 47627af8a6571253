"""The closed loop in one process: Predict, impressions, actions, examples, and a model that has learned from them."""

from __future__ import annotations

import json
import random
import threading
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.counting import newest
from tests.cluster.fleet.local.operated import wait_for_replicas
from tests.conditions import until
from tests.e2e.jobs import TORCH, job_text, write_job
from tests.e2e.serving import serving
from tests.faults.closed_loop import records
from tests.ingest.kafka.broker import broker, make_topic, produce
from tests.more import extra_cases
from trilith import Client
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.stream_state import restore_metrics
from trilith.ingest.events_service.client import EventsClient
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.serving.client import PredictClient
from trilith.worker.accounting.state import read_worker_state
from trilith.worker.metrics.progress import RunProgress

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from trilith.cluster.fleet.local.run import LocalRun

LOOP: dict[str, Any] = {
    "source": {"format": "log", "path": "events/examples"},
    "events": {"path": "events", "listen": "127.0.0.1:0"},
    "join": {"labels": {"click": {"window": "300ms"}}, "lateness": "100ms", "idle": "2s"},
    "label": {"column": "click"},
    "serve": {
        "listen": "127.0.0.1:0",
        "sync_interval": "50ms",
        "impressions": {"item": "item_id", "top": 3},
    },
}


TWO: list[dict[str, Any]] = [{"item_id": 1}, {"item_id": 2}]


@contextmanager
def running_loop(folder: Path, **sections: Any) -> Iterator[tuple[LocalRun, Callable[[int], None]]]:
    """A job that serves and learns; and what waits until it has learned so many examples."""
    plan = resolve_plan(load_job(write_job(folder, **{**LOOP, **sections})), follow=True)
    progress = list[RunProgress]()

    def wait_learned(examples: int) -> None:
        until(lambda: progress and progress[-1].examples >= examples, f"{examples} are learned")

    with serving(plan, on_progress=progress.append) as run:
        yield run, wait_learned


@pytest.mark.system
@pytest.mark.parametrize("model", [{"kind": "logistic"}, *extra_cases([TORCH])], ids=str)
def test_model_learns_from_its_own_impressions(tmp_path: Path, model) -> None:
    """Users click on item 1 whenever they see it, and on nothing else."""
    shown, rng, pause, clock = 0, random.Random(1), threading.Event(), SystemClock()  # noqa: S311
    # A module takes one step per batch, and batches of 256 would give it too few for 600 examples.
    train = {"batch_size": 6 if model is TORCH else 256}
    with running_loop(tmp_path, model=model, train=train) as (run, wait_learned):
        assert run.events_address is not None
        with (
            PredictClient(run.addresses, timeout_s=60.0) as predict,
            EventsClient(run.events_address) as events,
        ):
            for _ in range(200):
                items = rng.sample(range(1, 7), 4)
                now_us = clock.now_us()
                response = predict.predict(
                    {"user_id": 7}, [{"item_id": item} for item in items], event_ts_us=now_us
                )
                best = response.probabilities.argsort(kind="stable")[::-1][:3]
                shown += len(best)
                if 1 in [items[place] for place in best]:
                    action = {"request_id": response.request_id, "item": 1, "action": "click"}
                    events.append("actions", {**action, "event_ts_us": now_us + 1_000})
                pause.wait(0.005)
            events.flush()
            wait_learned(shown)
            assert run.progress().examples == shown
            wait_for_replicas(run)
            [liked, other] = predict.predict({"user_id": 7}, TWO).probabilities
    assert liked > 0.5 > 0.2 > other


@pytest.mark.slow
def test_several_workers_train_once_on_each_response_that_was_shown(tmp_path: Path) -> None:
    """The job restarts with more workers, and then with fewer. Every tenth response is not shown."""
    used, clock = 0, SystemClock()
    for workers in (1, 3, 2):
        train = {"workers": workers}
        with (
            running_loop(tmp_path, train=train, store={"url": "kept"}) as (run, wait_learned),
            Client(run.addresses, run.events_address, timeout_s=60.0) as client,
        ):
            for number in range(20):
                request_id, now_us = f"{workers}-{number}", clock.now_us()
                if number % 10:
                    used += len(TWO)
                    client.feedback(request_id, 1, event_ts_us=now_us)
                else:
                    client.discard(request_id, event_ts_us=now_us)
                client.flush()
                client.predict({"user_id": 7}, TWO, request_id=request_id, event_ts_us=now_us)
            wait_learned(used)
            owned = run.coordinator.job.ownership.partition_owners()
    assert sorted(Counter(owned.values()).values()) == [1, 2]
    job = tmp_path / "job.yaml"
    examples = records(job, "examples")
    assert Counter((example["item"], example["click"]) for example in examples) == {
        (1, 1): 54,
        (2, 0): 54,
    }
    plan, manifest = resolve_plan(load_job(job)), newest(tmp_path)
    assert manifest.positions == {name: plan.source.count_records(name) for name in owned}
    assert all(manifest.positions.values())
    assert read_worker_state(manifest).examples == used == len(examples)
    earned = restore_metrics(read_worker_state(manifest), plan.train.metrics).earnings.total()
    assert (earned.requests, earned.clicks) == (54, 54)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, *extra_cases([2])])
def test_closed_loop_works_over_kafka(tmp_path: Path, workers: int) -> None:
    """What is shown, clicked and learned from are topics; a click is a message of whoever has it."""
    pytest.importorskip("confluent_kafka")
    with broker() as servers:
        for topic in ("impressions", "actions", "examples"):
            make_topic(servers, topic, workers)
        source = {"format": "kafka", "servers": servers, "topic": "examples"}
        join = {**LOOP["join"], "kafka": {"servers": servers}}
        with (
            running_loop(
                tmp_path, events=None, source=source, join=join, train={"workers": workers}
            ) as (run, wait_learned),
            PredictClient(run.addresses, timeout_s=60.0) as predict,
        ):
            clicks, now_us = [], SystemClock().now_us()
            for _ in range(50):
                reports = len(clicks) < 20
                items = [*TWO, {"item_id": 3}] if reports else TWO
                response = predict.predict(
                    {"user_id": 7}, items, event_ts_us=now_us, will_report=reports
                )
                if reports:
                    report = {"action": "shown_items", "items": [2, 1], "event_ts_us": now_us}
                    clicks.append({"request_id": response.request_id, **report})
                click = {"request_id": response.request_id, "item": 1, "action": "click"}
                clicks.append({**click, "event_ts_us": now_us + 1_000})
            produce(servers, "actions", [json.dumps(click).encode() for click in clicks])
            wait_learned(100)
            assert run.progress().examples == 100
            assert run.progress().loop["loop_clicks_per_request"] == 1
            wait_for_replicas(run)
            [liked, other] = predict.predict({"user_id": 7}, TWO).probabilities
    # The joiner may write all clicked examples before the others. That order lowers both probabilities, so compare their odds.
    assert liked / (1 - liked) > 50 * other / (1 - other)
    assert other < 0.1


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"events": None}, r"serve\.impressions: logging impressions needs a place .*add events"),
        (
            {"serve": {"impressions": {"item": "item"}}},
            r"serve\.impressions\.item: no feature reads a column item, did you mean item_id",
        ),
    ],
)
def test_misconfigured_closed_loop_is_rejected(
    tmp_path: Path, sections: dict[str, Any], message: str
) -> None:
    text = job_text(**{**LOOP, **sections})
    with pytest.raises(JobFileError, match=message):
        resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path), follow=True)
