"""However long processes, streams and their senders stand still, each impression becomes the same example.

A small world: people see items and click, senders bring records to the partitions of two streams, and a joiner reads them.
Now and then all of it stops with the joiner's process, or a partition does not answer, or nobody is there.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.ingest.joiner.reference import Action, Impression, examples_in, expected, records
from tests.ingest.joiner.streams import ListSink
from tests.more import extra_cases
from tests.seeds import seed_of
from trilith.base.clock import ManualClock
from trilith.ingest.joiner import inputs
from trilith.ingest.joiner import process as process_module
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.stream.events import EventChunk, idle_marker_chunk
from trilith.ingest.stream.source import Source
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

S = 1_000_000
TIMEOUT_S = 60.0
STEP_S = 0.5
WINDOW_S = 15
# Senders take so long at the most, and after a pause try again within so long.
LATENESS_S, AGAIN_S = 2.0, 5.0
# After a pause, this covers the retries, the label window, the lateness and the longest wait for an idle partition.
RECOVERY_S = 40.0
SPEC = JoinSpec((LabelSpec("click", "click", WINDOW_S * S),))


@dataclass
class Stream(Source):
    """Partitions that grow; those in `hung` do not answer."""

    contents: dict[str, list[Any]]
    hung: set[str] = field(default_factory=set)
    is_over: bool = False

    def partitions(self) -> Sequence[str]:
        return list(self.contents)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        at = begin
        while True:
            while partition in self.hung:
                time.sleep(0.0005)
            ends, end = self.is_over, len(self.contents[partition])
            columns = records(self.contents[partition][at : min(end, at + 7)])
            if columns is not None:
                span = Span(partition, at, at + columns.num_rows)
                at = span.end
                yield EventChunk(span, np.arange(span.begin, span.end), columns)
            elif ends:
                return
            else:
                time.sleep(0.0005)
                yield idle_marker_chunk(partition, at)


class World:
    """What people do, and when it comes to the streams; times in seconds."""

    def __init__(self, rng: np.random.Generator) -> None:
        self.rng = rng
        self.clock = ManualClock(10_000 * S)
        self.views = Stream({"0": [], "1": []})
        self.clicks = Stream({"0": [], "rare": []})
        self.shown: list[Impression] = []
        # What is on its way: when it comes, where to, and the record.
        self.sent: list[tuple[float, Stream, str, Any]] = []
        self.clicking: list[Action] = []

    @property
    def now_s(self) -> float:
        return self.clock.monotonic_s()

    def advance_time(self, seconds: float, *, is_anybody_there: bool = True) -> None:
        """Let people do what they do meanwhile."""
        begin_us = self.clock.now_us()
        self.clock.advance_s(seconds)
        for at in range(begin_us, self.clock.now_us(), S // 2):
            if is_anybody_there:
                shown = Impression(f"r{len(self.shown)}", 0, at + int(self.rng.integers(S // 2)))
                self.shown.append(shown)
                self._send(self.views, str(self.rng.integers(2)), shown)
                if self.rng.random() < 0.5:
                    after_us = int(self.rng.integers(1, (WINDOW_S + 5) * S))
                    clicked_us = shown.event_ts_us + after_us
                    self.clicking.append(Action(shown.request_id, 0, clicked_us, "click"))
        for click in [click for click in self.clicking if click.event_ts_us <= self.clock.now_us()]:
            self.clicking.remove(click)
            self._send(self.clicks, "rare" if self.rng.random() < 0.03 else "0", click)

    def _send(self, stream: Stream, partition: str, event: Any) -> None:
        arrives_s = event.event_ts_us / S + float(self.rng.uniform(0, LATENESS_S - 2 * STEP_S))
        self.sent.append((arrives_s, stream, partition, event))

    def delay_records(
        self, since_s: float, stream: Stream | None = None, partition: str = ""
    ) -> None:
        """What should have come since then comes within the next seconds, in any order."""
        self.sent = [
            (
                self.now_s + float(self.rng.uniform(0, AGAIN_S))
                if since_s <= at <= self.now_s
                and (stream is None or (to, name) == (stream, partition))
                else at,
                to,
                name,
                event,
            )
            for at, to, name, event in self.sent
        ]

    def deliver(self) -> None:
        """Append what has come."""
        due = sorted(
            (delivery for delivery in self.sent if delivery[0] <= self.now_s),
            key=lambda delivery: delivery[0],
        )
        self.sent = [delivery for delivery in self.sent if delivery[0] > self.now_s]
        for _, stream, partition, event in due:
            stream.contents[partition].append(event)


def catch_up(process: JoinerProcess, world: World) -> None:
    """Let the joiner read all that partitions have which answer."""
    deadline_s = time.monotonic() + TIMEOUT_S
    streams = {"impressions": world.views, "actions": world.clicks}

    def is_done() -> bool:
        return all(
            partition.name in streams[partition.stream].hung
            or (
                partition.quiet_from_s is not None
                and partition.responded_s == world.now_s
                and process._inputs.positions[partition.stream][partition.name]
                == len(streams[partition.stream].contents[partition.name])
            )
            for partition in process._inputs._partitions.values()
        )

    while not is_done():
        process.process_next_chunk()
        assert time.monotonic() < deadline_s


def run_without_pause(process: JoinerProcess, world: World, steps: int) -> None:
    for _ in range(steps):
        world.advance_time(STEP_S)
        world.deliver()
        catch_up(process, world)


KINDS = ("process", "partition", "broker", "nobody")


@pytest.mark.slow
@pytest.mark.parametrize("run", [0, 1, *extra_cases(range(2, 12))])
def test_a_pause_of_any_length_changes_no_example(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run: int
) -> None:
    # Time does not pass by itself here.
    monkeypatch.setattr(process_module, "_TAKE_S", 0.001)
    monkeypatch.setattr(inputs, "_TIMEOUT_S", 0.001)
    seed = seed_of(run)
    rng = np.random.default_rng(seed)
    world, sink = World(rng), ListSink()
    plan = JoinPlan(
        SPEC,
        world.views,
        world.clicks,
        sink,
        tmp_path,
        commit_every_s=0.0,
        lateness_us=int(LATENESS_S * S),
        idle_s=(2.0, 10.0)[run % 2],
    )
    with JoinerProcess(plan, world.clock) as process:
        for what in rng.permutation(KINDS):
            run_without_pause(process, world, steps=int(rng.integers(1, 40)))
            begin_s, length_s = world.now_s, float(rng.uniform(1, 120))
            if what == "process":  # and the service with it, so that senders have to try again
                world.advance_time(length_s)
                world.delay_records(begin_s)
                world.deliver()
                for _ in range(int(rng.integers(5))):
                    process.process_next_chunk()
                continue
            stream = (world.views, world.clicks)[rng.integers(2)]
            partition = str(rng.choice(list(stream.contents)))
            if what != "nobody":
                stream.hung.add(partition)
            while world.now_s < begin_s + length_s:
                world.advance_time(STEP_S, is_anybody_there=what != "nobody")
                if what == "broker":
                    world.delay_records(begin_s, stream, partition)
                world.deliver()
                catch_up(process, world)
            stream.hung.clear()

        # The joiner must write these examples by itself, and not only because the streams end.
        shown_until_now = len(world.shown)
        run_without_pause(process, world, steps=int(RECOVERY_S / STEP_S))
        assert sum(batch.num_rows for batch in sink.batches) >= shown_until_now, f"seed {seed}"

        world.views.is_over = world.clicks.is_over = True
        while process.process_next_chunk():
            pass
        process.commit()
    shown, acted = ([*chain(*stream.contents.values())] for stream in (world.views, world.clicks))
    found, right = examples_in(SPEC, sink.batches), expected(SPEC, shown, acted)
    assert found == right, f"seed {seed}: {(found - right).total()} of {right.total()} are wrong"
