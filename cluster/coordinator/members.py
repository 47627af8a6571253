"""Members: workers and replicas as they reported last, and what all workers have counted together."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from operator import is_not
from typing import TYPE_CHECKING

from trilith.base.stopwatch import Attention
from trilith.cluster.coordinator.pace import metrics_age_s
from trilith.worker.merging import merge_states

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.clock import Clock
    from trilith.ps.stream import Positions
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.worker.heartbeat import WorkerHeartbeat
    from trilith.worker.state import WorkerState


@dataclass(frozen=True, slots=True)
class _Merged:
    """The sum of some states, which were the latest ones at at_s."""

    states: list[WorkerState]
    state: WorkerState | None
    at_s: float


@dataclass(slots=True)
class _Counting:
    """What goes into the state of the whole job.

    carried: of the checkpoint, and of assignments that have ended. last: what each worker has last
    said of its assignment. since: assignments below this generation have no part in it: what they did
    has been taken back, or is in `carried` already. merged: the latest result of Members.merged().
    """

    carried: WorkerState | None = None
    since: int = 0
    counted: Positions = field(default_factory=dict)
    last: dict[int, WorkerHeartbeat] = field(default_factory=dict)
    merged: _Merged | None = None

    def states(self) -> list[WorkerState]:
        reported = [self.carried, *(report.state for report in self.last.values())]
        return [state for state in reported if state is not None]


# Who has said nothing for longer is gone, or will be told what it missed once it is back.
HEARD_WITHIN_S = 10.0
# Reports come, and are asked for, more often.
_LOOK_S = 2.0


class Members:
    """Takes reports, and keeps what outlasts them. Safe to use from several threads."""

    def __init__(self, clock: Clock) -> None:
        self._changed = threading.Condition()
        # While this process stood still, nobody could tell it anything.
        self._attention = Attention(clock, _LOOK_S)
        # The latest of each, and when it came.
        self._workers: dict[int, tuple[WorkerHeartbeat, float]] = {}
        self._replicas: dict[int, tuple[ReplicaHeartbeat, float]] = {}
        self._counting = _Counting()
        # Taken before _changed. Heartbeats do not wait for a merge.
        self._merging = threading.Lock()

    def reset(self, carried: WorkerState | None, since: int) -> None:
        """From now on: this state, and what is done under assignments of a generation from `since` on."""
        with self._changed:
            self._counting = _Counting(carried, since)

    def note(self, report: WorkerHeartbeat) -> None:
        """A worker has said how it stands."""
        with self._changed:
            self._workers[report.worker] = (report, self._attention.look())
            self._count(report)
            self._changed.notify_all()

    def note_replica(self, report: ReplicaHeartbeat) -> None:
        """A replica has."""
        with self._changed:
            self._replicas[report.replica] = (report, self._attention.look())
            self._changed.notify_all()

    def worker(self, number: int) -> WorkerHeartbeat | None:
        """What a worker has last said; None: nothing yet."""
        heard = self._workers.get(number)
        return None if heard is None else heard[0]

    def heard_within(self, seconds: float) -> dict[int, WorkerHeartbeat]:
        """Return the latest heartbeat of each worker that has sent one in so many seconds."""
        with self._changed:
            since_s = self._attention.look() - seconds
            return {n: report for n, (report, at_s) in self._workers.items() if at_s >= since_s}

    def workers(self) -> dict[int, WorkerHeartbeat]:
        """The latest of each, by number."""
        with self._changed:
            return {number: report for number, (report, _) in sorted(self._workers.items())}

    def replicas(self, within_s: float | None = None) -> list[ReplicaHeartbeat]:
        """The latest of each, by number; within_s: of those that were heard of in so long."""
        with self._changed:
            now_s = self._attention.look()
            return [
                report
                for _, (report, at_s) in sorted(self._replicas.items())
                if within_s is None or now_s - at_s <= within_s
            ]

    def silent(self) -> dict[str, str]:
        """Those that have said nothing for too long, in words, by name."""
        with self._changed:
            now_s = self._attention.look()
            heard_s = {f"worker-{number}": at_s for number, (_, at_s) in self._workers.items()}
            heard_s |= {f"replica-{number}": at_s for number, (_, at_s) in self._replicas.items()}
        return {
            name: f"not heard of for {now_s - at_s:.0f} s"
            for name, at_s in heard_s.items()
            if now_s - at_s > HEARD_WITHIN_S
        }

    def merged(self) -> WorkerState | None:
        """The state of the whole job, as far as it was reported; None: nothing is known of it."""
        with self._merging:
            with self._changed:
                counting, now_s = self._counting, self._attention.look()
                states, known = counting.states(), counting.merged
            is_known = (
                known is not None
                and len(states) == len(known.states)
                and not any(map(is_not, states, known.states))
            )
            state = known.state if known is not None and is_known else merge_states(states)
            counting.merged = _Merged(states, state, now_s)
        return state

    def recently_merged(self) -> WorkerState | None:
        """Return merged(), or a recent result of it while many workers train. For a status, never for a checkpoint."""
        with self._changed:
            known, reports = self._counting.merged, self._counting.last.values()
            if (
                known is not None
                and self._attention.look() - known.at_s < metrics_age_s(len(reports))
                and any(report.phase == "learning" for report in reports)
            ):
                return known.state
        return self.merged()

    def states(self) -> list[WorkerState]:
        """Return the states that merged() would add up."""
        with self._changed:
            return self._counting.states()

    @property
    def counted(self) -> Positions:
        """By partition, up to where workers have counted since reset(): a copy."""
        with self._changed:
            return dict(self._counting.counted)

    def wait_counted(self, positions: Mapping[str, int], timeout_s: float) -> bool:
        """Wait until what is reported has counted up to these positions; False: not in time."""

        def has_counted() -> bool:
            counted = self._counting.counted
            return all(counted.get(p, 0) >= at for p, at in positions.items())

        with self._changed:
            return self._changed.wait_for(has_counted, timeout_s)

    def wait_for_heartbeat(self, timeout_s: float) -> None:
        """Wait until anybody reports, or for so long."""
        with self._changed:
            self._changed.wait(timeout_s)

    def wait_for(self, holds: Callable[[], bool], timeout_s: float) -> bool:
        """Wait for reports until something holds; False: it did not in time."""
        with self._changed:
            return self._changed.wait_for(holds, timeout_s)

    def _count(self, report: WorkerHeartbeat) -> None:
        counting = self._counting
        if report.generation is None or report.generation < counting.since:
            return
        before = counting.last.get(report.worker)
        is_new = before is None or _assignment(before) != _assignment(report)
        # A report of an assignment that has ended, come late: its state is carried already.
        if is_new and before is not None and (before.generation or 0) > report.generation:
            return
        if is_new and report.continues:
            # Its state has in it all that anybody counted before.
            counting.carried, counting.since = None, report.generation
            counting.last.clear()
        elif is_new and before is not None:
            states = [s for s in (counting.carried, before.state) if s is not None]
            counting.carried = merge_states(states)
        counting.last[report.worker] = report
        counted = counting.counted
        counted |= {name: at for name, at in report.counted.items() if at > counted.get(name, -1)}


def _assignment(report: WorkerHeartbeat) -> tuple[str, int | None]:
    return report.process, report.generation
