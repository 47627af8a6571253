"""Make the trace of a short run stand in for the middle of a long one.

- A worker's first batch opens connections and touches new pages, so its training costs nothing.
- The warm-up has touched the memory that a worker needs (processes.py), and opening the stream is not recorded.
- Readers would finish a short log long before its end. So their CPU time is spread over all examples, and each batch
  is read while the previous one trains.
- The speed is that of the period in which all workers run at full speed. It begins when each has finished two
  batches, and ends when the first one has only its last batch left, which is usually a partial one. A pipelined
  worker finishes a batch only after it has computed the next, so its period ends one batch earlier.
"""

from __future__ import annotations

from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from benchmarks.scaling.replay import COLLECTOR, PREPARER, READER, TRAINER, Step, Thread, TraceError

if TYPE_CHECKING:
    from benchmarks.scaling.replay import Schedule, Trace

# The first batch is free, so all workers begin their second one at once, and queue at the shards more than they will later.
RAMP_BATCHES = 2


class SteadyState(NamedTuple):
    """The period of a schedule in which all workers run at full speed, and the examples that they train on in it."""

    began_s: float
    ended_s: float
    examples: float

    @property
    def examples_per_s(self) -> float:
        return self.examples / (self.ended_s - self.began_s)


def with_free_first_batch(trace: Trace) -> Trace:
    """Remove the cost of each trainer's steps up to the end of its first batch."""

    def free(steps: list[Step]) -> list[Step]:
        end = next((at + 1 for at, step in enumerate(steps) if step.examples), 0)
        return [step._replace(cpu_s=0.0) for step in steps[:end]] + steps[end:]

    return trace | {
        thread: free(steps) for thread, steps in trace.items() if thread.name == TRAINER
    }


def with_even_reading(trace: Trace) -> Trace:
    """Spread the readers' CPU time over all examples.

    Readers decode much of a short log before their first batch, and one that happens to run first decodes for the others.
    """
    readers = {thread: steps for thread, steps in trace.items() if thread.name == READER}
    reading = [step for steps in readers.values() for step in steps]
    example_s = sum(step.cpu_s for step in reading) / max(sum(step.examples for step in reading), 1)
    return trace | {
        thread: [step._replace(cpu_s=example_s * step.examples) for step in steps]
        for thread, steps in readers.items()
    }


def with_timely_reading(trace: Trace) -> Trace:
    """Move the cost of reading a batch to a preparer, which waits until the trainer has taken the previous batch.

    The reader keeps its other events, so it still requests windows as far ahead as it does in a long run.
    """
    timely = dict(trace)
    for thread, steps in trace.items():
        if thread.name != READER:
            continue
        process = thread.process
        reader: list[Step] = []
        preparer: list[Step] = []
        for step in steps:
            number = len(preparer)
            read, released = ("read", process, number), ("released", process, number)
            if read in step.signals:
                previous = [("taken", process, number - 1)] if number else []
                preparer.append(Step(step.cpu_s, (released, *previous), (read,)))
                others = (event for event in step.signals if event != read)
                reader.append(step._replace(cpu_s=0.0, signals=(*others, released)))
            else:
                reader.append(step)
        timely[thread] = reader
        timely[Thread(process, PREPARER)] = preparer
    return timely


class _Progress:
    """A worker's trained examples over time. A batch accrues evenly after the end of the previous one."""

    def __init__(self, steps: list[Step], ends_s: list[float]) -> None:
        batches = [(end_s, step.examples) for step, end_s in zip(steps, ends_s, strict=True)]
        self.ends_s = [end_s for end_s, examples in batches if examples]
        self._examples = list(accumulate(examples for _, examples in batches if examples))

    def examples_between(self, began_s: float, ended_s: float) -> float:
        before, after = np.interp((began_s, ended_s), self.ends_s, self._examples)
        return float(after - before)


def find_steady_state(trace: Trace, schedule: Schedule) -> SteadyState:
    """Measure the steady state of a trace's replay. Raises TraceError if the run is too short to have one."""
    workers = [
        _Progress(steps, [span.ended_s for span in schedule.spans[thread]])
        for thread, steps in trace.items()
        if thread.name == TRAINER
    ]
    last_batches = 2 if any(thread.name == COLLECTOR for thread in trace) else 1
    too_short = TraceError("some workers have too few batches for a steady state; use a longer log")
    if any(len(worker.ends_s) <= RAMP_BATCHES + last_batches for worker in workers):
        raise too_short

    began_s = max(worker.ends_s[RAMP_BATCHES - 1] for worker in workers)
    ended_s = min(worker.ends_s[-1 - last_batches] for worker in workers)
    if ended_s <= began_s:
        raise too_short

    examples = sum(worker.examples_between(began_s, ended_s) for worker in workers)
    return SteadyState(began_s, ended_s, examples)
