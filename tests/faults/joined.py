"""Streams that grow while a joiner reads them, and what it must make of them."""

from __future__ import annotations

import multiprocessing
from typing import TYPE_CHECKING, Any

from tests.faults.joining import SPECS, join
from tests.faults.killing import DEADLINE_S
from tests.ingest.joiner.reference import examples_in, expected, records
from tests.ingest.joiner.streams import streams
from trilith.base.clock import SystemClock
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Sequence
    from pathlib import Path

_processes = multiprocessing.get_context("forkserver")


class Flow:
    """Streams that grow by a part at a time; some records come twice, and none in order."""

    def __init__(self, folder: Path, seed: int, parts: int, impressions: int) -> None:
        self.records = streams(seed, impressions)
        self._log = LogStreams(folder, SystemClock())
        self._parts = [
            [
                events[len(events) * i // parts : len(events) * (i + 1) // parts]
                for i in range(parts)
            ]
            for events in self.records
        ]

    def grow(self) -> None:
        """Append the next part, if there is one."""
        for name, parts in zip(("impressions", "actions"), self._parts, strict=True):
            batch = records(parts.pop(0)) if parts else None
            if batch is not None:
                self._log.stream(name).append(batch)

    def end(self) -> None:
        """Append all that is left."""
        while any(self._parts):
            self.grow()
        self._log.close()


def start_joiner(folder: Path, policy: str, **options: Any) -> Any:
    """A process that joins; options: of tests.faults.joining.join."""
    process = _processes.Process(
        target=join, args=(str(folder), policy), kwargs=options, daemon=True
    )
    process.start()
    return process


def join_to_end(folder: Path, policy: str) -> Counter[Any]:
    """All examples, once nobody writes any more."""
    process = start_joiner(folder, policy, follow=False)
    process.join(DEADLINE_S)
    assert process.exitcode == 0
    source = LogSource(folder / "examples", follow=False)
    found: Sequence[Any] = [c.columns for p in source.partitions() for c in source.read(p, 0)]
    return examples_in(SPECS[policy], found)


def expected_of(policy: str, flow: Flow) -> Counter[Any]:
    """Request by request: the reference looks at all actions for each impression."""
    shown, acted = flow.records
    by_request: dict[str, tuple[list[Any], list[Any]]] = {}
    for impression in shown:
        by_request.setdefault(impression.request_id, ([], []))[0].append(impression)
    for action in acted:
        by_request.setdefault(action.request_id, ([], []))[1].append(action)
    total = expected(SPECS[policy], [], [])
    for request in by_request.values():
        total.update(expected(SPECS[policy], *request))
    return total
