"""A worker says for how long it has not got on; a quiet stream keeps nobody, however long it is quiet."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest

from tests.worker.command import Command, make_open_stream, running_workers, worker
from tests.worker.counts import BATCH, shards_of
from tests.worker.record_ids import ONE_ID, Ids
from trilith.base.clock import ManualClock
from trilith.ingest.stream.events import idle_marker_chunk

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ingest.stream.events import EventChunk

pytestmark = pytest.mark.system

NIGHT_S = 8 * 3_600.0


@dataclass
class LiveIds(Ids):
    """It says that it has no more, for as long as it answers. is_asked: set while it does not."""

    answers: threading.Event = field(default_factory=threading.Event)
    is_asked: threading.Event = field(default_factory=threading.Event)
    is_live: bool = True

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        yield from super().read(partition, begin)
        while True:
            if not self.answers.is_set():
                self.is_asked.set()
                self.answers.wait()
            yield idle_marker_chunk(partition, self.sizes[partition])

    def wait(self, timeout_s: float) -> None:
        threading.Event().wait(timeout_s)


def live_source() -> LiveIds:
    source = LiveIds({"a": 4 * BATCH}, [BATCH])
    source.answers.set()
    return source


@pytest.mark.parametrize("staleness", [0, 2])
def test_idle_stream_is_not_a_stall(staleness: int) -> None:
    clock, command = ManualClock(), Command(shards_of(2, seed=1))
    command.assign({0: "a"})
    loop = worker(
        0, command, ONE_ID, make_open_stream(live_source(), ONE_ID, BATCH), staleness, clock=clock
    )
    with running_workers(command, loop):
        command.wait(lambda report: report.examples == 4 * BATCH, 0)
        for _ in range(3):
            clock.advance_s(NIGHT_S)
            command.wait(lambda report: report.phase == "learning" and report.stalled_s == 0.0, 0)


@pytest.mark.parametrize("staleness", [0, 2])
def test_hung_push_is_a_stall_until_it_completes(staleness: int) -> None:
    clock, shards, responded = ManualClock(), shards_of(2, seed=1), threading.Event()
    command = Command(shards)
    command.assign({0: "a"})
    hangs = threading.Event()

    def hang() -> None:
        hangs.set()
        responded.wait()

    def has_stalled(report) -> bool:
        # An earlier batch may complete after the push has begun to hang, so time must keep passing.
        clock.advance_s(3.0)
        return report.stalled_s >= 9.0

    shards.at_push(3, hang)
    loop = worker(
        0, command, ONE_ID, make_open_stream(live_source(), ONE_ID, BATCH), staleness, clock=clock
    )
    with running_workers(command, loop):
        try:
            hangs.wait()
            command.wait(has_stalled, 0)
        finally:
            responded.set()
        command.wait(lambda report: report.stalled_s == 0.0, 0)


def test_unresponsive_source_is_a_stall() -> None:
    clock, command, source = ManualClock(), Command(shards_of(1, seed=1)), live_source()
    command.assign({0: "a"})
    loop = worker(0, command, ONE_ID, make_open_stream(source, ONE_ID, BATCH), clock=clock)
    with running_workers(command, loop):
        command.wait(lambda report: report.examples == 4 * BATCH, 0)
        source.answers.clear()
        try:
            source.is_asked.wait()
            clock.advance_s(9.0)
            command.wait(lambda report: report.stalled_s >= 9.0 and report.stalled_at == "read", 0)
        finally:
            source.answers.set()
        command.wait(lambda report: report.stalled_s == 0.0, 0)
