"""The closed loop on a cluster, all of it behind tokens and TLS: what replicas show is joined, and learned once, though
the events actor is killed, and hangs, and a new run takes the job over; and no secret gets out.
"""

from __future__ import annotations

import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import ray

from tests.cluster.fleet.counting import Occurrences, counts, newest, write_job
from tests.cluster.fleet.running import TIMEOUT_S
from tests.conditions import until
from tests.e2e.guarded import GuardedJob, key_second_line
from tests.e2e.processes import start
from tests.faults.closed_loop import expected_labels, records, wait_ready
from tests.faults.cluster.machines import hang, kill, pid_of
from tests.ports import free_port
from tests.ray_cluster import add_machine
from trilith.cluster.admin.replica_addresses import replicas_from_store
from trilith.cluster.coordinator.stream_state import restore_metrics
from trilith.cluster.errors import ReplacedError
from trilith.cluster.fleet.ray import events_place
from trilith.cluster.fleet.ray.actors import find_coordinator
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.ingest.events_service.client import EventsClient
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.net.access import DataAccess
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient
from trilith.worker.accounting.state import read_worker_state

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ray.cluster_utils import Cluster

    from trilith.base.clock import Clock
    from trilith.worker.metrics.progress import RunProgress

__all__ = ["start"]

REQUESTS, TOP = 150, 3
# What the events actor suffers, by the number of the request before it.
BLOWS = {50: kill, 100: hang}


@contextmanager
def time_limit(stop: threading.Event) -> Iterator[None]:
    """Have whoever waits for stop end after TIMEOUT_S."""
    timer = threading.Timer(TIMEOUT_S, stop.set)
    timer.start()
    yield
    timer.cancel()


@pytest.fixture
def drawn(monkeypatch: pytest.MonkeyPatch) -> list[DataAccess]:
    """What the job's own processes show each other."""
    found: list[DataAccess] = []
    draw = DataAccess.generate

    def recorded(clock: Clock, *, encrypt: bool) -> DataAccess:
        found.append(draw(clock, encrypt=encrypt))
        return found[-1]

    monkeypatch.setattr(DataAccess, "generate", recorded)
    return found


@pytest.mark.system
def test_every_impression_is_trained_on_once(
    cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    drawn: list[DataAccess],
    start,
) -> None:
    guarded = GuardedJob(tmp_path)
    for name, token in guarded.environment.items():
        monkeypatch.setenv(name, token)
    serve, events = (f"127.0.0.1:{free_port()}" for _ in range(2))
    file = write_job(
        tmp_path,
        source={"format": "log", "path": "events/examples"},
        events=guarded.section("events", events, path="events"),
        join={"labels": {"click": {"window": "1s"}}, "lateness": "3s", "idle": "5s"},
        label={"column": "click"},
        serve=guarded.section(
            "serve", serve, sync_interval="200ms", impressions={"item": "item_id", "top": TOP}
        ),
        admin=guarded.section("admin", "127.0.0.1:0"),
        cluster={"encrypt": True, "workers": 2, "hang_timeout": "5s"},
    )
    job = JobText.read(file, spread=ProcessCounts(), serve=True)
    messages: list[str] = []
    has_begun, rng = threading.Event(), random.Random(1)  # noqa: S311
    with launch_job(
        job, cluster.address, wanted=ResumeSpec(), notify=messages.append, step=messages.append
    ) as run:
        run.monitor(has_begun, lambda _: has_begun.set(), hold=True)
        assert f"accepting events on {events}" in messages
        to_serve, to_events = (guarded.access(service) for service in ("serve", "events"))
        wait_ready(serve, **to_serve)
        with (
            PredictClient(serve, timeout_s=30, **to_serve) as predict,
            EventsClient(events, **to_events) as client,
            ThreadPoolExecutor(1) as reader,
        ):
            shown: list[str] = []

            def visit(pause_s: float) -> None:
                items = rng.sample(range(1, 7), 4)
                response = predict.predict({"user_id": 7}, [{"item_id": item} for item in items])
                action = {"request_id": response.request_id, "item": 1, "action": "click"}
                client.append("actions", {**action, "event_ts_us": time.time_ns() // 1_000})
                shown.append(response.request_id)
                time.sleep(pause_s)

            for request in range(REQUESTS):
                if request in BLOWS:
                    BLOWS[request](pid_of(job.name, "events"))
                visit(0.01)
            has_learned = threading.Event()

            def look(progress: RunProgress) -> None:
                if progress.examples >= REQUESTS * TOP:
                    has_learned.set()

            with time_limit(has_learned):
                run.monitor(has_learned, look, hold=True)
            assert "events is up again" in messages
            assert any(line.startswith("events exited: it was killed") for line in messages)
            assert replicas_from_store(job.config().store.url)() == (serve,)
            assert any(line.startswith("events is hung") for line in messages)
            # This command lasts while one run stops and another starts, which is slow on a busy machine.
            replacing = "serve", file, "--cluster", cluster.address, "--replace", "--plain"
            new = start(*replacing, deadline_s=4 * TIMEOUT_S)
            taken_over = reader.submit(new.wait_for, "the new replicas have taken over")
            while not taken_over.done():
                visit(0.1)
            taken_over.result()
            visit(0.0)
        # This driver has missed the end of its run, and leaves the new one alone.
        with pytest.raises(ReplacedError):
            run.monitor(threading.Event(), look, hold=True)
    until(lambda: sum(newest(tmp_path).positions.values()) >= len(shown) * TOP, "all is learned")
    code, _, rest = new.end(signal.SIGTERM)
    assert code == 0, rest
    assert Counter(record["request_id"] for record in records(file, "examples")) == dict.fromkeys(
        shown, TOP
    )
    examples = [(record["request_id"], record["item"]) for record in records(file, "examples")]
    assert Counter(examples) == Counter(list(expected_labels(file)))
    # Of the folder itself; the workers read it through the service, under the same names.
    plan, manifest = job.plan(), newest(tmp_path)
    assert sorted(manifest.positions) == sorted(plan.source.partitions())
    assert [position > 0 for position in manifest.positions.values()] == [True, True]
    assert counts(tmp_path, plan, manifest) == Occurrences(plan).up_to(manifest.positions)
    earned = restore_metrics(read_worker_state(manifest), plan.train.metrics).earnings.total()
    clicks = sum(record["click"] for record in records(file, "examples"))
    assert (earned.requests, earned.clicks) == (len(shown), clicks)
    [own] = drawn
    assert own.tls is not None
    assert isinstance(own.tls.key, bytes)
    guarded.hidden += [own.token, key_second_line(own.tls.key)]
    logs = Path(cluster.head_node.get_logs_dir_path())
    assert list(logs.glob("worker-*"))
    assert guarded.find_leaked_secrets(tmp_path, logs, rest, *messages) == []


@pytest.mark.system
def test_events_service_follows_its_streams_to_another_machine(cluster, tmp_path, monkeypatch):
    serve, events = (f"127.0.0.1:{free_port()}" for _ in range(2))
    file = write_job(
        tmp_path,
        source={"format": "log", "path": "events/examples"},
        events={"path": "events", "listen": events},
        label={"column": "click"},
        serve={"listen": serve},
        cluster={"shards": 1, "workers": 1, "resources": {"events": {"num_cpus": 0}}},
    )
    job, messages = JobText.read(file, spread=ProcessCounts(), serve=True), []

    def launch():
        return launch_job(
            job, cluster.address, wanted=ResumeSpec(), notify=messages.append, step=print
        )

    def train_one_more(run, total: int) -> None:
        with EventsClient(events) as client:
            client.append("examples", {"user_id": 7, "item_id": total, "click": 1})
        with time_limit(done := threading.Event()):
            poll = run.monitor(done, lambda now: now.examples >= total and done.set(), hold=True)
        assert poll.progress.examples == total

    pod = add_machine(cluster, 0, node_name="pod")
    with monkeypatch.context() as patch:
        patch.setattr(events_place, "last_written_node", lambda *_: pod.node_id)
        with launch() as run:
            try:
                train_one_more(run, 1)
                place = ray.get(find_coordinator(job.name).events_place.remote())
                assert not place.has_moved(job.config())
            finally:
                cluster.remove_node(pod, allow_graceful=False)
            until(lambda: not any(n["Alive"] for n in ray.nodes() if n["NodeID"] == pod.node_id))
            assert not replace(place, token=place.token[::-1]).has_moved(job.config())
            ray.kill(find_coordinator(job.name), no_restart=False)
            run.detach()
    with launch() as run:
        assert not run.attached
        train_one_more(run, 2)
        assert not any("stopping 1 old replica" in message for message in messages)
        run.finish()
