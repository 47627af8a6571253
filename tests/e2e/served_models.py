"""Jobs whose models are served side by side, and clients that send them requests."""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tests.e2e.jobs import job_text
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.cluster.admin.job_target import JobTarget
    from trilith.job.plan import Plan


DEADLINE_S = 60.0


def source_of(folder: Path, name: str, **changes: Any) -> ModelSource:
    """The job file of a model with a store of its own."""
    train = {"batch_size": 256, "metrics": {"window": "1s"}}
    text = job_text(job=name, store={"url": f"store-{name}"}, train=train, **changes)
    return ModelSource("", text, f"{name}.yaml", str(folder))


def plan_of(source: ModelSource, folder: Path) -> Plan:
    return resolve_plan(parse_job(source.text, file=source.file, folder=folder))


def train_model(folder: Path, name: str, **changes: Any) -> ModelSource:
    """A job that has learned its stream."""
    source = source_of(folder, name, **changes)
    with LocalRun(plan_of(source, folder), clock=SystemClock(), serve=False) as run:
        run.run()
    return source


def is_ready(target: JobTarget, name: str) -> bool:
    return any(model.name == name and model.ready == model.replicas for model in target.models())


@contextmanager
def background_requests(addresses: tuple[str, ...]) -> Iterator[Counter[str]]:
    """Somebody asks all the time: how often each model has answered. Raises what an answer did."""
    answers, errors, done = Counter[str](), list[Exception](), threading.Event()

    def ask() -> None:
        with PredictClient(addresses, timeout_s=DEADLINE_S) as client:
            number = 0
            while not done.is_set():
                number += 1
                try:
                    found = client.predict(
                        {"user_id": number % 50}, [{"item_id": 1}], request_id=str(number)
                    )
                except Exception as error:  # noqa: BLE001  # raised below
                    errors.append(error)
                    return
                answers[found.model] += 1

    thread = threading.Thread(target=ask)
    thread.start()
    try:
        yield answers
    finally:
        done.set()
        thread.join(DEADLINE_S)
    if errors:
        raise errors[0]
