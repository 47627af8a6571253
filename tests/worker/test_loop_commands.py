"""What a worker does by which orders, one at a time."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

import pytest

from tests.e2e.plans import Job, plan_of
from tests.job.passes import iter_passes
from tests.worker.command import Command, make_open_stream, running_workers, worker
from tests.worker.counts import BATCH, assert_counted_once, reported_examples, shards_of
from tests.worker.elsewhere import TIMEOUT_S, Shards
from tests.worker.record_ids import ONE_ID, Ids
from trilith.base.backoff import RetryDelays
from trilith.base.clock import SystemClock
from trilith.base.errors import PositionGapError, ShardUnavailableError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job.opening.stream import open_stream
from trilith.ps.shard.shard import Shard
from trilith.worker.actor import WorkerActor
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from collections.abc import Sequence

    import numpy as np

    from tests.worker.elsewhere import Connection
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Block
    from trilith.ps.messages import Push, PushReceipt
    from trilith.ps.net.routing_table import Leader
    from trilith.ps.stream import Positions, Span
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.loop import WorkerLoop
    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat

pytestmark = pytest.mark.system

SOURCE = Ids({"a": 300, "b": 200}, [11])


def rng() -> np.random.Generator:
    from numpy.random import default_rng

    return default_rng(1)


def worker_of(plan: Plan, command: Command) -> WorkerLoop:
    """The job's only worker."""
    return worker(
        0, command, plan.examples, partial(open_stream, plan),
        passes=plan.train.passes, make_model=plan.make_model, metrics=plan.train.metrics,
    )  # fmt: skip


@pytest.mark.parametrize("kind", ["logistic", "deepfm"])
def test_single_worker_without_staleness_matches_single_process_training(kind: str) -> None:
    plan = plan_of(Job(kind, shards=2, records=3_000, malformed_share=0.01, passes=2))
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run(threading.Event())
        leaders = run.coordinator.job.leaders.by_shard()
        expected = [leaders[shard].instance.port.digest() for shard in sorted(leaders)]
        totals = run.metrics.totals()

    shards = Shards(plan.shards, rng())
    command = Command(shards)
    command.assign({0: plan.source.partitions()})
    with running_workers(command, worker_of(plan, command)):
        command.wait_for_phase("finished", 0)
    assert [process.shard.digest() for process in shards.processes] == expected
    state = command.state()
    assert state is not None
    assert ProgressiveMetrics.from_dict(state.metrics, plan.train.metrics).totals() == totals


def test_barrier_aligns_shard_positions_and_blocks_pushes_until_released() -> None:
    shards = shards_of(2)
    command = Command(shards)
    command.assign({0: "ab"})
    younger: list[Block] = []

    def stop_at_a_barrier() -> None:
        command.barrier = 7
        command.wait(lambda _: True, 0)

    shards.at_push(20, lambda: younger.append(shards.processes[1].saved()))
    shards.at_push(40, stop_at_a_barrier)
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        command.wait(lambda report: report.barrier == 7 and report.phase == "held", 0)
        # While it stands still, a shard falls back: it is told what it lacks, and nothing beyond.
        reached = dict(shards.processes[0].shard.positions())
        shards.replace(1, younger[0])
        command.wait(lambda report: report.barrier == 7, 0)
        assert [p.shard.positions() for p in shards.processes] == [reached, reached]
        assert not shards.wait_for_pushes(1, timeout_s=0.05)
        assert sum(reached.values()) < 500
        command.barrier = None
        command.wait_for_phase("finished", 0)
    assert_counted_once(shards, SOURCE)
    assert reported_examples(command) == 500


def test_worker_keeps_its_last_assignment_while_the_coordinator_is_down() -> None:
    shards = shards_of(1)
    command = Command(shards)
    command.assign({0: "ab"})
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        assert shards.wait_for_pushes(1)
        command.silent = {0}
        with shards.pushed:
            assert shards.pushed.wait_for(
                lambda: shards.processes[0].shard.positions() == {"a": 300, "b": 200}, TIMEOUT_S
            )
        command.silent = set()
        command.wait_for_phase("finished", 0)
    assert reported_examples(command) == 500


def test_finished_worker_replays_missing_records_to_a_reverted_shard() -> None:
    shards = shards_of(2)
    command = Command(shards)
    command.assign({0: "ab"})
    young = shards.processes[0].saved()
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 2)
    ):
        command.wait_for_phase("finished", 0)
        shards.kill(0)
        command.wait_for_phase("waiting", 0)
        shards.replace(0, young)
        command.wait_for_phase("finished", 0)
        assert_counted_once(shards, SOURCE)
        command.assign({})
        command.wait(lambda report: report.generation is None and report.phase == "waiting", 0)
        command.stop = True
    assert reported_examples(command) == 500


def test_unresponsive_shard_is_reported_until_it_responds() -> None:
    shards = shards_of(2)
    command = Command(shards)
    command.assign({0: "ab"})
    shards.at_push(5, lambda: setattr(shards.processes[1], "loss", 2.0))
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        command.wait(lambda report: report.suspects == (1,), 0)
        shards.processes[1].loss = 0.0
        command.wait_for_phase("finished", 0)
        assert command.reports[0].suspects == ()
    assert len(shards.connections) == 2
    assert_counted_once(shards, SOURCE)


def test_worker_waiting_for_a_connection_switches_to_the_new_leader() -> None:
    shards = shards_of(2)
    command = Command(shards)
    command.assign({0: "ab"})
    waiting, closed, connect = threading.Event(), threading.Event(), shards.connect

    def connect_in_vain(leader: Leader, count: int) -> Connection:
        def fence(_: object) -> None:
            waiting.set()
            assert closed.wait(TIMEOUT_S)
            raise ShardUnavailableError(leader.address, "closed")

        connection = connect(leader, count)
        if leader.shard == 1 and not waiting.is_set():
            connection.fence, connection.close = fence, closed.set
        return connection

    shards.connect = connect_in_vain
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        assert waiting.wait(TIMEOUT_S)
        shards.replace(1)
        command.wait_for_phase("finished", 0)
    assert_counted_once(shards, SOURCE)


def test_worker_reconnects_only_if_the_leader_changes() -> None:
    shards = shards_of(3)
    command = Command(shards)
    command.assign({0: "ab"})
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        assert shards.wait_for_pushes(9)
        shards.replace(1)
        command.wait_for_phase("finished", 0)
        assert [c.process.leader.shard for c in shards.connections] == [0, 1, 2, 1]
        assert [c.is_closed for c in shards.connections] == [False, True, False, False]
    assert_counted_once(shards, SOURCE)


def test_source_failure_is_reported_after_earlier_records_are_trained_on() -> None:
    torn = replace(SOURCE, breaks={"b": 200})
    shards = shards_of(1)
    command = Command(shards)
    command.assign({0: "b"})
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(torn, ONE_ID, BATCH), 2)
    ):
        command.wait_for_phase("failed", 0)
        assert "torn" in str(command.reports[0].error)
        assert shards.processes[0].shard.positions() == {"b": 200}
        command.barrier = 3
        command.wait(lambda report: report.barrier == 3 and report.phase == "failed", 0)
        command.barrier = None
        torn.breaks.clear()
        command.assign({0: "ab"})
        command.wait_for_phase("finished", 0)
        assert command.reports[0].error is None
    assert_counted_once(shards, SOURCE)
    assert reported_examples(command) == 500


def test_worker_fails_if_a_shard_keeps_reporting_a_position_gap(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Keep the pauses between the twenty attempts short.
    monkeypatch.setattr("trilith.worker.loop._BACKOFF", RetryDelays(first_s=0.02, max_s=0.02))

    class Deaf(Shard):
        def push(self, push: Push) -> PushReceipt:
            raise PositionGapError(push.spans[0].partition, 1, 2, 3)

    shards = shards_of(1)
    shards.processes[0].shard = Deaf(shards.specs[0])
    command = Command(shards)
    command.assign({0: "a"})
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        command.wait_for_phase("failed", 0)
        assert "does not start at this shard's position" in str(command.reports[0].error)


def test_unusable_assignment_fails_and_the_next_one_can_succeed() -> None:
    shards = shards_of(1)
    command = Command(shards)
    command.assign({0: "ab"})
    nonsense = cast("WorkerState", b"nonsense")
    command.assignments[0] = replace(command.assignments[0], state=nonsense)
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH))
    ):
        command.wait_for_phase("failed", 0)
        command.assign({0: "ab"})
        command.wait_for_phase("finished", 0)


def test_skipped_ranges_are_excluded_and_records_are_not_counted_twice() -> None:
    shards = shards_of(2)
    command = Command(shards)
    command.assign({0: "ab"}, {"a": ((10, 30),)})
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH), 1)
    ):
        command.wait_for_phase("finished", 0)
        assert reported_examples(command) == 480
        # All shards begin anew, and nobody who counts does.
        for number, spec in enumerate(shards.specs):
            shards.replace(number, Shard(spec).seal(0))
        command.assign({0: "ab"})
        command.wait_for_phase("finished", 0)
    assert reported_examples(command) == 480
    assert_counted_once(shards, SOURCE)


def test_reassigning_the_only_worker_does_not_change_its_counts() -> None:
    """A window that was open then keeps its exact AUC, which two halves added up do not have."""
    plan = plan_of(Job(records=3_000, partitions=1, batch_size=50))
    states = []
    for is_interrupted in (False, True):
        command = Command(Shards(plan.shards, rng()))
        command.assign({0: plan.source.partitions()}, continues=True)
        with running_workers(command, worker_of(plan, command)):
            if is_interrupted:
                assert command.shards.wait_for_pushes(10)
                command.barrier = 1
                command.wait(lambda report: report.barrier == 1, 0)
                command.barrier = None
                command.assign({0: plan.source.partitions()}, continues=True)
            command.wait_for_phase("finished", 0)
        states.append(command.state())
    assert states[0] is not None
    assert states[0].examples == 3_000
    assert states[0] == states[1]


def test_records_trained_by_a_dead_worker_do_not_block_reports() -> None:
    shards = shards_of(2)
    dead, command = Command(shards), Command(shards)
    dead.assign({0: "ab"})
    with running_workers(dead, worker(0, dead, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH))):
        dead.wait_for_phase("finished", 0)
    command.generation = 1
    command.assign({0: "ab"})
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH))
    ):
        command.wait_for_phase("finished", 0)
        assert command.reports[0].counted == {"a": 300, "b": 200}
    assert reported_examples(command) == 0
    assert_counted_once(shards, SOURCE)


def test_reports_continue_during_a_slow_batch() -> None:
    shards = shards_of(1)
    command = Command(shards)
    command.assign({0: "a"})
    ended = threading.Event()
    shards.at_push(1, lambda: ended.wait(TIMEOUT_S))
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH))
    ):
        for _ in range(3):
            with command.heard:
                command.reports.clear()
            command.wait(lambda report: report.phase == "learning", 0)
        ended.set()
        command.wait_for_phase("finished", 0)
    stages = command.reports[0].stages
    assert set(stages) == {"read", "pull", "compute", "push", "wait"}
    assert stages["compute"] > 0.0


def test_worker_reports_training_despite_a_checkpoint_request_at_startup() -> None:
    """And suspects nobody any more."""

    class Asking(Command):
        request = 0

        def _desired(self, worker: int) -> DesiredWorkerState:
            return replace(super()._desired(worker), state_request=self.request)

        def ask(self, leader: Leader, shards: int) -> Connection:
            if not self.reports[0].suspects:
                raise ShardUnavailableError(leader.address, "hung")
            self.request += 1
            self.wait(lambda _: True, 0)
            return connect(leader, shards)

    shards = shards_of(1)
    connect = shards.connect
    command = Asking(shards)
    shards.connect = command.ask  # type: ignore[method-assign]
    command.assign({0: "a"})
    shards.at_push(
        5,
        lambda: command.wait(lambda report: report.phase == "learning" and not report.suspects, 0),
    )
    with running_workers(
        command, worker(0, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH))
    ):
        command.wait_for_phase("finished", 0)
    assert command.reports[0].responded == 1


def test_actor_reports_its_identity_and_runs_until_stopped() -> None:
    shards = shards_of(1)
    command = Command(shards)
    command.assign({0: "ab"})
    actor = WorkerActor(lambda: worker(4, command, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH)))
    assert not actor.hello().is_running
    actor.run()
    actor.run()
    stays = threading.Thread(target=actor.stay, daemon=True)
    stays.start()
    command.assignments[4] = command.assignments[0]
    command.wait(lambda report: report.phase == "finished", 4)
    assert actor.hello().identity.worker == 4
    assert actor.hello().is_running
    assert stays.is_alive()
    assert actor.stop(TIMEOUT_S)
    stays.join(TIMEOUT_S)
    assert not stays.is_alive()
    shards.close()


def test_actor_reports_the_error_of_a_failed_loop() -> None:
    class Broken(Command):
        def worker_heartbeat(self, report: WorkerHeartbeat) -> DesiredWorkerState:
            raise RuntimeError(f"out of order: {report.worker}")

    broken = Broken(shards_of(1))
    actor = WorkerActor(lambda: worker(0, broken, ONE_ID, make_open_stream(SOURCE, ONE_ID, BATCH)))
    actor.run()
    with pytest.raises(RuntimeError, match="out of order: 0"):
        actor.stay()
    assert actor.hello().error == "RuntimeError('out of order: 0')"


def read(plan: Plan, partitions: Sequence[str], *states: Positions) -> list[tuple[int, Span]]:
    """The spans of all batches, with the pass that each is of."""
    return [
        (number, span)
        for number, stream in iter_passes(plan, StreamRequest(partitions, states))
        for batch in stream
        for span in batch.spans
    ]


def test_readers_of_partition_subsets_together_match_a_single_reader() -> None:
    plan = plan_of(Job("counting", records=1_000, partitions=3, passes=2))
    names = plan.source.partitions()
    whole = ends_of(read(plan, names))
    parts = [ends_of(read(plan, own)) for own in ([names[1]], [names[0], names[2]])]
    assert parts[0] | parts[1] == whole
    assert sum(whole.values()) == 2_000
    assert read(plan, []) == []


def ends_of(spans: Sequence[tuple[int, Span]]) -> Positions:
    """Where the partitions have been read to; they are gapless."""
    ends: Positions = {}
    for _, span in spans:
        assert span.begin == ends.get(span.partition, 0)
        ends[span.partition] = span.end
    return ends


def test_each_reader_stops_after_its_share_of_the_remaining_records() -> None:
    plan = plan_of(Job("counting", records=1_000, partitions=4, max_examples=700))
    names = plan.source.partitions()
    assert sum(ends_of(read(plan, names)).values()) == 700
    assert sum(ends_of(read(plan, names[:1])).values()) == 175


def test_each_partition_resumes_in_its_current_pass() -> None:
    """They may have had other readers, some of which were further on."""
    plan = plan_of(Job("counting", records=1_000, partitions=2, passes=3, batch_size=100))
    one, two = names = plan.source.partitions()
    ends = ends_of(read(plan, names))
    states = [{one: 100, two: ends[two], f"{two}#1": at} for at in (200, 300)]
    found = read(plan, names, *states)
    first: dict[str, int] = {}
    for _, span in found:
        first.setdefault(span.partition, span.begin)
    assert first == {one: 100, f"{one}#1": 0, f"{two}#1": 200, f"{one}#2": 0, f"{two}#2": 0}
    assert [n for n, _ in found] == sorted(n for n, _ in found)
