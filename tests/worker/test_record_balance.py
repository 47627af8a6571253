"""Each record that training reads has exactly one outcome."""

import zlib
from dataclasses import replace

import msgpack
import numpy as np
import pyarrow as pa
import pytest
import yaml

from tests.released.archives import extract_release
from tests.worker.learning import (
    EXAMPLES,
    LonelyWorker,
    make_shard,
    prepared,
    records,
    with_overflowing_inputs,
)
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.stream.joiner_marks import COUNTER
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.calibration import NegativeSampling
from trilith.worker.accounting.merging import merge_states
from trilith.worker.accounting.outcomes import count_outcomes
from trilith.worker.accounting.state import _HEADER, WorkerState
from trilith.worker.outcomes import Outcome, training_balances
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.transformations import drop_skipped_records


def outcomes_of(batch):
    return count_outcomes(batch, {}, is_dropped=False)


@pytest.mark.system
def test_records_that_are_read_again_in_other_batches_keep_one_outcome():
    shards = [make_shard()]
    worker = LonelyWorker(shards)
    worker.learn(*prepared(records(0, 50).reject({40: "torn"})))

    shards[0] = make_shard()
    again = [records(0, 30), records(30, 80).reject({10: "torn", 30: "torn"}), records(80, 90)]
    *good, bad = prepared(*drop_skipped_records(again, {"p": [(70, 75)]}))
    worker.learn(*good, with_overflowing_inputs(bad))

    expected = {"trained": 73, "quarantined": 2, "skipped": 5, "in dropped batches": 10}
    assert WorkerState.decode(worker.state.encode()).outcomes == expected
    assert worker.ledger.examples == 73
    assert LonelyWorker(shards, state=worker.state).state.outcomes == expected
    assert merge_states([worker.state] * 2).outcomes["trained"] == 2 * 73


def as_saved_by_an_earlier_release(state):
    fields = msgpack.unpackb(zlib.decompress(state.encode()[_HEADER.size :]))
    fields.pop("outcomes", None)
    plain = msgpack.packb(fields)
    return WorkerState.decode(_HEADER.pack(1, len(plain)) + zlib.compress(plain))


@pytest.mark.system
def test_the_balance_includes_the_records_that_an_earlier_release_read():
    shards = [make_shard()]
    earlier = LonelyWorker(shards)
    earlier.learn(*prepared(records(0, 50).reject({40: "torn"})))

    worker = LonelyWorker(shards, state=as_saved_by_an_earlier_release(earlier.state))
    worker.learn(*prepared(records(50, 80)))
    [balance] = training_balances(WorkerState.decode(worker.state.encode()).outcomes)
    assert str(balance) == "80 records = 50 before the upgrade + 30 trained"


@pytest.mark.system
@pytest.mark.parametrize("workers", [1, 2])
def test_the_status_of_a_released_store_counts_each_record_once(tmp_path, workers):
    extract_release("499ec90", tmp_path)
    job_file = tmp_path / "logistic.yaml"
    job = yaml.safe_load(job_file.read_text())
    job["train"]["workers"] = workers
    job_file.write_text(yaml.safe_dump(job))

    # The second run resumes from a checkpoint of this release.
    for _ in range(2):
        with LocalRun(resolve_plan(load_job(job_file)), clock=SystemClock(), serve=False) as run:
            run.run()
            [balance] = run.job.snapshot().balances
        assert str(balance) == "240 records = 160 before the upgrade + 80 trained"


def test_only_the_first_pass_of_an_earlier_release_counts():
    state = WorkerState(metrics={}, positions={"p": 50, "p#labels": 40, "p#1": 20, "q": 3})
    assert as_saved_by_an_earlier_release(state).outcomes == {"before the upgrade": 93}
    # A further worker has the offsets of the others, and no outcomes of its own yet.
    assert WorkerState.decode(state.encode()).outcomes == {}


def test_negatives_that_sampling_drops_are_sampled_out():
    examples = replace(EXAMPLES, sampling=NegativeSampling(0.25))
    [batch] = prepare_batches([records(0, 100)], examples)
    assert outcomes_of(batch) == {
        "trained": batch.batch.size,
        "sampled out": 100 - batch.batch.size,
    }


def test_each_part_of_a_split_batch_counts_only_its_own_records():
    raw = records(0, 10)
    tallies = pa.array(["shown"] * 6 + ["not"] * 4)
    raw = replace(raw, columns=raw.columns.append_column(COUNTER, tallies))
    [whole] = prepared(raw)
    assert [outcomes_of(part) for part in whole.split_every(5)] == [
        {"count-only": 5},
        {"count-only": 1, "trained": 4},
    ]


def test_a_record_that_vanishes_without_a_reason_is_unaccounted():
    kept = records(0, 10).select_rows(np.arange(7)).with_outcome(Outcome.DELETED, np.array([9]))
    [batch] = prepared(kept)
    assert outcomes_of(batch) == {"trained": 7, "of deleted IDs": 1, "unaccounted": 2}
