"""Derive the speed, the costs and the bottleneck of a job from the recording of a short run on shared cores.

The recording differs from a long run with one core per process in these ways, each of which is corrected:

- **Untraced threads.** The steps miss the CPU time of gRPC's threads. It is measured as the rest of the process's CPU
  time after all connections have opened, and is spread over the process's steps. The steps themselves include the
  system calls and the thread switches of their waits.
- **Timers.** On shared cores, a batch takes so long that timed work would run after nearly every one. So a worker's
  progress reports and heartbeats, and the polls of idle threads, are measured on their own (timers.py), and run at
  their intervals in the replay.
- **Repeated window reports.** A worker repeats a report if it waits long, or has sent none for a second. The run
  prevents that. A first replay counts these reports, and a second one charges the worker and the shard for them.
- **The start and the end** do not count (steady_state.py).
- **The network.** Each frame occupies the sender's and the receiver's link, and each message has a latency.

Some errors remain. The processes evict each other's caches, so a large shape's steps cost more than they would on their
own cores. Reading includes opening the log's small files. Choices that depend on timing stay as they were in the run,
such as whether a push shares a frame with the next pull.

On the other hand, the replay omits Ray's part of a heartbeat, checkpoints, replicas and TLS, and its cores share neither
memory bandwidth nor links. It also omits a worker's polls of its own threads, which happen only while the polling thread
has nothing to do.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import pairwise
from statistics import mean, median
from typing import TYPE_CHECKING, NamedTuple

from benchmarks.scaling.replay import READER, TRAINER, WORKER_THREADS, Timer, TraceError, replay
from benchmarks.scaling.steady_state import (
    find_steady_state,
    with_even_reading,
    with_free_first_batch,
    with_timely_reading,
)
from trilith.worker.pacing.windows import _REPORT_EVERY_S as KEEP_ALIVE_S

if TYPE_CHECKING:
    from collections.abc import Sequence

    from benchmarks.scaling.recorder import Recording
    from benchmarks.scaling.replay import Network, Schedule, Trace, Transfer
    from benchmarks.scaling.steady_state import SteadyState

# A process is a bottleneck if it is busy for this share of the time. Queues grow quickly beyond it.
_SATURATED = 0.7
# The network is the bottleneck if the job has less than this share of the speed that it would have without delays.
_NETWORK_BOUND = 0.8
# A replay can be shorter than a second. So a rarer timer runs at this interval, at a proportional part of its cost.
_LONGEST_INTERVAL_S = 0.5
# The multiples of the golden ratio spread any number of timers evenly over their intervals.
_GOLDEN_RATIO = (1 + 5**0.5) / 2


class Projection(NamedTuple):
    """A job with one core per process. Costs are CPU time per example, and those of workers include reading.

    shard_skew: The busiest shard's CPU time, relative to the median of the shards.
    frames: The frames that a shard receives per batch, on average.
    bytes_per_example: The traffic between workers and shards, in both directions.
    busiest_link: The process and the direction with the most traffic.
    """

    active: int
    batch: float
    examples_per_s: float
    workers_us: float
    reading_us: float
    shards_us: float
    busiest_shard_us: float
    shard_skew: float
    frames: float
    bytes_per_example: float
    busiest_link: str
    busiest_link_gbit_s: float
    bottleneck: str


def trained_batches(trace: Trace) -> list[int]:
    """Return the size of each batch."""
    trainers = (steps for thread, steps in trace.items() if thread.name == TRAINER)
    return [step.examples for steps in trainers for step in steps if step.examples]


def project(recording: Recording, network: Network) -> Projection:
    """Replay a recording, and return the metrics of its steady state. Raises TraceError."""
    trace = _with_background(recording)
    batches = trained_batches(trace)
    workers = {thread.process for thread in trace if thread.name in WORKER_THREADS}
    shards = {thread.process for thread in trace} - workers
    reading_s = sum(
        step.cpu_s for thread in trace if thread.name == READER for step in trace[thread]
    )
    if not (batches and shards and reading_s and recording.frame_bytes):
        raise TraceError("the trace lacks batches, shards, readers or frames, so update the hooks")
    trace = with_timely_reading(with_even_reading(with_free_first_batch(trace)))

    def replay_with(timers: Sequence[Timer], network: Network | None) -> Schedule:
        frame_bytes = recording.frame_bytes
        return replay(trace, timers=_staggered(timers), network=network, frame_bytes=frame_bytes)

    repeats = _repeated_reports(trace, replay_with(recording.timers, network), recording.report_s)
    timers = [*recording.timers, *repeats]
    schedule = replay_with(timers, network)
    steady = find_steady_state(trace, schedule)
    undelayed = find_steady_state(trace, replay_with(timers, None))

    examples = sum(batches)
    workers_s = _worker_costs_s(schedule, workers, steady)
    shards_s = _shard_costs_s(schedule, shards, steady.began_s, examples)
    example_reading_s = reading_s / examples

    # Traffic has no one-time part, so that of the whole run is exact.
    transfers = schedule.transfers
    requests = sum(transfer.receiver in shards for transfer in transfers)
    link, link_bytes = _busiest_link(transfers)

    if steady.examples_per_s < _NETWORK_BOUND * undelayed.examples_per_s:
        bottleneck = "the network"
    elif max(mean(workers_s), *shards_s) * steady.examples_per_s < _SATURATED:
        bottleneck = "waiting"
    elif max(shards_s) > mean(workers_s):
        bottleneck = "a shard"
    else:
        bottleneck = "reading" if example_reading_s > sum(workers_s) / 2 else "workers"

    return Projection(
        active=len(workers),
        batch=mean(batches),
        examples_per_s=steady.examples_per_s,
        workers_us=1e6 * sum(workers_s),
        reading_us=1e6 * example_reading_s,
        shards_us=1e6 * sum(shards_s),
        busiest_shard_us=1e6 * max(shards_s),
        shard_skew=max(shards_s) / median(shards_s),
        frames=requests / len(shards) / len(batches),
        bytes_per_example=sum(transfer.size_bytes for transfer in transfers) / examples,
        busiest_link=link,
        busiest_link_gbit_s=8e-9 * link_bytes / examples * steady.examples_per_s,
        bottleneck=bottleneck,
    )


def _worker_costs_s(schedule: Schedule, workers: set[str], steady: SteadyState) -> list[float]:
    """Return each worker's CPU time per example of the job, in the steady state."""
    costs_s = dict.fromkeys(workers, 0.0)
    for work in schedule.work:
        if work.process in workers and steady.began_s < work.ended_s <= steady.ended_s:
            costs_s[work.process] += work.cpu_s / steady.examples
    return list(costs_s.values())


def _shard_costs_s(
    schedule: Schedule, shards: set[str], began_s: float, examples: int
) -> list[float]:
    """Return each shard's CPU time per example, as if all its steps cost as much as those after `began_s`.

    A shard works in bursts, so its CPU time in a short period would depend on where that period ends.
    """
    late_s = dict.fromkeys(shards, 0.0)
    for work in schedule.work:
        if work.process in shards and work.ended_s > began_s:
            late_s[work.process] += work.cpu_s

    steps: Counter[str] = Counter()
    late_steps: Counter[str] = Counter()
    for thread, spans in schedule.spans.items():
        steps[thread.process] += len(spans)
        late_steps[thread.process] += sum(span.ended_s > began_s for span in spans)
    return [late_s[shard] * steps[shard] / late_steps[shard] / examples for shard in shards]


def _with_background(recording: Recording) -> Trace:
    """Add the untraced threads' CPU time to the measured steps. Steps without CPU time only carry events."""
    trace = {}
    for thread, steps in recording.trace.items():
        added_s = recording.background_s.get(thread.process, 0.0)
        trace[thread] = [
            step._replace(cpu_s=step.cpu_s + added_s) if step.cpu_s else step for step in steps
        ]
    return trace


def _staggered(timers: Sequence[Timer]) -> list[Timer]:
    """Give the timers different phases, as they have in a long run, and split up the rare ones."""
    staggered = []
    for number, timer in enumerate(timers, 1):
        interval_s = min(timer.interval_s, _LONGEST_INTERVAL_S)
        cpu_s = timer.cpu_s * interval_s / timer.interval_s
        first_s = interval_s * (number * _GOLDEN_RATIO % 1)
        staggered.append(Timer(timer.process, cpu_s, interval_s, first_s))
    return staggered


def _repeated_reports(trace: Trace, schedule: Schedule, report_s: dict[str, float]) -> list[Timer]:
    """Return timers for the polls and the keep-alive reports that the workers would have sent in this schedule."""
    repeats: Counter[str] = Counter()
    reports = defaultdict(list)
    for thread, steps in trace.items():
        for step, span in zip(steps, schedule.spans[thread], strict=True):
            if step.poll_s is not None:
                repeats[thread.process] += int((span.ready_s - span.waiting_s) / step.poll_s)
                reports[thread.process].append(span)

    for worker, spans in reports.items():
        for earlier, later in pairwise(sorted(spans)):
            repeats[worker] += max(int((later.waiting_s - earlier.ready_s) / KEEP_ALIVE_S), 0)

    # The only process that has served reports, and not sent them, is the shard that keeps the windows.
    repeats.update(dict.fromkeys(report_s.keys() - reports.keys(), repeats.total()))
    return [
        Timer(process, report_s[process], schedule.elapsed_s / number)
        for process, number in repeats.items()
        if number
    ]


def _busiest_link(transfers: Sequence[Transfer]) -> tuple[str, int]:
    """Return the name and the bytes of the link that carries the most in one direction."""
    links: Counter[str] = Counter()
    for transfer in transfers:
        links[f"from {transfer.sender}"] += transfer.size_bytes
        links[f"to {transfer.receiver}"] += transfer.size_bytes
    return links.most_common(1)[0]
