"""A gradient changes only the row that produced it, whatever happens between a pull and its push."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

import trilith
from tests.e2e.shop import BEFORE, FIRST_S, ITEM, USER, shop_job, train
from tests.ps.net.frames import round_trip
from tests.ps.net.served import ConcurrentShard, remote, serve
from tests.worker.learning import TABLE, make_ready, prepared, records
from tests.worker.test_working_copy import Setup
from trilith.base.clock import ManualClock
from trilith.model.batch import Lookup
from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.client import RoutingClient
from trilith.ps.exchange import messages
from trilith.ps.kernels.pull import INITIAL_ROW, STORED_ROW, ZERO_ROW
from trilith.ps.messages import Origin, Push, RowGradients, StateUpdate
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, Table, TableSpec
from trilith.worker.learning.pipeline import PipelinedLearner
from trilith.worker.learning.step import Compensation, own_row_gradients
from trilith.worker.metrics.stages import StageTimer

# A row is a linear weight, which starts at zero, and a vector of two weights.
SPEC = TableSpec("t", 3, Sgd(1.0), Initializer("normal", 0.1, leading_zeros=1))
FIDS = np.arange(1, 9, dtype=np.uint64)
INITIAL = Table(SPEC).pull(FIDS)
COUNTS = np.ones(len(FIDS), np.uint32)


class Job:
    """Shards whose workers pull and push in any order. Each push passes through the wire format."""

    def __init__(self, shards, spec=SPEC, **policy):
        spec = replace(spec, slots=(SlotPolicy(0, **policy),))
        self.shards = [*map(Shard, specs_by_shard(ShardSpec("m", (spec,)), shards))]
        self.client = RoutingClient(self.shards)
        self.offset = 0

    @property
    def rows(self):
        return self.client.pull({"t": FIDS})["t"]

    def pull(self):
        return self.client.begin_pull({"t": FIDS}, dense=True).result()

    def push(self, pulled, gradient, at_s=1, covered_s=0, **changes):
        grads = np.full((len(FIDS), 3), gradient, np.float32)
        rows = own_row_gradients(Lookup(FIDS, COUNTS, {}), grads, pulled.row_kinds["t"], 1)
        rows = {"t": replace(rows, **changes)}
        self.send(at_s, Origin(pulled.versions, 1.0, 1), rows=rows, covered_us=covered_s * 10**6)

    def send(self, at_s, origin=None, **parts):
        push = Push((Span("p", self.offset, self.offset + 1),), at_s * 10**6, **parts)
        self.offset += 1
        received = messages.decode_push(round_trip(messages.encode_push(push)))
        self.client.push(replace(received, origin=origin))

    def delete(self):
        for shard in self.shards:
            shard.remove(["t"], FIDS)


@pytest.fixture(params=[1, 3])
def shards(request):
    return request.param


def test_pull_reports_the_kind_of_each_row(shards):
    plain = Job(shards)
    plain.send(1, state={"t": StateUpdate.for_ttl_renewal(FIDS[::2])})
    assert plain.pull().row_kinds["t"].tolist() == [STORED_ROW, INITIAL_ROW] * 4
    assert Job(shards, admission=AdmitAfter(2)).pull().row_kinds["t"].tolist() == [ZERO_ROW] * 8


@pytest.mark.parametrize("huge", [1e12, 1e30, np.nan])
@pytest.mark.parametrize("admission", [AdmitAfter(2), AdmitWithProbability(1 - 1e-9)])
def test_gradient_of_zeros_trains_only_the_linear_weight(shards, admission, huge):
    job = Job(shards, admission=admission)
    while not job.rows.any():
        job.push(job.pull(), [1, huge, huge])
    np.testing.assert_array_equal(job.rows, INITIAL - np.float32([1, 0, 0]))


def test_table_clears_the_gradient_of_zeros_if_the_caller_does_not_know_the_kinds():
    table = Table(replace(SPEC, slots=(SlotPolicy(0, admission=AdmitAfter(2)),)))
    grads = np.ones((len(FIDS), 3), np.float32)
    table.push(RowGradients(FIDS, grads, 2 * COUNTS), now_s=1)
    np.testing.assert_array_equal(table.pull(FIDS), INITIAL - np.float32([1, 0, 0]))
    assert grads.all()


def test_admitting_gradient_is_kept_if_rows_start_at_zero(shards):
    job = Job(shards, replace(SPEC, initializer=Initializer()), admission=AdmitAfter(2))
    for _ in range(2):
        job.push(job.pull(), 1)
    assert (job.rows == -1).all()


def test_gradient_of_zeros_does_not_reach_a_row_that_another_worker_admitted(shards):
    job = Job(shards, admission=AdmitAfter(2))
    slow = job.pull()
    for _ in range(2):
        job.push(job.pull(), 0)
    job.push(slow, [0, 1e12, 1e12])
    np.testing.assert_array_equal(job.rows, INITIAL)


def test_stored_row_of_zeros_still_trains(shards):
    job = Job(shards, admission=AdmitAfter(2))
    job.send(1, state={"t": StateUpdate.for_ttl_renewal(FIDS)})
    job.push(job.pull(), INITIAL)
    assert not job.rows.any()
    job.push(job.pull(), 1)
    assert (job.rows == -1).all()


@pytest.mark.parametrize("successor", [None, "push", "renewal"])
@pytest.mark.parametrize("cause", ["expiry", "deletion"])
def test_gradient_of_a_removed_row_does_not_reach_the_next_row(shards, cause, successor):
    job = Job(shards, ttl_s=10 if cause == "expiry" else None)
    job.push(job.pull(), 1)
    slow = job.pull()
    if cause == "deletion":
        job.delete()
    if successor == "push":
        job.push(job.pull(), 0, at_s=100)
    elif successor == "renewal":
        job.send(100, state={"t": StateUpdate.for_ttl_renewal(FIDS)})

    job.push(slow, 5, at_s=100)
    assert (job.pull().row_kinds["t"] == STORED_ROW).all()
    np.testing.assert_array_equal(job.rows, INITIAL)

    job.push(job.pull(), 1, at_s=100)
    np.testing.assert_array_equal(job.rows, INITIAL - 1)


def test_batches_that_each_cover_more_than_the_ttl_train_the_same_rows(shards):
    job = Job(shards, ttl_s=10)
    job.push(job.pull(), 1, at_s=100)
    for at_s, pulled in (200, job.pull()), (300, job.pull()):
        job.push(pulled, 1, at_s, covered_s=95)
    np.testing.assert_allclose(job.rows, INITIAL - 3, rtol=1e-6)


@pytest.mark.parametrize(
    ("covered_s", "occurrences", "survives"), [(90, 1, True), (89, 1, False), (100, 0, False)]
)
def test_row_survives_a_long_batch_only_with_a_new_occurrence_and_no_long_pause(
    covered_s, occurrences, survives
):
    job = Job(1, ttl_s=10)
    job.push(job.pull(), 1, at_s=100)
    job.push(job.pull(), 1, 200, covered_s, occurrences=occurrences * COUNTS)
    np.testing.assert_allclose(job.rows, INITIAL - 2 * survives, rtol=1e-6)


def test_gradient_of_an_evicted_row_does_not_reach_the_next_row():
    job = Job(1, replace(SPEC, capacity_rows=8, on_full="evict"))
    job.push(job.pull(), 1)
    slow = job.pull()
    others = RowGradients(FIDS + np.uint64(100), np.full((8, 3), 9, np.float32), COUNTS)
    job.send(1, rows={"t": others})
    is_evicted = job.pull().row_kinds["t"] != STORED_ROW
    assert is_evicted.any()

    job.shards[0].budget = type(job.shards[0].budget)((), None, evicts=False)
    job.push(slow, 5)
    np.testing.assert_array_equal(job.rows, np.where(is_evicted[:, None], INITIAL, INITIAL - 1 - 5))


def test_stale_gradients_of_initial_and_surviving_rows_all_apply(shards):
    job = Job(shards, ttl_s=10)
    for _ in range(2):
        for pulled in [job.pull(), job.pull()]:
            job.push(pulled, 1)
    np.testing.assert_allclose(job.rows, INITIAL - 4, rtol=1e-6)


def test_layers_do_not_train_the_rows_that_their_batch_admits(monkeypatch):
    slots = tuple(SlotPolicy(slot, admission=AdmitAfter(2)) for slot in range(4))
    plain, inflated = Setup(1, "deepfm", slots=slots), Setup(1, "deepfm", slots=slots)
    backward = inflated.model.backward_layers

    def with_huge_gradients(errors):
        gradients = backward(errors)
        gradients.rows[TABLE][:, 1:] = 1e12
        return gradients

    monkeypatch.setattr(inflated.model, "backward_layers", with_huge_gradients)
    for setup in plain, inflated:
        setup.train(prepared(records(0, 200)))
    assert len(plain.shards[0].table(TABLE))
    assert inflated.parameters() == plain.parameters()


@pytest.mark.system
def test_pipelined_pulls_of_zeros_train_no_vector_over_grpc(monkeypatch):
    slots = tuple(SlotPolicy(slot, admission=AdmitAfter(2)) for slot in range(4))
    setup = Setup(1, slots=slots)
    backward = setup.model.backward

    def with_huge_gradients(errors):
        gradients = backward(errors)
        gradients.rows[TABLE][:, 1:] = 1e20
        return gradients

    monkeypatch.setattr(setup.model, "backward", with_huge_gradients)
    with (
        serve(ConcurrentShard(setup.shards[0], 1)) as server,
        closing(remote(server, 0, 1)) as handle,
    ):
        client, stages = RoutingClient([handle]), StageTimer(ManualClock())
        with PipelinedLearner(
            setup.model, client, staleness=1, generation=0, stages=stages
        ) as learner:
            # Both batches are pulled before the first push admits their IDs.
            for batch in prepared(records(0, 100), records(100, 200)):
                learner.enqueue(make_ready(batch))
            while learner.has_next:
                learner.train_next()
            learner.flush()
            results = [outcome.learned for outcome in learner.collect()]

    assert [(result.dropped, result.spoilers) for result in results] == [(None, None)] * 2
    table = setup.shards[0].table(TABLE)
    rows = table.export()
    assert rows.weights[:, 0].any()
    initial = Table(replace(table.spec, slots=()), seed=3).pull(rows.fids)
    np.testing.assert_array_equal(rows.weights[:, 1:], initial[:, 1:])


@pytest.mark.system
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize(("kind", "grain"), [("fm", "batch"), ("deepfm", "example")])
def test_ttl_below_the_time_of_a_batch_costs_active_users_nothing(tmp_path, shards, kind, grain):
    log = [{"ts": FIRST_S + at, "user": at % 2, "item": 1, "click": at % 2} for at in range(500)]
    embeddings = []
    for name, rule in ("plain", {}), ("expiring", {"ttl": "10s"}):
        (folder := tmp_path / name).mkdir()
        features = [USER | rule | {"keep_names": True}, ITEM]
        settings = {"batch_size": 50, "grain": grain, "shards": shards}
        train(job := shop_job(folder, log, features=features, model={"kind": kind}, train=settings))
        embeddings.append(trilith.load(job).embeddings("user").to_pylist())
    assert len(embeddings[0]) == 2
    assert embeddings[0] == embeddings[1]


@pytest.mark.system
def test_job_does_not_train_the_successor_of_a_row_that_a_pause_expires(tmp_path):
    embeddings = []
    for click in 0, 1:
        log = [{"ts": FIRST_S + at, "user": 1, "item": at % 2, "click": at % 2} for at in range(50)]
        log += [record | {"ts": record["ts"] + 1_000, "click": click} for record in log]
        (folder := tmp_path / str(click)).mkdir()
        features = [USER | {"ttl": "5m", "keep_names": True}, ITEM | {"keep_names": True}]
        keys = {"model": {"kind": "fm"}, "train": {"batch_size": 50, "grain": "batch"}}
        train(job := shop_job(folder, log, features=features, **keys))
        model = trilith.load(job)
        embeddings.append([model.embeddings(name).to_pylist() for name in ("user", "item")])
    (user, items), (other_user, other_items) = embeddings
    assert len(user) == 1
    assert user == other_user
    assert items != other_items


@pytest.mark.system
def test_item_that_histories_admit_early_is_recommended_from_its_next_record(tmp_path):
    # The rare item ends the first batch, so only later batches have it in a history.
    items = ["rare" if at == 49 else f"i{at % 5}" for at in range(100)] + ["rare"]
    log = [
        {"ts": FIRST_S + at, "user": 1, "item": item, "click": int(item == "rare")}
        for at, item in enumerate(items)
    ]
    features = [USER, ITEM | {"admission": {"after": 3}}, BEFORE]
    keys = {"model": {"kind": "fm"}, "serve": {"recommend": {"item": "item"}}}
    for count, is_recommended in (100, False), (101, True):
        train(job := shop_job(tmp_path, log[:count], features=features, **keys))
        assert ("rare" in trilith.load(job).recommend({"user": 2}, 10).items) == is_recommended


@pytest.mark.parametrize("compensation", [None, Compensation(4)])
def test_trained_copy_does_not_restore_a_deleted_row(compensation):
    setup = Setup(1, far=True)
    [shard], [handle] = setup.shards, setup.client.shards
    table = shard.table(TABLE)
    first, second = prepared(records(0, 40), records(40, 80))
    setup.train([first], compensation)
    deleted = table.export().fids

    def delete_and_push(push):
        table.remove(deleted)
        return shard.begin_push(push)

    handle.begin_push = delete_and_push
    setup.train([second], compensation)
    assert table.contains(deleted).any()
    np.testing.assert_array_equal(table.pull(deleted), Table(table.spec, seed=3).pull(deleted))
