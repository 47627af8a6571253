"""What is replayed beside a record is a function of the stream's past, and counts nowhere."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.e2e.plans import Job, plan_of
from tests.worker.learning import LonelyWorker, make_shard, prepared, records
from trilith.ingest.errors import SourceError, SourceSpecError
from trilith.ingest.stream.source import Source
from trilith.job.opening import stream
from trilith.ps.stream import Span
from trilith.worker.stream.reader import StreamRequest
from trilith.worker.stream.replay import ReplaySpec, replay_block_span, with_replays

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.stream.events import EventChunk
    from trilith.model.batch import Batch
    from trilith.worker.stream.preparation import PreparedBatch

SHARE = 0.2
# The first records that others come before.
BEGIN, END = 4_096, 5_120


def read(span: Span) -> Batch:
    """Some records of the stream, each with its offset as event time in seconds."""
    [batch] = prepared(records(span.begin, span.end, partition=span.partition))
    return batch.batch


def replayed(borders: Sequence[int]) -> list[PreparedBatch]:
    """The stream from the first border to the last, in batches between any two."""
    batches = prepared(*(records(a, b) for a, b in pairwise(borders)))
    return list(with_replays(iter(batches), ReplaySpec(SHARE), read))


def replayed_offsets(batches: Sequence[PreparedBatch]) -> list[int]:
    """The offsets of what is replayed, in order."""
    times = [batch.batch.event_ts_us[batch.batch.size - batch.replayed :] for batch in batches]
    return (np.concatenate(times) // 1_000_000).tolist()  # type: ignore[no-any-return]


@given(offset=st.integers(0, 1 << 40), share=st.floats(0.001, 0.5))
def test_replayed_records_always_precede_the_current_block(offset: int, share: float) -> None:
    block = replay_block_span("p", offset)
    if block is None:
        assert offset < BEGIN
        return
    assert block.begin <= offset < block.end
    assert replay_block_span("p", block.begin) == replay_block_span("p", block.end - 1) == block
    assert replay_block_span("p", block.end) != block
    run = ReplaySpec(share).replay_range(block)
    assert run.end <= block.begin
    assert run.end - run.begin == round((block.end - block.begin) * share / (1 - share))


def test_replay_is_independent_of_batch_boundaries() -> None:
    whole = replayed([BEGIN, END])
    expected = replayed_offsets(whole)
    assert len(expected) == (END - BEGIN) * SHARE / (1 - SHARE)
    assert max(expected) < BEGIN
    seed = 7
    draw = np.random.default_rng(seed)
    for _ in range(5):
        cuts = sorted(draw.choice(np.arange(BEGIN + 1, END), 6, replace=False).tolist())
        assert replayed_offsets(replayed([BEGIN, *cuts, END])) == expected, (seed, cuts)


@pytest.mark.system
def test_replayed_records_are_trained_on_but_not_counted() -> None:
    def learned(batches: Sequence[PreparedBatch]) -> tuple[LonelyWorker, str]:
        shard = make_shard()
        worker = LonelyWorker([shard])
        assert worker.learn(*batches) == END - BEGIN
        return worker, shard.digest()

    plain, without = learned(prepared(records(BEGIN, END)))
    worker, with_earlier = learned(replayed([BEGIN, END]))
    assert with_earlier != without
    assert worker.state.examples == plain.state.examples


@pytest.mark.system
def test_the_first_batch_is_predicted_as_without_replay() -> None:
    plain, other = LonelyWorker([make_shard()]), LonelyWorker([make_shard()])
    plain.learn(*prepared(records(BEGIN, END)))
    other.learn(*replayed([BEGIN, END]))
    assert other.ledger.metrics.to_dict() == plain.ledger.metrics.to_dict()


def test_deleted_records_are_not_replayed_and_are_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def gone(span: Span) -> Batch:
        raise SourceError(span.partition, span.begin, "deleted")

    batches = prepared(*(records(at, at + 256) for at in range(BEGIN, END, 256)))
    found = list(with_replays(iter(batches), ReplaySpec(SHARE), gone))
    assert [batch.replayed for batch in found] == [0] * len(batches)
    assert caplog.text.count("cannot be replayed") == 1


@pytest.mark.parametrize("share", [0.0, 0.51, float("nan")])
def test_invalid_replay_share_is_rejected(share: float) -> None:
    with pytest.raises(SourceSpecError, match="set it above 0 and up to"):
        ReplaySpec(share)


class Emptied(Source):
    """A source whose records are gone, and which says nothing of it."""

    def partitions(self) -> Sequence[str]:
        return ["p"]

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        del partition, begin
        return iter(())


def test_silently_deleted_records_raise_a_source_error_on_replay() -> None:
    plan = plan_of(Job(source=Emptied()))
    with pytest.raises(SourceError, match="no longer holds these records"):
        stream._reread_examples(plan, StreamRequest(["p"], [], {}), Span("p", 20, 30))
