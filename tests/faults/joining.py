"""A joiner to be killed, and what must come of its streams."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING

from tests.faults.crash_points import die_at
from trilith.base.clock import SystemClock
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.records import AFTER_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    import pyarrow as pa


_LABELS = (LabelSpec("click", "click", 1_000), LabelSpec("purchase", "purchase", 5_000))
SPECS = {
    "wait": JoinSpec(_LABELS, remember_us=20_000),
    "fake_negatives": JoinSpec(_LABELS, "fake_negatives", remember_us=20_000),
    "two_windows": JoinSpec(_LABELS, "two_windows", 300, remember_us=20_000),
}

# Whoever writes may be slow: only the end of a stream lets windows end without it.
NEVER_S = 1e9


def join(
    folder: str,
    policy: str,
    follow: bool,
    crash_at: tuple[str, int] | None = None,
    idle_s: float = NEVER_S,
) -> None:
    """Join the streams in a folder; follow: for ever, else to their end. idle_s: see ingest.joiner.inputs.JoinInputs."""
    if crash_at is not None:
        die_at(*crash_at)
    events = Path(folder)
    with LogStreams(events, SystemClock()) as streams:
        plan = JoinPlan(
            SPECS[policy],
            LogSource(events / "impressions", follow=follow, chunk_rows=500),
            LogSource(events / "actions", follow=follow, chunk_rows=500),
            streams.sink("examples", "joiner"),
            events / "state",
            memory_bytes=0,
            # Whoever is to die at its second commit makes as many on any machine.
            commit_every_s=0.002 if crash_at is None else 0.0,
            lateness_us=1_000,
            idle_s=idle_s,
        )
        with JoinerProcess(plan) as process:
            process.run(threading.Event())


def compile_kernels(shown: pa.RecordBatch, acted: pa.RecordBatch) -> None:
    """Have what joiners need in this process, so that those forked from it have it too."""
    for spec in SPECS.values():
        joiner = Joiner(spec)
        joiner.step(shown, acted, 0)
        joiner.step(None, None, AFTER_ALL)
