"""An open-loop load generator, which sends each request on schedule without waiting for earlier responses.

A closed loop would hide server stalls by sending nothing during them. Here latency counts from the time a
request was due, and no request is omitted.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from itertools import count
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.serving.errors import PredictError, PredictTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F64, I64, Bool
    from trilith.base.clock import Clock
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.client import PredictClient

    # Sends the request with this index and timeout, and returns its response. Raises PredictError.
    Request = Callable[[int, float], pb.PredictResponse]

Arrivals = Literal["poisson", "even"]

OK = "OK"
# No calling thread was free before the request's deadline.
UNSENT = "UNSENT"
# The delay between starting the threads and the first request.
_LEAD_S = 0.05
_PROGRESS_S = 0.25


@dataclass(slots=True)
class Recording:
    """The outcomes of n requests, in schedule order. Arrays have shape [n], and times count from the start.

    begun_s, ended_s: NaN until they happen. statuses: OK, UNSENT, a gRPC status name, or "" while pending.
    had_caller: Whether a thread was free when the request was due. sent_us: The client's send time.
    newest_event_ts_us: The server's newest event time. epochs: The most lagging shard's model version.
    models: Responses by model. unknown_ids: IDs without an embedding. faults: The first error per status.
    cpu_s: This process's CPU time. ended_at_s: When the last request completed.
    """

    due_s: F64
    begun_s: F64 = field(init=False)
    ended_s: F64 = field(init=False)
    statuses: list[str] = field(init=False)
    had_caller: Bool = field(init=False)
    staleness_s: F64 = field(init=False)
    newest_event_ts_us: I64 = field(init=False)
    sent_us: I64 = field(init=False)
    epochs: I64 = field(init=False)
    models: Counter[str] = field(default_factory=Counter)
    unknown_ids: int = 0
    faults: dict[str, str] = field(default_factory=dict)
    cpu_s: float = 0.0
    ended_at_s: float = 0.0

    def __post_init__(self) -> None:
        n = len(self.due_s)
        self.begun_s = np.full(n, np.nan)
        self.ended_s = np.full(n, np.nan)
        self.statuses = [""] * n
        self.had_caller = np.zeros(n, dtype=np.bool_)
        self.staleness_s = np.full(n, np.nan)
        self.newest_event_ts_us, self.sent_us, self.epochs = np.zeros((3, n), dtype=np.int64)


@dataclass(frozen=True, slots=True)
class LoadSettings:
    """The settings of a load test.

    deadline_s: Counts from when a request is due. callers: The maximum number of requests in flight.
    arrivals: "poisson" (like independent users) or "even".
    """

    rate_per_s: float
    duration_s: float = 10.0
    deadline_s: float = 1.0
    callers: int = 64
    arrivals: Arrivals = "poisson"
    seed: int = 0


def run_load_test(
    client: PredictClient,
    requests: Sequence[pb.PredictRequest],
    settings: LoadSettings,
    *,
    clock: Clock,
    stop: threading.Event | None = None,
    on_progress: Callable[[float, Recording], object] = lambda *_: None,
) -> Recording:
    """Run a load test that cycles through the prebuilt `requests` (at least one). See OpenLoop.run."""

    def send_request(number: int, timeout_s: float) -> pb.PredictResponse:
        return client.send(requests[number % len(requests)], timeout_s=timeout_s)

    due_s = request_send_times(settings, np.random.default_rng(settings.seed))
    loop = OpenLoop(
        send_request, due_s, callers=settings.callers, deadline_s=settings.deadline_s, clock=clock
    )
    return loop.run(stop or threading.Event(), on_progress)


def request_send_times(settings: LoadSettings, rng: np.random.Generator) -> F64:
    """Return the requests' due times: at least one, ascending, from 0 to duration_s."""
    expected = settings.rate_per_s * settings.duration_s
    if settings.arrivals == "even":
        return np.arange(max(1, round(expected))) / settings.rate_per_s
    # Given their number, the arrivals of a Poisson process are uniform (Kingman 1993, 2.4).
    return np.sort(rng.uniform(0.0, settings.duration_s, max(1, int(rng.poisson(expected)))))


class OpenLoop:
    """A pool of threads that sends each request when it is due. Each thread has one request in flight.

    A thread takes the next request number with the atomic next() of a counter, and alone writes that request's entries
    in the recording's arrays. `_lock` guards the recording's shared totals. `on_progress` reads without the lock.
    """

    def __init__(
        self, ask: Request, due_s: F64, *, callers: int, deadline_s: float, clock: Clock
    ) -> None:
        """Set up the load test. `due_s` holds each request's scheduled send time in seconds, ascending."""
        self.recording = Recording(due_s)
        self._request = ask
        self._due_s = due_s.tolist()
        self._callers = callers
        self._deadline_s = deadline_s
        self._clock = clock
        self._request_numbers = count()
        self._lock = threading.Lock()
        self._began_s = 0.0

    def run(
        self,
        stop: threading.Event,
        on_progress: Callable[[float, Recording], object] = lambda *_: None,
    ) -> Recording:
        """Send the requests until `stop` is set, and return when none is in flight.

        `on_progress` receives the elapsed seconds and the recording several times a second.
        """
        self._began_s = self._clock.monotonic_s() + _LEAD_S
        cpu_before_s = _cpu_s()
        thread_count = min(self._callers, len(self._due_s))
        with ThreadPoolExecutor(thread_count, thread_name_prefix="caller") as threads:
            callers = [threads.submit(self._send_loop, stop) for _ in range(thread_count)]
            while wait(callers, _PROGRESS_S).not_done:
                on_progress(self._elapsed_s(), self.recording)
        for caller in callers:
            caller.result()
        self.recording.cpu_s = _cpu_s() - cpu_before_s
        self.recording.ended_at_s = self._elapsed_s()
        return self.recording

    def _elapsed_s(self) -> float:
        return self._clock.monotonic_s() - self._began_s

    def _send_loop(self, stop: threading.Event) -> None:
        recording = self.recording
        while not stop.is_set():
            number = next(self._request_numbers)
            if number >= len(self._due_s):
                return

            due_s = self._due_s[number]
            wait_s = due_s - self._elapsed_s()
            if wait_s > 0.0:
                recording.had_caller[number] = True
                if stop.wait(wait_s):
                    return

            begun_s = self._elapsed_s()
            left_s = due_s + self._deadline_s - begun_s
            if left_s <= 0.0:
                recording.ended_s[number] = begun_s
                recording.statuses[number] = UNSENT
                continue

            recording.begun_s[number] = begun_s
            recording.sent_us[number] = self._clock.now_us()
            try:
                response = self._request(number, left_s)
            except PredictError as error:
                recording.ended_s[number] = self._elapsed_s()
                recording.statuses[number] = error.status
                with self._lock:
                    recording.faults.setdefault(error.status, str(error))
            else:
                recording.ended_s[number] = ended_s = self._elapsed_s()
                # gRPC enforces deadlines slightly late.
                in_time = ended_s <= due_s + self._deadline_s
                recording.statuses[number] = OK if in_time else PredictTimeoutError.status
                self._record_response(number, response)

    def _record_response(self, number: int, response: pb.PredictResponse) -> None:
        recording = self.recording
        recording.staleness_s[number] = response.staleness_s
        recording.newest_event_ts_us[number] = response.newest_event_ts_us
        recording.epochs[number] = min(
            (shard.epoch for shard in response.version.shards), default=0
        )
        with self._lock:
            recording.models[response.version.model] += 1
            recording.unknown_ids += sum(response.unknown_fids.values())


def _cpu_s() -> float:
    spent = os.times()
    return spent.user + spent.system
