"""Measure the goodput of an overloaded Predict server.

    python -m benchmarks.overload [--quick] [--json FILE]

The server is that of benchmarks.predict: DeepFM, 100 candidates, 30 features. Eight closed-loop clients first measure its
capacity. Open-loop requests then arrive randomly at one, two and four times that rate. A response counts if it arrives
within 200 ms of its scheduled request time. With two or more cores, the server gets a dedicated core.

overload_4x_goodput: on-time responses at fourfold overload, relative to capacity.
overload_4x_sent_twice_goodput: the same if clients resend rejected streams once, as gRPC does by default.
PredictClient tries another server instead.
overload_4x_sent: the achieved request rate relative to the target. A value below 1 means that the client was too slow.
refusal_p50_ms: the median latency of a rejection at fourfold overload.
"""

from __future__ import annotations

import os
from contextlib import closing

import numpy as np

from benchmarks.harness import finish, median, notify, parse_options
from benchmarks.http2_load import Connection
from benchmarks.predict import METHOD, Server, closed_loop, make_requests

CALLERS = 8
DEADLINE_S = 0.2


def _start_pinned_server() -> tuple[Server, bool]:
    """The server, and whether there are enough cores for that."""
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if len(cores) < 2:
        return Server("deepfm"), False
    os.sched_setaffinity(0, cores[:1])
    server = Server("deepfm")  # a child process, which keeps to the core
    os.sched_setaffinity(0, cores[1:])
    return server, True


def main() -> None:
    """Run all, and print the figures."""
    options = parse_options(__doc__ or "")
    turns, turn_s = (1, 2.0) if options.quick else (5, 5.0)
    requests, _ = make_requests()
    server, has_own_core = _start_pinned_server()
    served: list[float] = []
    sent: list[float] = []
    rejections: list[float] = []
    goodput: dict[str, list[float]] = {}
    rng = np.random.default_rng(5)

    def connected(*, sends_again: bool = False) -> closing[Connection]:
        return closing(
            Connection(
                int(server.port),
                METHOD,
                requests,
                DEADLINE_S,
                sends_again=sends_again,
                never_sleeps=has_own_core,
            )
        )

    try:
        closed_loop(server, requests, CALLERS, 1.0)
        for _ in range(turns):
            with connected() as connection:
                served.append(connection.closed_loop(CALLERS, turn_s / 2))
            for load, is_twice in ((1, False), (2, False), (4, False), (4, True)):
                per_s = load * served[-1]
                due = np.cumsum(rng.exponential(1 / per_s, round(2 * per_s * turn_s)))
                with connected(sends_again=is_twice) as connection:
                    outcome, rate = connection.open_loop(iter(due.tolist()), turn_s)
                name = f"overload_{load}x{'_sent_twice' if is_twice else ''}_goodput"
                goodput.setdefault(name, []).append(outcome.within / turn_s / served[-1])
                notify(
                    f"{name}: {load} x {served[-1]:,.0f}/s, sent {rate:,.0f}/s, {dict(outcome.ends)}"
                )
                if load == 4 and not is_twice:
                    sent.append(rate / per_s)
                    rejections += outcome.rejected_s
    finally:
        server.close()
    finish(
        options,
        {
            "served_per_s": median(served),
            **{name: median(found) for name, found in goodput.items()},
            "overload_4x_sent": median(sent),
            "refusal_p50_ms": median(rejections) * 1e3 if rejections else 0.0,
        },
    )


if __name__ == "__main__":
    main()
