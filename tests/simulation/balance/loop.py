"""The real events service, event log and joiners in one thread, on virtual time."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from tests.simulation.balance.senders import MOST_RECORD_BYTES, MOST_UNREAD_FIELDS, SECOND_US
from trilith.ingest.events_service import record_limits
from trilith.ingest.events_service.service import EventsService
from trilith.ingest.events_service.stream_rules import JoinRules, StreamRules
from trilith.ingest.joiner import entries, fields, inputs, process, reloading, segments, store
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan, joiner_consumer_name
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    import random
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.ingest import events_pb2 as pb
    from trilith.ingest.joiner.spec import JoinSpec

_READ_FIELDS = frozenset({"request_id", "item", "event_ts_us", "action", "value", "page", "serial"})


class _RejectedError(Exception):
    pass


class _Call:
    """The part of a gRPC call that the service uses."""

    def invocation_metadata(self) -> tuple[()]:
        return ()

    def abort(self, code: grpc.StatusCode, details: str) -> None:
        assert code is grpc.StatusCode.INVALID_ARGUMENT, details
        raise _RejectedError(details)


class _PolledInline:
    """A replacement for Prefetcher that polls in the caller's thread."""

    def __init__(self, items: Any, _depth: int) -> None:
        self._items = items

    def next_with_timeout(self, _timeout_s: float) -> Any:
        return next(self._items)

    def close(self) -> None:
        self._items.close()


class _LogWithoutWaits(LogSource):
    def wait(self, timeout_s: float) -> None:
        pass


@contextmanager
def small_and_inline(rng: random.Random) -> Iterator[None]:
    """Remove the joiner's threads and waits, and draw sizes at which a few records fill a step, or are parked and reloaded."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(inputs, "Prefetcher", _PolledInline)
        patch.setattr(process, "_TAKE_S", 0.0)
        patch.setattr(record_limits, "MOST_RECORD_BYTES", MOST_RECORD_BYTES)
        patch.setattr(record_limits, "MOST_UNREAD_FIELDS", MOST_UNREAD_FIELDS)
        patch.setattr(fields, "MOST_UNREAD_FIELDS", MOST_UNREAD_FIELDS)
        patch.setattr(entries, "_FEWEST", 8)
        patch.setattr(entries, "_LOWEST_LIMIT", rng.choice([16, 1_000]))
        patch.setattr(segments, "SEGMENT_ROWS", rng.choice([1, 1_000]))
        patch.setattr(reloading, "ROWS_PER_STEP", rng.choice([1, 1_000]))
        patch.setattr(
            "trilith.ingest.joiner.joiner._MOST_EXAMPLE_BYTES", rng.choice([400, 1 << 20])
        )
        patch.setattr(store, "_TIDY_EVERY", 2)
        yield


class Service:
    """An events service that can be restarted. `rejection` is the message with which it last rejected a request."""

    def __init__(self, folder: Path, spec: JoinSpec, clock: Clock) -> None:
        self._folder = folder
        self._clock = clock
        self.rejection = ""
        self._rules = JoinRules(
            impressions="impressions",
            actions="actions",
            examples="examples",
            label_actions=frozenset(label.action for label in spec.labels),
            other_actions=frozenset({"scroll"}),
            item="id",
            max_ahead_us=300 * SECOND_US,
            max_behind_us=spec.close_delay_us + spec.remember_us + 10 * SECOND_US,
            read_fields=_READ_FIELDS,
        )
        self._start()
        for name in ("impressions", "actions"):
            self._streams.stream(name)

    def _start(self) -> None:
        self._streams = LogStreams(self._folder, self._clock, LogSettings(segment_bytes=8_000))
        rules = StreamRules(join=self._rules)
        self._service = EventsService(
            self._streams, self._clock, most_bytes=1 << 20, most_readers=1, rules=rules
        )

    def append(self, request: pb.AppendRequest) -> pb.AppendResponse | None:
        try:
            return self._service.Append(request, _Call())
        except _RejectedError as error:
            self.rejection = str(error)
            return None

    def restart(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        self._streams.close()


class RestartedJoiner:
    """Joiner `part` of `parts`, which can be killed. It must be started before its first step."""

    def __init__(self, folder: Path, spec: JoinSpec, clock: Clock, part: int, parts: int) -> None:
        self.state_folder = folder / f"joiner{part}"
        self._folder = folder
        self._spec = spec
        self._clock = clock
        self._part = part
        self._parts = parts
        self._stack = ExitStack()

    def restart(self, *, follow: bool = True) -> None:
        """Drop all that is not committed, and resume. Unless it should `follow` the streams, they end here."""
        self.close()
        outputs = self._stack.enter_context(LogStreams(self._folder / "examples", self._clock))
        plan = JoinPlan(
            self._spec,
            _LogWithoutWaits(self._folder / "impressions", follow=follow, is_timed=True),
            _LogWithoutWaits(self._folder / "actions", follow=follow, is_timed=True),
            outputs.sink(str(self._part), joiner_consumer_name(self._part, self._parts)),
            self.state_folder,
            memory_bytes=0,
            commit_every_s=0.0,
            lateness_us=SECOND_US,
            idle_s=2.0,
            part=self._part,
            parts=self._parts,
            read_fields=_READ_FIELDS,
        )
        self.process = self._stack.enter_context(JoinerProcess(plan, self._clock))

    def close(self) -> None:
        self._stack.close()


def read_stream(folder: Path) -> list[dict[str, Any]]:
    source = LogSource(folder, follow=False)
    chunks = (chunk for name in source.partitions() for chunk in source.read(name, 0))
    return [record for chunk in chunks for record in chunk.columns.to_pylist()]
