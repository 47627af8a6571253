"""Checkpoints and the store's status, when shards, workers or the store are slow or fail."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import Mock, PropertyMock

import pytest

from tests.cluster.coordinator.scripted import Job, hang, virtual_duration_s
from tests.ps.store.manifests import chain, make_manifest
from trilith.base.errors import (
    BlockGapError,
    NoCheckpointError,
    NotLeadingError,
    ShardUnavailableError,
    SpecError,
    StoreError,
)
from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
from trilith.cluster.coordinator.checkpointing.last_checkpoint import LastCheckpoint
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.ingest.sources.ordering.passes import partition_name_in_pass
from trilith.ps.block.block import Cursor
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.records.lease import StoreLease
from trilith.ps.store.settings import StoreSection
from trilith.worker.accounting.state import WorkerState
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.simulation.scheduler import Scheduler


@pytest.fixture
def store(tmp_path: Path, scheduler: Scheduler) -> Iterator[CheckpointStore]:
    opened = CheckpointStore(
        "job", StoreSection(str(tmp_path)), clock=scheduler, notify=print, successor=False
    )
    opened.start_writer((ShardSpec("m", ()),), (ShardChain(0, None, ()),), None)
    yield opened
    opened.close()


def test_an_unresponsive_store_is_failing_and_reports_for_how_long(
    store: CheckpointStore, scheduler: Scheduler
) -> None:
    with store.timed_call():
        scheduler.sleep(9.0)
        assert (store.status().state, store.status().last_error) == ("ok", None)
        scheduler.sleep(17.0)
        status = store.status()
        assert status.state == "failing"
        assert "has not responded for 26 s; check that it is reachable" in str(status.last_error)
    assert (store.status().state, store.status().last_error) == ("ok", None)


def test_a_store_that_hangs_between_checkpoints_is_failing(
    store: CheckpointStore, scheduler: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    states = list[str]()

    def hang(_: StoreLease) -> None:
        scheduler.sleep(26.0)
        states.append(store.status().state)

    with monkeypatch.context() as patch:
        patch.setattr(StoreLease, "check", hang)
        store.renew_lease()
    assert states == ["failing"]
    assert store.status().state == "ok"


class Saving:
    """The checkpoints of a scripted job, whose commits return what they would write."""

    def __init__(self, job, positions=None, stood=None):
        self.suspected, self.restored = [], []
        chains = [ShardChain(shard, None, (), stood or {}) for shard in range(job.shard_count)]
        self.store = Mock(
            is_in_doubt=False, timed_call=nullcontext, chains=chains, commit=lambda written: written
        )
        job.store.require_store = lambda _: self.store
        self.ports = [instances[0].port for instances in job.instances]
        for shard, port in enumerate(self.ports):
            port.seal.side_effect = lambda _term, epoch, *_: Cursor(epoch, 1)
            head = SimpleNamespace(positions=positions or {})
            port.save.return_value = SimpleNamespace(
                head=head, quiet=False, n_bytes=10, rows={"rows": 2 + shard}
            )
        self.checkpoints = Checkpoints(job, self.suspected.append, self.restored.append)


@pytest.mark.parametrize(
    ("workers", "saved", "stood", "counted", "seconds"),
    [
        (1, {"p": 5}, {}, {"p": 5}, 0),
        (1, {"p": 5}, {"p": 4}, {"p": 4}, 2),
        (1, {"p": 1}, {}, {}, 2),
        (1, {partition_name_in_pass("p", 1): 1}, {}, {}, 2),
        (1, {"p": 5}, {"p": 5}, {}, 0),
        (1, {"p": 4}, {"p": 5}, {}, 0),
        (1, {"of a dead worker": 5, "unowned": 5}, {}, {}, 0),
        (100, {"p": 5}, {}, {}, 2 * 2 + 2 + 2),
    ],
)
def test_checkpoint_waits_briefly_for_the_counts_of_live_workers(
    scheduler, workers, saved, stood, counted, seconds
):
    job = Job(scheduler, workers=workers)
    job.ownership.partition_owners = lambda: {"p": 0, "of a dead worker": 1}
    job.send_heartbeat(generation=1, counted=counted)
    checkpoints = Saving(job, saved, stood).checkpoints
    assert virtual_duration_s(scheduler, checkpoints.commit) == seconds
    assert checkpoints.cutter.state_request == (seconds > 0)


@pytest.mark.parametrize(
    ("process", "responded", "is_cut"),
    [
        ("first", 1, True),
        (None, 0, True),
        ("first", 0, False),
        ("first", 2, False),
        ("second", 1, False),
    ],
)
def test_checkpoint_is_taken_between_batches_unless_pausing_times_out(
    scheduler, process, responded, is_cut
):
    job = Job(scheduler, workers=1)
    job.fleet.stops_at_checkpoints, job.processes[0] = True, process
    job.send_heartbeat(responded=responded)
    saving = Saving(job)
    assert virtual_duration_s(scheduler, saving.checkpoints.commit) == (0 if is_cut else 10)
    [port] = saving.ports
    assert (port.cut.called, port.save.call_args.args[2]) == (is_cut, 1 if is_cut else None)
    assert not saving.checkpoints.cutter.is_cutting


@pytest.mark.parametrize(("call", "seconds"), [("seal", 10), ("save", 120)])
def test_hung_shard_is_suspected_and_excluded_from_the_checkpoint(scheduler, call, seconds):
    saving, written = Saving(Job(scheduler, shards=2)), []
    getattr(saving.ports[0], call).side_effect = hang
    assert (
        virtual_duration_s(scheduler, lambda: written.append(saving.checkpoints.commit()))
        == seconds
    )
    assert (saving.suspected, list(written[0].headers), written[0].n_bytes) == ([0], [1], 10)


@pytest.mark.parametrize(("deadline_s", "suspected"), [(9.5, [0]), (10.0, []), (11.0, [])])
def test_only_periodic_publishing_times_out_on_a_slow_but_active_shard(
    scheduler, deadline_s, suspected
):
    job = Job(scheduler)
    saving = Saving(job)
    job.instances[0][0].report(idle_s={"seal": 0.0})
    saving.ports[0].seal.side_effect = lambda *_: scheduler.sleep(15.0) or Cursor(7, 1)
    assert (saving.checkpoints.seal(deadline_s), saving.suspected, saving.checkpoints.seals) == (
        1,
        suspected,
        1,
    )
    assert job.epochs.newest == (1 if suspected else 7)


@pytest.mark.parametrize("call", ["seal", "save"])
@pytest.mark.parametrize(
    ("error", "suspected", "restored", "failures", "messages"),
    [
        (NotLeadingError("here", "a", "b"), [0, 0], [], 0, 0),
        (BlockGapError(0, 1, 2), [], [0, 0], 0, 2),
        (StoreError("full"), [], [], 2, 1),
        (SpecError("odd"), [], [], 0, 1),
    ],
)
def test_each_shard_error_is_handled_and_fails_only_a_full_checkpoint(
    scheduler, call, error, suspected, restored, failures, messages
):
    job = Job(scheduler)
    saving = Saving(job)
    getattr(saving.ports[0], call).side_effect = error
    assert saving.checkpoints.commit() is None
    with pytest.raises(type(error)):
        saving.checkpoints.commit_all()
    assert (saving.suspected, saving.restored) == (suspected, restored)
    assert (saving.store.record_failure.call_count, len(job.messages)) == (failures, messages)


@pytest.mark.parametrize("has_metrics", [False, True])
def test_commit_tells_its_caller_whether_the_metrics_arrived(scheduler, has_metrics):
    job, is_wanted = Job(scheduler), Mock(return_value=False)
    job.members.wait_for_metrics = lambda *_: has_metrics
    assert Saving(job).checkpoints.commit(is_wanted=is_wanted) is None
    is_wanted.assert_called_once_with(has_metrics)


def test_full_checkpoint_needs_the_same_leaders_until_its_commit(scheduler):
    job = Job(scheduler, shards=2)
    checkpoints = Saving(job).checkpoints
    written = checkpoints.commit_all(worker=b"state", skips={"p": ((1, 2),)})
    assert (written.rows, written.n_bytes, written.worker, written.skips) == (
        {"rows": 5},
        20,
        b"state",
        {"p": ((1, 2),)},
    )
    assert checkpoints.commit(is_wanted=lambda _: False) is None
    with pytest.raises(ShardUnavailableError, match="shard 1"):
        checkpoints.commit(whole=True, is_wanted=lambda _: job.lead(1) or True)
    job.members.wait_for_metrics = lambda *_: job.lead(1) or True
    with pytest.raises(ShardUnavailableError, match="shard 1"):
        checkpoints.commit_all()
    job.leaders.remove_leader(1)
    with pytest.raises(ShardUnavailableError, match="a shard"):
        checkpoints.commit_all()


@pytest.mark.parametrize(
    ("stored", "counted", "added", "commits"),
    [(5, 5, 0, 0), (5, 5, 1, 1), (4, 5, 0, 1), (5, 4, 0, 1), (None, 5, 0, 0), (5, None, 0, 0)],
)
def test_metrics_that_arrive_late_trigger_an_extra_checkpoint(
    scheduler, stored, counted, added, commits
):
    job, metrics = (
        Job(scheduler),
        ProgressiveMetrics(MetricsSpec(total_bins=2, frozen_s=None)).to_dict(),
    )
    saving = Saving(job)
    saving.store.commit = Mock()
    saving.store.newest = stored and SimpleNamespace(
        worker=WorkerState(metrics, positions={"p": stored}).encode(),
        positions={"p": stored},
        description=SimpleNamespace(tables={}),
        rows={},
    )
    job.members.reset(counted and WorkerState(metrics, positions={"p": counted}, examples=added), 0)
    saving.checkpoints.commit_latest_metrics()
    assert saving.store.commit.call_count == commits


def stop(job, checkpoints, training, *, to_end=False, is_paused=False):
    """Commit the last checkpoint, and return its duration, whether it holds all, and whether workers were ended."""
    end = Mock()
    operations = SimpleNamespace(is_changing_job=False)
    last = LastCheckpoint(job, checkpoints, training, operations, end, lambda: is_paused)
    return (
        virtual_duration_s(job.clock, lambda: last.commit(NO_REPORTER, to_end=to_end)),
        last.holds_all,
        end.called,
    )


@pytest.mark.parametrize(
    ("was_finished", "to_end", "failure", "seconds"),
    [
        (False, False, None, 0),
        (True, False, None, 10),
        (False, True, None, 300),
        (True, True, "failed", 0),
    ],
)
def test_a_stop_waits_for_the_end_of_the_stream_only_if_that_is_expected(
    scheduler, was_finished, to_end, failure, seconds
):
    job = Job(scheduler)
    training = SimpleNamespace(
        finished_version=job.leaders.routing_table.version if was_finished else None,
        failed_heartbeat=failure,
        had_finished=was_finished,
        is_finished=was_finished,
    )

    def replace_leader(**_):
        if training.finished_version:
            job.lead(0)
        training.finished_version = None

    took_s, holds_all, has_ended = stop(job, Mock(commit=replace_leader), training, to_end=to_end)
    assert (took_s.expected, holds_all, has_ended) == (pytest.approx(seconds, abs=0.3), False, True)


@pytest.mark.parametrize(
    "error",
    [ShardUnavailableError("a", "b"), NotLeadingError("a", "b", "c"), BlockGapError(0, 1, 2)],
)
def test_stop_tries_all_shards_twenty_times_and_then_saves_the_rest(scheduler, error):
    job, checkpoints = Job(scheduler), Mock()
    checkpoints.left_out.includes_latest = False
    training = SimpleNamespace(
        finished_version=job.leaders.routing_table.version,
        failed_heartbeat=None,
        had_finished=True,
        is_finished=True,
    )
    checkpoints.commit.side_effect = [*[error] * 20, None]
    assert stop(job, checkpoints, training) == (4, False, False)
    assert [call.kwargs["whole"] for call in checkpoints.commit.call_args_list] == [True] * 20 + [
        False
    ]
    checkpoints.commit_latest_metrics.assert_called_once()
    for checkpoints.commit.side_effect in (error, StoreError("full")):
        with pytest.raises(type(checkpoints.commit.side_effect)):
            stop(job, checkpoints, training)
    checkpoints.commit.side_effect = None
    assert stop(job, checkpoints, training) == (0, True, True)
    checkpoints.commit_latest_metrics.assert_called_once()


def test_a_stop_does_not_wait_for_training_that_is_paused(scheduler):
    training = Mock(finished_version=None, failed_heartbeat=None)
    assert stop(Job(scheduler), Mock(), training, to_end=True, is_paused=True) == (0, False, True)


def test_a_finished_job_that_stops_during_a_reassignment_stays_finished(scheduler):
    job = Job(scheduler)
    version = job.leaders.routing_table.version
    training = Mock(had_finished=True, failed_heartbeat=None)
    type(training).finished_version = PropertyMock(side_effect=[None, None, None, version])
    assert stop(job, Mock(), training)[1:] == (True, True)


def test_a_store_without_checkpoints_reports_none(store):
    assert (store.latest_manifest(), store.status().committed_epoch, store.is_in_doubt) == (
        None,
        None,
        False,
    )
    with pytest.raises(NoCheckpointError, match="no checkpoint yet"):
        store.require_checkpoint()
    store.record_failure("full")
    assert store.status().state == "ok"


@pytest.mark.parametrize(("base", "is_used"), [(1, False), (2, True), (3, False)])
def test_shards_load_a_compacted_checkpoint_only_if_it_is_the_newest(store, base, is_used):
    newest, compacted = make_manifest(2, [chain(0, None, [1, 2])]), (chain(0, base, ()),)
    store.resume_from(newest)
    store.replace_chains(compacted)
    assert store.latest_manifest().shards == (compacted if is_used else newest.shards)
