"""Each example is written to Kafka once, wherever joiners run, and whichever of them start, stop or move."""

from __future__ import annotations

import json
import shutil
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import MockCluster
from trilith.base.clock import SystemClock
from trilith.cli import join as join_command
from trilith.cli.app import app
from trilith.cluster.fleet import closed_loop
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner.process import JoinerProcess
from trilith.ingest.kafka import claim, sink, source
from trilith.ingest.kafka.claim import JoinerClaim
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.sink import KafkaSink
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource
from trilith.job import load_job
from trilith.job.opening.join import open_join
from trilith.job.planner import resolve_job_config

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytest.importorskip("confluent_kafka")
pytestmark = pytest.mark.system

OFFSET_FETCH, GROUP_NOT_AUTHORIZED = 9, 30
PRODUCE, INVALID_RECORD = 0, 87


class Machines:
    """Folders that stand for machines, and their broker. An impression's example is due at once."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.broker = MockCluster()
        self.shown = 0
        self.kafka: dict[str, Any] = {"servers": self.broker.servers}
        for topic, partitions in (("impressions", 1), ("actions", 1), ("examples", 2)):
            self.broker.make_topic(topic, partitions)

    def job(self, machine: str, **keys: Any) -> Path:
        (self.folder / machine).mkdir(exist_ok=True)
        join = {"kafka": self.kafka, "labels": {"click": {"window": "1h"}}}
        return write_job(self.folder / machine, join={**join, "policy": "fake_negatives", **keys})

    @contextmanager
    def joiner(self, machine: str, part: int = 0, parts: int = 1) -> Iterator[JoinerProcess]:
        with (
            open_join(load_job(self.job(machine)), part, parts) as plan,
            JoinerProcess(plan) as process,
        ):
            yield process

    def show(self, count: int) -> None:
        requests = range(self.shown, self.shown + count)
        rows = [{"request_id": f"r{n}", "item": 1, "event_ts_us": 10**15 + n} for n in requests]
        produce(self.broker.servers, "impressions", [json.dumps(row).encode() for row in rows])
        self.shown += count

    def read_all(self, process: JoinerProcess) -> None:
        """Have a joiner join all impressions without a commit, however many chunks they arrive in."""

        def has_joined_all() -> bool:
            process.process_next_chunk()
            is_read = process._inputs.positions["impressions"] == {"impressions/0": self.shown}
            return is_read and not (process._pending or process.waiting_count)

        process._committed_s = float("inf")
        until(has_joined_all, "the joiner has joined all impressions")

    def join(self, process: JoinerProcess, count: int = 10) -> None:
        """Send impressions, and have a joiner write its share of them in one append."""
        before = process.counts.examples
        self.show(count)
        self.read_all(process)
        process.commit()
        assert process.counts.examples > before

    def examples(self) -> Counter[str]:
        view = KafkaSettings(columns=("request_id",), follow=False)
        topic = KafkaTopicSource(KafkaTopic(self.broker.servers, "examples"), view)
        chunks = (chunk for name in topic.partitions() for chunk in topic.read(name, 0))
        return Counter(name for chunk in chunks for name in chunk.columns["request_id"].to_pylist())

    def expected(self) -> Counter[str]:
        return Counter(f"r{n}" for n in range(self.shown))

    def expire_examples(self) -> None:
        topic = KafkaTopicSource(KafkaTopic(self.broker.servers, "examples"), KafkaSettings())
        self.broker.delete_before("examples", 0, topic._offset_bounds(0)[1])


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    monkeypatch.setattr(claim, "_RENEW_S", 0.02)
    monkeypatch.setattr(claim, "_SETTLE_S", 0.01)
    return Machines(tmp_path)


def assert_rejected(machines: Machines, machine: str, part: int = 0, parts: int = 1) -> None:
    """Assert that a joiner is rejected before it takes over a transactional ID."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KafkaSink, "take_over", lambda _: pytest.fail("it fences the first joiner"))
        with (
            pytest.raises(JoinStoreError, match=r"set join\.joiners"),
            machines.joiner(machine, part, parts),
        ):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("first", [(0, 1), (1, 2)])
@pytest.mark.parametrize("second", [(0, 1), (1, 2)])
def test_second_writer_is_rejected_before_the_first_example_and_after_the_last(
    machines: Machines, first: tuple[int, int], second: tuple[int, int]
) -> None:
    with machines.joiner("a", *first) as healthy:
        assert_rejected(machines, "b", *second)
        machines.join(healthy)
    assert_rejected(machines, "b", *second)
    assert not (machines.folder / "b" / "events").exists()
    assert set(machines.examples().values()) == {1}


def test_the_joiner_counts_an_example_that_the_broker_rejects(machines: Machines) -> None:
    with machines.joiner("a") as joiner:
        machines.show(1)
        machines.read_all(joiner)
        machines.broker.respond(PRODUCE, [INVALID_RECORD] * 2)
        joiner.commit()
        machines.join(joiner, 2)
        assert joiner.counts.rejected == 1
    assert machines.examples() == {"r1": 1, "r2": 1}


def test_messages_reject_a_second_writer_if_the_consumer_group_is_denied(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    machines.broker.respond(OFFSET_FETCH, [GROUP_NOT_AUTHORIZED] * 100_000)
    with machines.joiner("a", 1, 2) as healthy:
        machines.join(healthy)
        assert_rejected(machines, "b")
        assert_rejected(machines, "b", 1, 2)
    assert "allow access to consumer group trilith-examples-joiners" in caplog.text


def test_expired_examples_are_not_written_again(machines: Machines) -> None:
    with machines.joiner("a") as killed:
        machines.join(killed)
    machines.expire_examples()
    assert_rejected(machines, "lost-disk")
    assert_rejected(machines, "b", 0, 2)
    with machines.joiner("a") as restarted:
        machines.join(restarted, 1)
    assert machines.examples() == Counter(["r10"])


def test_copy_of_a_folder_takes_over_only_after_the_original_has_died(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ExitStack() as stack:
        original = stack.enter_context(machines.joiner("a"))
        machines.join(original)
        shutil.copytree(machines.folder / "a", machines.folder / "b")
        assert_rejected(machines, "b")
        monkeypatch.setattr(JoinerClaim, "_release", lambda _: None)
    monkeypatch.setattr(claim, "_EXPIRY_S", 0.2)
    with machines.joiner("b") as moved:
        machines.join(moved)
    assert_rejected(machines, "a")
    assert machines.examples() == machines.expected()


def test_paused_joiner_that_was_replaced_neither_writes_nor_resumes(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The mock broker fences no producer, and both joiners give different examples the same sequence number."""
    monkeypatch.setattr(claim, "_EXPIRY_S", 0.2)
    monkeypatch.setattr(JoinerClaim, "_keep_renewed", lambda _: None)
    with machines.joiner("a") as paused:
        shutil.copytree(machines.folder / "a", machines.folder / "b")
        with machines.joiner("b") as copy:
            machines.join(copy)
        machines.show(5)
        machines.read_all(paused)
        assert paused.counts.examples == 15
        with pytest.raises(JoinStoreError, match="belongs to another joiner"):
            paused.commit()
    assert_rejected(machines, "a")
    with machines.joiner("b") as copy:
        machines.join(copy, 0)
    assert machines.examples() == machines.expected()


def test_stated_joiners_replace_the_joiner_of_the_server(
    machines: Machines, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(claim, "_MISSING_RENEWALS", 2)
    job = machines.job("server", joiners=2)
    result = CliRunner().invoke(app, ["join", str(job)])
    assert (result.exit_code, "start each with --part K/2" in result.output) == (2, True)
    server = ClosedLoop(resolve_job_config(load_job(job)), SystemClock(), pytest.fail)
    with ExitStack() as stack:
        stack.callback(server.close)
        server.start()
        first = stack.enter_context(machines.joiner("a", 0, 2))
        machines.join(first)
        until(lambda: "joiner 2/2 is not running" in caplog.text)
        machines.join(stack.enter_context(machines.joiner("b", 1, 2)), 0)
    assert server.join_status is None
    assert machines.examples() == machines.expected()


@pytest.fixture
def outage(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    """Send impressions, and stop the broker when their examples are appended."""
    machines.kafka["settings"] = {"reconnect.backoff.max.ms": "100"}
    machines.show(10)
    append, stops = KafkaSink.append, [machines.broker.brokers[0]]

    def append_to_stopped_broker(own: KafkaSink, *arguments: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            if stops:
                machines.broker.stop(stops.pop())
                patch.setattr(sink, "_CALL_TIMEOUT_S", 0.1)
                patch.setattr(own, "_timeout_s", 0.1)
                # The first start keeps the usual timeout, because a failure there is not retried.
                monkeypatch.setattr(source, "_CALL_TIMEOUT_S", 1.0)
            append(own, *arguments)

    monkeypatch.setattr(KafkaSink, "append", append_to_stopped_broker)
    monkeypatch.setattr(claim, "_EXPIRY_S", 3.0)
    monkeypatch.setattr(join_command, "_RETRY_S", 0.0)
    monkeypatch.setattr(closed_loop, "_PAUSE_S", 0.0)


@pytest.mark.usefixtures("outage")
def test_command_outlasts_an_outage(machines: Machines, monkeypatch: pytest.MonkeyPatch) -> None:
    messages = []

    def restart_broker(message: str, **_: Any) -> None:
        messages.append(message)
        if "no broker responds" in message:
            machines.broker.start(machines.broker.brokers[0])

    monkeypatch.setattr(join_command.typer, "echo", restart_broker)
    result = CliRunner().invoke(app, ["join", str(machines.job("a")), "--to-end", "--quiet"])
    assert result.exit_code == 0, messages
    assert "cannot write records to examples/0" in messages[0]
    assert "retrying for 3,600 s more" in messages[0]
    assert machines.examples() == machines.expected()


@pytest.mark.usefixtures("outage")
def test_command_gives_up_after_the_longest_outage(machines: Machines) -> None:
    machines.kafka["max_outage"] = "0.5s"
    result = CliRunner().invoke(app, ["join", str(machines.job("a"))])
    assert result.exit_code == 3
    assert result.output.count("retrying") == 1


@pytest.mark.usefixtures("outage")
def test_joiner_of_the_server_outlasts_an_outage(machines: Machines) -> None:
    messages: list[str] = []
    config = resolve_job_config(load_job(machines.job("a")))
    server = ClosedLoop(config, SystemClock(), messages.append)
    try:
        server.start()
        until(lambda: any("no broker responds" in message for message in messages))
        machines.broker.start(machines.broker.brokers[0])
        until(lambda: server.join_status and not server.join_status.fault)
        until(lambda: server.join_status.counts.examples == machines.shown)
    finally:
        server.close()
    assert machines.examples() == machines.expected()


def test_joiner_of_the_server_does_not_resume_in_a_recreated_topic(
    machines: Machines, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry would skip the new topic's first messages, once it is as long as the old one."""
    with machines.joiner("a") as process:
        machines.join(process)
    machines.broker.delete_topic("impressions")
    machines.broker.make_topic("impressions", 1)
    machines.show(3)
    monkeypatch.setattr(source, "_SETTLED_S", 0.0)
    messages: list[str] = []
    config = resolve_job_config(load_job(machines.job("a")))
    server = ClosedLoop(config, SystemClock(), messages.append)
    try:
        others = {*threading.enumerate()}
        server.start()
        joiners = [own for own in {*threading.enumerate()} - others if own.name == "join"]
        until(lambda: messages)
        assert messages[0].startswith("the joiner has stopped")
        until(lambda: not any(own.is_alive() for own in joiners))
        assert "recreated" in server.join_status.fault
    finally:
        server.close()
