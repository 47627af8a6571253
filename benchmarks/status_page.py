"""Measure the CPU share of the status page while a job trains at full speed.

python -m benchmarks.status_page
"""

from __future__ import annotations

import argparse
import json
import threading
from pathlib import Path

import psutil

from trilith.base.clock import SystemClock
from trilith.cli.run_setup import build_plan
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job.warmup import warm_up

JOB = Path(__file__).parents[1] / "examples" / "synthetic.yaml"
# What the page's own threads are called.
THREADS = ("status-page", "web")


def spent_s(threads: set[int]) -> tuple[float, float]:
    """Processor time of these threads, and of the whole process."""
    process = psutil.Process()
    found = {thread.id: thread.user_time + thread.system_time for thread in process.threads()}
    whole = process.cpu_times()
    return sum(found.get(thread_id, 0.0) for thread_id in threads), whole.user + whole.system


def measure_cpu_share(seconds: float) -> tuple[float, float]:
    """Of a processor, and of what the process takes."""
    clock = SystemClock()
    threads = {
        thread.native_id or 0 for thread in threading.enumerate() if thread.name.startswith(THREADS)
    }
    (before_s, whole_before_s), began_s = spent_s(threads), clock.monotonic_s()
    threading.Event().wait(seconds)
    after_s, whole_after_s = spent_s(threads)
    own_s = after_s - before_s
    return own_s / (clock.monotonic_s() - began_s), own_s / (whole_after_s - whole_before_s)


def main() -> None:
    """Measure, and print a JSON object."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0)
    seconds = parser.parse_args().seconds
    plan = build_plan(JOB, max_examples=None)
    stop = threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=True, prepare=lambda: warm_up(plan)) as run:
        run.start_servers()
        thread = threading.Thread(target=run.run, args=(stop,))
        thread.start()
        threading.Event().wait(3.0)
        of_a_core, of_the_job = measure_cpu_share(seconds)
        print(json.dumps({"of_a_core": of_a_core, "of_the_job": of_the_job}))
        stop.set()
        thread.join()


if __name__ == "__main__":
    main()
