"""A job that learns from what it showed, as a process, and what its streams must hold."""

from __future__ import annotations

import json
import threading
from collections import Counter
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Self

from tests.conditions import until
from tests.e2e.counted import total_views_and_clicks
from tests.e2e.processes import start_command
from tests.ports import free_port
from tests.site_job import JOB_TEXT
from trilith.api.client import Client
from trilith.base.clock import SystemClock
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import AdminError
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.demo.site import ClickModel, Site
from trilith.ingest.sources.log_source import LogSource
from trilith.ingest.stream.joiner_marks import NOT
from trilith.job import load_job
from trilith.job.opening.checkpoint import Checkpoint
from trilith.job.planner import resolve_plan
from trilith.job.schema.document import parse_document
from trilith.ps.store.opening import open_location
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from collections.abc import Sequence
    from multiprocessing.process import BaseProcess
    from pathlib import Path

    from trilith.cluster.coordinator.reports import JobStatus

# A second of event time takes twenty, so that what is late by a restart is late by little.
SPEED = 0.05
WINDOW_S, LATENESS_S, IDLE_S = 1.0, 3.0, 5.0
END_S = 120.0


def write_job(
    folder: Path, store: str = "store", *, counts: bool = False
) -> tuple[Path, str, str, str]:
    """The site's job with a store, at fixed ports: its file, and where it serves, takes events, and is operated. counts: whether it
    has statistics.
    """
    serve, events, admin = (f"127.0.0.1:{free_port()}" for _ in range(3))
    root = parse_document(JOB_TEXT, "demo", folder, {}).root
    join = {
        "labels": {"click": {"window": WINDOW_S}},
        "lateness": LATENESS_S,
        "idle": IDLE_S,
    }
    changes: dict[str, Any] = {
        "events": {"path": "events", "listen": events},
        "serve": {"listen": serve, "impressions": {"item": "item"}},
        "join": join,
        # These visitors have no position bias, so the last feature is left out.
        "features": [{"name": "user", "kind": "categorical"}, *root["features"][1:-1]],
        "tables": {},
        "store": {"url": store, "checkpoint_every": "2s"},
        "admin": {"listen": admin},
        "statistics": "auto" if counts else None,
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps({**root, **changes}))
    return file, serve, events, admin


def wait_ready(serve: str, **access: Any) -> None:
    """Return once the model is served; kernels may have to be compiled first. access: token and tls of the client."""

    def is_ready() -> bool:
        try:
            return client.get_model().ready
        except PredictError:
            return False

    with PredictClient(serve, **access) as client:
        until(is_ready, f"a model at {serve}")


def records(job: Path, stream: str, columns: Sequence[str] | None = None) -> list[dict[str, Any]]:
    """All that a stream holds, or these columns of it."""
    folder = job.parent / "events" / stream
    if not folder.exists():
        return []
    source = LogSource(folder, follow=False)
    chunks = (chunk for name in source.partitions() for chunk in source.read(name, 0))
    batches = (
        chunk.columns if columns is None else chunk.columns.select(columns) for chunk in chunks
    )
    return [row for batch in batches for row in batch.to_pylist()]


def trained_examples(admin: str) -> int:
    """How many examples the loop has learned from."""
    with AdminClient(admin, timeout_s=END_S) as client:
        return client.status().examples


def expected_labels(job: Path) -> dict[tuple[str, int], int]:
    """The label of each impression, by the definition."""
    columns = ("request_id", "item", "event_ts_us")
    shown = {
        (impression["request_id"], impression["item"]): impression
        for impression in records(job, "impressions", columns)
    }
    clicked = Counter[tuple[str, int]]()
    for action in records(job, "actions", columns):
        key = (action["request_id"], action["item"])
        delay_us = action["event_ts_us"] - shown.get(key, action)["event_ts_us"]
        clicked[key] += key in shown and 0 <= delay_us <= WINDOW_S * 1e6
    return {key: int(clicked[key] > 0) for key in shown}


class ClosedLoop:
    """A context manager: a job that learns from its visitors, in a process that may be stopped and killed."""

    def __init__(
        self,
        folder: Path,
        *,
        per_s: float,
        store: str = "store",
        speed: float = SPEED,
        counts: bool = False,
    ) -> None:
        """per_s: visitors. store: its URL. speed: of event time. counts: see write_job."""
        self.job, self._serve, events, self._admin = write_job(folder, store, counts=counts)
        self._store = store if "://" in store else str(folder / store)
        self.process = self._begin()
        self.taste = ClickModel(position_bias=0.0)
        self._clock = SystemClock()
        self._events = events
        self._per_s = per_s
        self._speed = speed
        self._resources = ExitStack()

    def __enter__(self) -> Self:
        self._resources.callback(self._end)
        wait_ready(self._serve)
        self._client = self._resources.enter_context(
            Client(self._serve, self._events, timeout_s=60.0)
        )
        self.site = Site(
            self._client,
            self._clock,
            self.taste,
            start_us=self._clock.now_us() - round(600e6 * self._speed),
            speed=self._speed,
            per_s=self._per_s,
            delay_s=0.05,
        )
        self._resources.callback(self.site.stop)
        self.site.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def restart_until_serving(self) -> None:
        """Kill the process, and start another, until one serves."""
        self.kill_and_restart()
        wait_ready(self._serve)

    def kill_and_restart(self) -> None:
        """Kill the process, and start another."""
        self.process.kill()
        self.process.join()
        self.process = self._begin()

    def wait_up(self) -> None:
        """Wait until it serves; what has ended because it could not begin is begun again."""
        until(self._is_up, f"a model at {self._serve}")

    def examples(self) -> int:
        """How many it has learned from; 0: nobody answers."""
        status = self.status()
        return 0 if status is None else status.examples

    def status(self) -> JobStatus | None:
        """As an operator sees it; None: nobody answers."""
        try:
            with AdminClient(self._admin, timeout_s=10.0) as client:
                return client.status()
        except AdminError:
            return None

    def said(self) -> str:
        """What the job has said so far, in all its lives."""
        return (self.job.parent / "said.txt").read_text()

    def finish(self) -> list[dict[str, Any]]:
        """Close the site, and end the job once it has learned all that was shown. The examples: one of each
        impression, with the labels of the stream of actions.
        """
        self.site.stop()
        self._client.flush()
        until_s, before, wanted = self._clock.monotonic_s() + END_S, None, expected_labels(self.job)
        # What was shown last is still being written when the site has closed, and then joined and learned.
        while before != wanted:
            while True:
                threading.Event().wait(1.0)
                if trained_examples(self._admin) >= len(wanted):
                    break
                assert self._clock.monotonic_s() < until_s, "impressions are pending for ever"
            before, wanted = wanted, expected_labels(self.job)
        self.process.terminate()
        self.process.join(60)
        assert self.process.exitcode == 0
        examples = [
            example for example in records(self.job, "examples") if example.get("tally", NOT) == NOT
        ]
        found = Counter((example["request_id"], example["item"]) for example in examples)
        assert found == Counter(list(wanted))
        assert {
            (example["request_id"], example["item"]): example["click"] for example in examples
        } == wanted
        assert sum(wanted.values()) > 0
        state = read_worker_state(OfflineStore.open(self._store).manifest(None))
        assert state is not None
        assert state.examples == len(examples)
        return examples

    def counted(self) -> tuple[int, int]:
        """Views and clicks, as the store has them counted."""
        plan = resolve_plan(load_job(self.job), follow=True)
        manifest = OfflineStore.open(self._store).manifest(None)
        location = open_location(self._store)
        return total_views_and_clicks(
            Checkpoint.of(plan, location, manifest, print).predictor(self._clock)
        )

    def _is_up(self) -> bool:
        if self.process.exitcode is not None:
            print(f"ended with {self.process.exitcode}: {self.said()[-500:]}")
            self.process = self._begin()
        with PredictClient(self._serve, timeout_s=1.0) as client:
            try:
                return client.get_model().ready
            except PredictError:
                return False

    def _begin(self) -> BaseProcess:
        return start_command(self.job.parent / "said.txt", "serve", self.job, "--plain")

    def _end(self) -> None:
        self.process.kill()
        self.process.join()
        print(self.said()[-3_000:])
