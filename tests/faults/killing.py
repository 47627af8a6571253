"""Killing a training process with -9, again and again, until one life reaches the end."""

from __future__ import annotations

import json
import multiprocessing
import signal
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.faults import trainee

if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.process import BaseProcess
    from pathlib import Path

    import numpy as np


DEADLINE_S = 120.0
# Forked from a server that has the imports and kernels: a life costs tens of milliseconds to begin.
_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["tests.faults.nursery"])


@dataclass(frozen=True, slots=True)
class Ended:
    """What the last life left behind, and how many were cut short before it."""

    outcome: dict[str, Any]
    kills: int


def train_uninterrupted(job: Path, operation: str | None = None) -> dict[str, Any]:
    """The outcome of a life that nobody cuts short."""
    outcome_file = job.with_suffix(".outcome")
    process = _start_process(job, outcome_file, operation=operation)
    process.join(DEADLINE_S)
    assert process.exitcode == 0, f"the run ended with {process.exitcode}"
    return read_outcome(outcome_file)


def train_and_kill(
    job: Path, rng: np.random.Generator, longest_life_s: float, most_kills: int
) -> Ended:
    """Cut lives short at random instants up to longest_life_s, then let one live.

    The first life dies in its third checkpoint, because a fast machine may finish before any random instant.
    """
    outcome_file = job.with_suffix(".outcome")
    outcome_file.unlink(missing_ok=True)
    assert train_and_crash(job, "checkpoint.commit", 3), "the run ended before its third checkpoint"
    kills = 1
    while kills < most_kills:
        process = _start_process(job, outcome_file)
        process.join(rng.uniform(0.0, longest_life_s))
        exit_code = kill(process)
        if exit_code != -signal.SIGKILL:
            assert exit_code == 0, f"the run ended with {exit_code}"
            break
        kills += 1
    else:
        return Ended(train_uninterrupted(job), kills)
    return Ended(read_outcome(outcome_file), kills)


def train_and_crash(job: Path, point: str, occurrence: int, operation: str | None = None) -> bool:
    """One life that dies before a step of a protocol; whether it came to that step."""
    process = _start_process(job, job.with_suffix(".outcome"), (point, occurrence), operation)
    process.join(DEADLINE_S)
    assert process.exitcode in (0, -signal.SIGKILL), f"the run ended with {process.exitcode}"
    return process.exitcode == -signal.SIGKILL


def kill(process: BaseProcess) -> int:
    """Its exit code: -SIGKILL, or its own where it had ended by itself, be it a moment before."""
    process.kill()
    process.join(DEADLINE_S)
    assert process.exitcode is not None, f"process {process.pid} outlives a kill"
    return process.exitcode


def run_trainee(target: Callable[..., None], job: Path, outcome_file: Path, *args: object) -> int:
    """One life that may kill itself; its exit code."""
    process = _processes.Process(
        target=target, args=(str(job), str(outcome_file), *args), daemon=True
    )
    process.start()
    process.join(DEADLINE_S)
    assert process.exitcode is not None, "the run does not end"
    return process.exitcode


def start_trainee(job: Path) -> BaseProcess:
    """A process that trains on what there is; see trainee.train_available_data."""
    process = _processes.Process(
        target=trainee.train_available_data,
        args=(str(job), str(job.with_suffix(".outcome"))),
        daemon=True,
    )
    process.start()
    return process


def _start_process(
    job: Path,
    outcome_file: Path,
    crash_at: tuple[str, int] | None = None,
    operation: str | None = None,
) -> BaseProcess:
    process = _processes.Process(
        target=trainee.train,
        args=(str(job), str(outcome_file), crash_at, operation),
        daemon=True,
    )
    process.start()
    return process


def read_outcome(outcome_file: Path) -> dict[str, Any]:
    """What a life that came to its end has written."""
    found: dict[str, Any] = json.loads(outcome_file.read_text())
    return found
