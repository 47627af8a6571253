"""Learning by example against McMahan et al. 2013, Algorithm 1."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.example_streams import INPUTS, Stream, learn, shard_of
from tests.ps.fids import fids_of
from tests.ps.logistic_reference import Reference
from trilith.base.errors import TableFullError
from trilith.ps.admission import AdmitAfter, AdmitWithProbability
from trilith.ps.optimizers import Sgd
from trilith.ps.table import SlotPolicy

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.shard.shard import Shard


def check(shard: Shard, stream: Stream, reference: Reference, found: F32, *, values: bool) -> None:
    """Predictions and all weights equal the reference's."""
    for i in range(stream.size):
        own = slice(int(stream.offsets[i]), int(stream.offsets[i + 1]))
        scales = stream.values[own] if values else np.ones_like(stream.values[own])
        p = reference.learn(
            stream.fids[own].tolist(),
            scales.tolist(),
            stream.inputs[i].tolist(),
            int(stream.labels[i]),
        )
        assert found[i] == pytest.approx(p, abs=2e-5), i
    everything = shard.table("t").export()
    weights = dict(zip(everything.fids.tolist(), everything.weights[:, 0].tolist(), strict=True))
    expected = {fid: row.weight for fid, row in reference.rows.items()}
    assert weights.keys() == expected.keys()
    for fid, weight in weights.items():
        assert weight == pytest.approx(expected[fid], abs=2e-4), fid
    dense = shard.pull_dense()["linear"]
    assert dense.tolist() == pytest.approx([c.weight for c in reference.dense], abs=2e-4)


@pytest.mark.parametrize("values", [False, True])
@pytest.mark.parametrize(
    "stream",
    [
        Stream(1),
        Stream(2, longest=1),
        Stream(3, longest=3, vocabulary=4),
        Stream(4, size=60, longest=400, vocabulary=3_000),
        Stream(5, size=25, longest=90, vocabulary=100_000),
        Stream(6, size=4, longest=6_000, vocabulary=4_000),
    ],
    ids=["plain", "one each", "repeats within", "hundreds each", "all new", "more than a run"],
)
def test_training_matches_the_reference_algorithm(stream: Stream, values: bool) -> None:
    shard = shard_of()
    found = learn(shard, stream, 64, values=values)
    check(shard, stream, Reference(), found, values=values)


def test_base_model_logits_are_added_to_each_prediction() -> None:
    stream, reference = Stream(7), Reference()
    beneath = np.random.default_rng(7).normal(0, 2, stream.size).astype(np.float32)
    examples = replace(stream.examples(0, stream.size), logits=beneath)
    found = shard_of().train_examples(examples)
    assert found is not None
    for i in range(stream.size):
        own = slice(int(stream.offsets[i]), int(stream.offsets[i + 1]))
        of_fids = stream.fids[own].tolist(), stream.values[own].tolist()
        label, logit = int(stream.labels[i]), float(beneath[i])
        expected = reference.learn(*of_fids, stream.inputs[i].tolist(), label, logit)
        assert found[i] == pytest.approx(expected, abs=2e-5), i


def test_with_admission_a_fid_counts_from_its_nth_occurrence() -> None:
    stream = Stream(6, size=300, longest=6, vocabulary=60)
    shard = shard_of(slots=(SlotPolicy(1, admission=AdmitAfter(3)),))
    found = learn(shard, stream, 50)
    check(shard, stream, Reference(admit_after=3), found, values=True)
    stats = shard.table("t").stats()
    assert stats.occurrences_refused > 0
    assert stats.rows_admitted == stats.rows


def test_a_row_made_by_one_example_is_seen_by_the_next() -> None:
    """Within one group of a lookup that had found nothing."""
    shard = shard_of()
    stream = Stream(7, size=5, longest=1)
    examples = replace(
        stream.examples(0, 5),
        fids=fids_of([9] * 5, slot=1),
        offsets=np.arange(6),
        values=None,
        inputs=np.zeros((5, INPUTS), np.float32),
        labels=np.ones(5, np.float32),
    )
    found = shard.train_examples(examples)
    assert found is not None
    assert found[0] == 0.5
    assert (np.diff(found) > 0).all()
    assert len(shard.table("t")) == 1


@pytest.mark.parametrize("admission", [None, AdmitAfter(2)])
def test_training_is_independent_of_batch_boundaries(admission: AdmitAfter | None) -> None:
    slots = () if admission is None else (SlotPolicy(1, admission=admission),)
    stream = Stream(8)
    shards = [shard_of(slots=slots) for _ in range(4)]
    found = [learn(s, stream, batch) for s, batch in zip(shards, (1, 7, 128, 400), strict=True)]
    assert all(part.tobytes() == found[0].tobytes() for part in found)
    assert len({shard.digest() for shard in shards}) == 1


def test_duplicate_batch_is_applied_once() -> None:
    shard, stream = shard_of(), Stream(9)
    learn(shard, stream, 100)
    before = shard.digest()
    assert shard.train_examples(stream.examples(100, 200)) is None
    assert shard.digest() == before


def test_poisson_admission_is_deterministic() -> None:
    slots = (SlotPolicy(1, admission=AdmitWithProbability(0.3)),)
    shards = [shard_of(slots=slots) for _ in range(2)]
    found = [learn(shard, Stream(10), 50) for shard in shards]
    assert found[0].tobytes() == found[1].tobytes()
    assert 0 < len(shards[0].table("t")) < 150
    assert shards[0].digest() == shards[1].digest()


def test_eviction_between_batches_leaves_the_table_consistent() -> None:
    stream = Stream(11, size=500, longest=20, vocabulary=2_000)
    shard = shard_of(capacity_rows=100, on_full="evict")
    found = learn(shard, stream, 37)
    assert np.isfinite(found).all()
    everything = shard.table("t").export()
    assert len(everything.fids) == len(set(everything.fids.tolist())) == 100
    assert shard.table("t").contains(everything.fids.copy()).all()
    stats = shard.table("t").stats()
    assert stats.rows_admitted - stats.rows_evicted == 100


def test_frequent_new_fid_fits_in_a_nearly_full_table() -> None:
    shard, stream = shard_of(capacity_rows=1), Stream(12, size=50, longest=5, vocabulary=1)
    learn(shard, stream, 50)
    assert len(shard.table("t")) == 1
    with pytest.raises(TableFullError):
        shard_of(capacity_rows=1).train_examples(Stream(12, size=50).examples(0, 50))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"slots": (SlotPolicy(1, admission=AdmitAfter(3)),)},
        {"slots": (SlotPolicy(1, admission=AdmitWithProbability(0.4)),)},
        {"slots": (SlotPolicy(1, learning_rate=0.05),)},
        {"slots": (SlotPolicy(1, ttl_s=2),)},
        {"capacity_rows": 60, "on_full": "evict"},
        {"rule": Sgd(0.1)},
    ],
    ids=["plain", "counted", "drawn", "own rate", "expiring", "evicting", "sgd"],
)
def test_distinct_fid_fast_path_is_bit_identical(changes: dict[str, object]) -> None:
    """Examples of up to forty fids, none of them twice in one."""
    stream = Stream(16, longest=40, vocabulary=700)
    for i in range(stream.size):
        own = slice(int(stream.offsets[i]), int(stream.offsets[i + 1]))
        # Further apart than the vocabulary is wide, where one comes twice.
        stream.fids[own] += np.uint64(1_000) * np.arange(own.stop - own.start, dtype=np.uint64) % 7
        _, first = np.unique(stream.fids[own], return_index=True)
        again = np.setdiff1d(np.arange(own.stop - own.start), first)
        stream.fids[own][again] = fids_of(range(10_000, 10_000 + len(again)), slot=1)
    shards = [shard_of(**changes) for _ in range(2)]
    found = []
    for shard, distinct in zip(shards, (False, True), strict=True):
        parts = []
        for begin in range(0, stream.size, 64):
            end = min(begin + 64, stream.size)
            examples = stream.examples(
                begin, end, values=False, event_ts_us=(begin // 64) * 1_000_000
            )
            learned = shard.train_examples(replace(examples, distinct=distinct))
            assert learned is not None
            parts.append(learned)
        found.append(np.concatenate(parts))
    assert found[0].tobytes() == found[1].tobytes()
    assert shards[0].digest() == shards[1].digest()
    assert len(shards[0].table("t")) > 0
