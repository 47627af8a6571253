"""With `serve.processes`, every process serves the same models, from one copy of their rows."""

from __future__ import annotations

import os
import re
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from urllib.request import urlopen

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cluster.recipes import run
from tests.conditions import until
from tests.e2e.jobs import TORCH, job_text
from tests.e2e.served_models import DEADLINE_S, is_ready, plan_of
from tests.e2e.serving import serving
from tests.serving.multiprocess.connections import connect_to_each, mapped_tables
from trilith.ps.store.records.serving_record import ModelSource

pytestmark = pytest.mark.system

SERVE = {
    "listen": "127.0.0.1:0",
    "metrics": "127.0.0.1:0",
    "sync_interval": "50ms",
    "processes": 2,
    "lookup": ["user"],
}
ITEMS = [{"item": item} for item in range(5)]
KEPT, DELETED = 2, 3


def train(folder, name, model, **serve):
    """Train a model on a log of 10 users and 5 items, and return its job file."""
    rows = (f"{n % 10},{n % 7 % 5},{int(n % 9 < n % 10)}\n" for n in range(2_000))
    (folder / "log.csv").write_text("user,item,click\n" + "".join(rows))
    text = job_text(
        job=name,
        source={"format": "csv", "path": "log.csv"},
        label={"column": "click"},
        features=[{"name": column, "kind": "categorical"} for column in ("user", "item")],
        model=model,
        serve=SERVE | serve,
        store={"url": name},
    )
    (folder / f"{name}.yaml").write_text(text)
    result = run("train", folder / f"{name}.yaml", "--quiet", "--no-report")
    assert result.exit_code == 0, result.output
    return ModelSource("", text, f"{name}.yaml", str(folder))


def score(folder, name, user):
    """Return the probabilities of `trilith score` for a user and ITEMS."""
    records = pa.Table.from_pylist([{"user": user} | item for item in ITEMS])
    pq.write_table(records, folder / "in.parquet")
    out = folder / f"{name}-{user}.parquet"
    result = run("score", folder / f"{name}.yaml", folder / "in.parquet", "--out", out)
    assert result.exit_code == 0, result.output
    return pq.read_table(out)["probability"].to_numpy()


@contextmanager
def traffic(connections):
    """Send requests to all processes, and yield the count of responses by model. Raises a request's error."""
    answers = Counter()
    done = threading.Event()

    def send():
        for number in count():
            for connection in connections:
                response = connection.predict({"user": KEPT}, ITEMS, request_id=f"t{number}")
                answers[response.model] += 1
            if done.is_set():
                return

    with ThreadPoolExecutor(1) as executor:
        sending = executor.submit(send)
        try:
            yield answers
        finally:
            done.set()
        sending.result()


def assert_scores(connections, expected, user):
    for connection in connections:
        for name, probabilities in expected.items():
            response = connection.predict({"user": user}, ITEMS, model=name)
            np.testing.assert_allclose(response.probabilities, probabilities, rtol=1e-4)


def assert_promoted_without_the_deleted_user(connections, deleted_scores):
    for connection in connections:
        assert connection.shares() == {"new": 1.0, "old": 0.0}
        assert connection.predict({"user": KEPT}, ITEMS).model == "new"
        for name in deleted_scores:
            assert list(connection.lookup("user", [KEPT, DELETED], model=name).found) == [1, 0]
    assert_scores(connections, deleted_scores, DELETED)


def exported_answers(server):
    with urlopen(f"http://127.0.0.1:{server.metrics_port}", timeout=DEADLINE_S) as page:
        samples = re.findall(r'serving_answers_total{model="(\w+)"} (\S+)', page.read().decode())
    return {name: float(value) for name, value in samples}


def test_a_challenger_takes_over_in_every_process(tmp_path):
    old = train(tmp_path, "old", {"kind": "fm", "dim": 2})
    new = train(tmp_path, "new", {"kind": "fm", "dim": 4})
    scores = {name: score(tmp_path, name, KEPT) for name in ("old", "new")}
    trained_scores = score(tmp_path, "new", DELETED)
    assert not np.allclose(scores["old"], scores["new"], rtol=1e-3)

    with serving(plan_of(old, tmp_path)) as job:
        target = job.target
        server = job.fleet.replica_processes[0].server
        with connect_to_each(server) as by_pid:
            connections = list(by_pid.values())
            own_tables = mapped_tables(server.pids[0])
            with traffic(connections):
                target.add_model(new, 0.5, new_columns=False)
                until(lambda: is_ready(target, "new"))

            # Once the model is reported as ready, all processes split the requests alike.
            until(lambda: server.poll() <= server.confirmed_poll, "all requests are counted")
            before = exported_answers(server)
            first, second = (
                [each.predict({"user": KEPT}, ITEMS, request_id=str(n)).model for n in range(200)]
                for each in connections
            )
            assert first == second
            assert 80 < first.count("new") < 120
            counts = {name: before[name] + 2 * first.count(name) for name in scores}
            until(lambda: exported_answers(server) == counts, "Prometheus has both processes")
            until(lambda: {model.name: model.answers for model in target.models()} == counts)
            assert_scores(connections, scores, KEPT)

            # The processes map the very tables that the job's process has loaded.
            tables = mapped_tables(server.pids[0])
            assert own_tables < tables == mapped_tables(server.pids[1])
            assert tables <= mapped_tables(os.getpid())

            with traffic(connections):
                until(lambda: target.forget("user", [str(DELETED)]).is_complete)
                target.promote("new", max_behind_s=1e9)
                deleted_scores = {
                    name: connections[0].predict({"user": DELETED}, ITEMS, model=name).probabilities
                    for name in scores
                }
                assert not np.allclose(deleted_scores["new"], trained_scores, rtol=1e-3)
                assert_promoted_without_the_deleted_user(connections, deleted_scores)

            killed, survivor = by_pid
            with traffic([by_pid[survivor]]) as answers:
                os.kill(killed, signal.SIGKILL)
                until(lambda: killed not in server.pids and server.serving_count == 2)
            assert set(answers) == {"new"}

        with connect_to_each(server) as by_pid:
            assert_promoted_without_the_deleted_user(by_pid.values(), deleted_scores)
            assert_scores(by_pid.values(), scores, KEPT)
            assert exported_answers(server)["old"] >= counts["old"]

    # After a restart, the promoted model answers from the first request.
    with serving(plan_of(old, tmp_path)) as job:
        server = job.fleet.replica_processes[0].server
        with connect_to_each(server) as by_pid:
            assert_promoted_without_the_deleted_user(by_pid.values(), deleted_scores)
            tables = mapped_tables(server.pids[0])
            with traffic(by_pid.values()):
                job.target.promote("old", max_behind_s=1e9)
                job.target.remove_model("new")

                def tables_in_use():
                    return tables & set().union(*map(mapped_tables, (os.getpid(), *by_pid)))

                until(lambda: len(tables_in_use()) == len(own_tables), "the rows are freed")
            assert [each.shares() for each in by_pid.values()] == [{"old": 1.0}] * 2


@pytest.mark.slow
def test_a_pytorch_challenger_is_promoted_in_every_process(tmp_path):
    old = train(tmp_path, "old", {"kind": "logistic"}, modules=[TORCH["module"]])
    new = train(tmp_path, "new", TORCH)
    with (
        serving(plan_of(old, tmp_path)) as job,
        connect_to_each(job.fleet.replica_processes[0].server) as by_pid,
        traffic(by_pid.values()),
    ):
        job.target.add_model(new, 0.5, new_columns=False)
        until(lambda: is_ready(job.target, "new"))
        job.target.promote("new", max_behind_s=1e9)
        assert_scores(by_pid.values(), {"": score(tmp_path, "new", KEPT)}, KEPT)
