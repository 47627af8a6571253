"""If one process trains and serves, its replicas predict the same as its trainer."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from tests.cluster.fleet.local.operated import Operated, nth_checkpoint, wait_for_replicas
from tests.conditions import until
from tests.e2e.plans import FEATURES, Job, plan_of
from trilith.base.clock import ManualClock, SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.model.batch import Batch, Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.loss import sigmoid
from trilith.ps.admission import AdmitAfter
from trilith.ps.client import RoutingClient
from trilith.serving.client import PredictClient
from trilith.serving.errors import ServingError
from trilith.serving.predict.predictor import Predictor
from trilith.serving.predict.query import Query
from trilith.serving.sharded import part_exchange

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.serving.replica_process import ReplicaProcess
    from trilith.serving.requests import FeatureValue
    from trilith.worker.stream.micro_batch import MicroBatch

pytestmark = pytest.mark.system

RAW = [*FEATURES.columns]
JOBS = {
    "logistic by example": Job(grain="example", ttl_s=5, admission=AdmitAfter(2)),
    "fm, three shards": Job("fm", shards=3, ttl_s=5),
    "fm, admission": Job("fm", shards=2, ttl_s=5, admission=AdmitAfter(3)),
    "deepfm": Job("deepfm", ttl_s=5),
    "deepfm, three shards": Job("deepfm", shards=3),
    "deepfm, in two parts": Job("deepfm", shards=3, ttl_s=5, replicas=2, parts=2),
}


@pytest.fixture(autouse=True)
def _timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine that is busy with other tests may take seconds to read the rows of another part."""
    monkeypatch.setattr(part_exchange, "TIMEOUT_S", 60.0)


def rows_of(plan: Plan, begin: int, count: int) -> pa.RecordBatch:
    """Raw columns out of the plan's stream, as a request would carry them."""
    for chunk in plan.source.read("synthetic-0", begin):
        return chunk.columns.select(RAW).slice(0, count)
    raise AssertionError("the stream ends before these rows")


def with_unseen_ids(columns: pa.RecordBatch) -> pa.RecordBatch:
    """The same rows of users and items that nobody has seen."""
    arrays: list[Any] = [
        pa.array(np.arange(len(columns)) + (1 << 45), pa.int64())
        if name in ("user_id", "item_id")
        else columns.column(name)
        for name in RAW
    ]
    return pa.RecordBatch.from_arrays(arrays, names=RAW)


def predictor_of(process: ReplicaProcess, plan: Plan, clock: Clock) -> Predictor:
    """Of a replica, once all that it does not hold can be read elsewhere."""
    weights, reached = process._predictor.weights, threading.Event()
    weights.when_ready(reached.set)
    assert reached.wait(60.0)
    return Predictor(FEATURES, plan.make_model, process.replica, clock, weights=weights)


def trainers_probabilities(run: LocalRun, plan: Plan, columns: pa.RecordBatch, now_us: int) -> F32:
    """The forward pass of training, on what the shards hold now."""
    event_ts_us = np.full(columns.num_rows, now_us, dtype=np.int64)
    extracted = FEATURES.extract(columns, event_ts_us)
    assert not extracted.rejections
    batch = Batch(extracted.size, extracted.columns, extracted.dense, event_ts_us)
    lookups = LookupBuilder(FEATURES.tables).build(batch)
    leaders = run.coordinator.job.leaders.routing_table.leaders
    client = RoutingClient(
        [run.fleet.connect(leader, len(leaders)) for leader in leaders if leader is not None]
    )
    rows = client.pull({table: lookup.fids for table, lookup in lookups.items()})
    return sigmoid(plan.make_model().forward(Inputs(batch, lookups, rows, client.pull_dense())))


@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_replica_predictions_match_the_trainer(name: str) -> None:
    """At several moments of a run, for what was learned, what has expired and what is new."""
    plan, clock = plan_of(JOBS[name]), ManualClock(1)
    compared = 0
    with LocalRun(plan, clock=clock, serve=True, on_batch=lambda *_: compare()) as run:
        run.start_servers()
        predictor = predictor_of(run.fleet.replica_processes[0], plan, clock)
        batches = 0

        def compare() -> None:
            nonlocal batches, compared
            batches += 1
            clock.advance_s(1)
            if batches % 6:
                return
            # Between two batches, once all that was learned is served.
            wait_for_replicas(run)
            for columns in (rows_of(plan, 0, 60), rows_of(plan, 100 * batches, 60)):
                for requested in (columns, with_unseen_ids(columns)):
                    now_us = 1_700_000_000_000_000 + batches
                    expected = trainers_probabilities(run, plan, requested, now_us)
                    nothing = pa.RecordBatch.from_arrays([pa.nulls(1)], names=["\0"])
                    found = predictor.predict(Query(requested, nothing, now_us))
                    np.testing.assert_allclose(found.probabilities, expected, rtol=0, atol=1e-6)
                    compared += 1

        progress = run.run()
    assert compared >= 12
    assert progress.examples == 6_000
    assert (progress.rows_expired > 0) == (JOBS[name].ttl_s is not None)


def test_sharded_replicas_serve_during_resharding_failover_and_rollback(tmp_path: Path) -> None:
    """No request fails meanwhile, and in the end the answers are the trainer's."""
    job = Job("fm", shards=2, store=tmp_path / "store", replicas=2, parts=2)
    plan, now_us = plan_of(job), 1_700_000_000_000_000
    operations: dict[int, Callable[[LocalRun], object]] = {
        6: lambda run: run.target.reshard(3, dry_run=False),
        10: lambda run: run.target.failover(1),
        14: lambda run: run.target.rollback(nth_checkpoint(run, 1).epoch, {}, dry_run=False),
    }
    operated = Operated(job, operations, serve=True)
    requested = Query(
        rows_of(plan, 0, 60), pa.RecordBatch.from_arrays([pa.nulls(1)], ["\0"]), now_us
    )
    over, answers = threading.Event(), 0
    errors: list[ServingError] = []
    with operated.run as run:
        run.start_servers()
        predictor = predictor_of(run.fleet.replica_processes[0], plan, SystemClock())

        def ask() -> None:
            nonlocal answers
            while not over.wait(0.01):  # learning needs the interpreter too
                try:
                    predictor.predict(requested)
                except ServingError as error:
                    errors.append(error)
                answers += 1

        requesting = threading.Thread(target=ask)
        requesting.start()
        operated.learn()
        wait_for_replicas(run)
        over.set()
        requesting.join()
        assert (operated.errors, errors) == ({}, [])
        assert answers > 0
        expected = trainers_probabilities(run, plan, requested.candidates, now_us)
        found = predictor.predict(requested)
    np.testing.assert_allclose(found.probabilities, expected, rtol=0, atol=1e-6)
    assert len(found.version.shards) == 3


def test_two_replicas_serve_over_grpc_during_training() -> None:
    plan = plan_of(Job("fm", shards=2, records=None, replicas=2))
    stop, learned = threading.Event(), threading.Event()
    batches = 0

    def observe(records: MicroBatch, batch: Batch, probabilities: F32) -> None:
        nonlocal batches
        batches += 1
        if batches == 20:
            learned.set()

    errors: list[BaseException] = []
    with LocalRun(plan, clock=SystemClock(), serve=True, on_batch=observe) as run:
        run.start_servers()

        def train() -> None:
            try:
                run.run(stop)
            except BaseException as error:  # noqa: BLE001  # told by the assertion below
                errors.append(error)

        thread = threading.Thread(target=train)
        thread.start()
        try:
            assert len(set(run.addresses)) == 2
            assert learned.wait(120)
            candidates: list[dict[str, FeatureValue]] = [
                {"item_id": item, "item_price": 2.5} for item in range(20)
            ]
            user: dict[str, FeatureValue] = {
                "user_id": 3,
                "user_segment": 1,
                "user_age": 31.0,
                "user_interests": [4, 5],
            }
            for address in run.addresses:
                with PredictClient(address, timeout_s=60.0) as client:
                    epochs = set()
                    for _ in range(10):
                        response = client.predict(user, candidates)
                        assert response.probabilities.shape == (20,)
                        assert np.isfinite(response.probabilities).all()
                        assert 0.0 <= response.staleness_s < 60.0
                        assert [shard.shard for shard in response.version.shards] == [0, 1]
                        epochs.add(response.version.shards[0].epoch)
                    assert min(epochs) >= 1
        finally:
            stop.set()
            thread.join(60)
        assert not thread.is_alive()
        assert errors == []
        progress = run.progress()
        assert progress.staleness_p99_s is not None
        assert 0.0 <= progress.staleness_p99_s < 60.0
        assert run.progress().examples >= 20 * 256


def test_serving_continues_after_training_until_stopped() -> None:
    plan = plan_of(Job(records=2_000))
    stop = threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=True) as run:
        run.start_servers()
        thread = threading.Thread(target=run.run, args=(stop,), kwargs={"hold": True})
        thread.start()
        try:
            until(lambda: run.target.status().state == "finished", "the end of the stream")
            with PredictClient(run.addresses[0], timeout_s=60.0) as client:
                response = client.predict({"user_age": 30.0}, [{"item_id": 1}])
            assert response.version.shards[0].epoch > 0
            assert thread.is_alive()
        finally:
            stop.set()
            thread.join(60)
        assert not thread.is_alive()
        assert run.progress().examples == 2_000
