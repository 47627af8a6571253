"""Project how much faster a job would train if each worker and each shard had its own core.

    python -m benchmarks.scaling --plot scaling.png               six default jobs, up to 32 workers
    python -m benchmarks.scaling --jobs init --shapes 1x1 8x4 --layout one-file --rate 100
    python -m benchmarks.scaling --jobs ranker --shapes 1x1 8x4            DeepFM with 400 features
    python -m benchmarks.scaling --jobs torch --shapes 1x1 8x4 --link 10   a PyTorch ranker, at 10 Gbit/s
    python -m benchmarks.scaling --jobs feed --shapes 4x4 --slow 10        validate the replay
    python -m benchmarks.scaling --job-file job.yaml --after 2000000       use your own job and log

Real workers and shard servers train over loopback, and record their CPU time between waits. A replay then schedules
that work on one core per process, and gives the speed of its steady state. It counts gRPC's threads and the workers'
reports. Each process has its own link, and each message takes 50 µs more. The replay omits startup, checkpoints,
replicas and Ray itself. benchmarks/scaling/projection.py explains the method, which needs Linux.

`init` and `slates` are the jobs that `trilith init` writes. `torch` has 2.7 million dense weights, and needs PyTorch.

Default jobs count as mature, so they have full batches. Your own job keeps its real age, and uses a temporary store.
Its active workers are fixed: those that the coordinator allows in the middle of the run, at the log's mean rate.

The bottleneck is `a shard` or `workers`, whichever is busier, or `waiting` if both are idle for 30% of the time.
It is `reading` if that takes most of the workers' CPU time, and `the network` if that costs a fifth of the speed.

With --slow, each process sleeps as if it had its own slow core, and the whole run is compared with its replay.
Choose at least twice the number of processes per idle core.
"""

from __future__ import annotations

import argparse
import json
import math
import re
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks.harness import check_installed, notify
from benchmarks.interactions import EVENTS_PER_S
from benchmarks.scaling import report
from benchmarks.scaling.jobs import JOBS, LAYOUTS, USUAL_JOBS, LogOptions, prepare, run_trilith
from benchmarks.scaling.measurement import LINK_GBIT_S, MATURE_EXAMPLES, Shape, Subject
from benchmarks.scaling.processes import use_one_heap
from benchmarks.scaling.replay import TraceError
from tests.home import use_temporary_home
from trilith.base.errors import TrilithError

_SHAPES = "1x1 2x2 4x4 8x4 16x8 32x16"


def _shape(text: str) -> Shape:
    if not re.fullmatch(r"[1-9]\d*x[1-9]\d*", text):
        raise argparse.ArgumentTypeError(f"{text} is not WORKERSxSHARDS, such as 8x4")
    return Shape(*map(int, text.split("x")))


def _positive(kind: type[float], text: str) -> float:
    try:
        if 0 < kind(text) < math.inf:
            return kind(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text} is not a positive {kind.__name__}")


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.scaling",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add, count, number = parser.add_argument, partial(_positive, int), partial(_positive, float)
    add("--shapes", nargs="+", type=_shape, help=f"workers x shards, baseline first ({_SHAPES})")
    add("--rounds", type=count, default=1, help="report the median of this many runs (1)")
    add("--batch-size", type=count, help="train.batch_size (the job's)")
    add("--link", type=number, default=LINK_GBIT_S, help="Gbit/s of each process (%(default)g)")
    add("--slow", type=number, metavar="FACTOR", help="validate the replay with slowed processes")
    add("--quick", action="store_true", help="run a smoke test: the feed, at 1x1 and 2x2")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    add("--plot", type=Path, metavar="FILE", help="write the plot to this PNG or SVG file")
    add = parser.add_argument_group("default jobs").add_argument
    synthetic = [
        add("--jobs", nargs="+", choices=JOBS, metavar="JOB", help=" ".join(JOBS)),
        add("--layout", choices=LAYOUTS, default=LAYOUTS[0], help="the log's files (%(default)s)"),
        add("--format", choices=("parquet", "csv"), default="parquet", help="(%(default)s)"),
        add("--rate", type=number, default=EVENTS_PER_S, help="examples per second (%(default)s)"),
        add("--length", type=number, default=1.0, help="a factor on the log's size, up to 4 (1)"),
        add("--folder", type=Path, help="keep the prepared jobs here, for one command at a time"),
    ]
    add = parser.add_argument_group("your own job").add_argument
    add("--job-file", type=Path, metavar="FILE", help="a job with a finite log")
    add("--after", type=count, metavar="EXAMPLES", help="measure the examples after these")
    options = parser.parse_args()
    if (options.job_file is None) != (options.after is None):
        parser.error("--job-file and --after need each other")
    for option in synthetic:
        if options.job_file and getattr(options, option.dest) != option.default:
            parser.error(f"--{option.dest} does not apply to --job-file")
    options.jobs = options.jobs or (["feed"] if options.quick else USUAL_JOBS)
    shapes = [*map(_shape, _SHAPES.split())]
    options.shapes = options.shapes or (shapes[:2] if options.quick else shapes)
    return options


def _prepare_subject(name: str, folder: Path, options: argparse.Namespace) -> Subject:
    if options.job_file is None:
        folder /= f"{name}-{options.format}"
        prepare(name, options.format, folder)
        log = LogOptions(options.layout, options.format, options.rate, options.length)
        return Subject(
            folder / "job.yaml",
            folder / "store",
            options.batch_size,
            log,
            added_age=MATURE_EXAMPLES,
        )
    subject = Subject(options.job_file, folder / "store", options.batch_size, age=options.after)
    subject.plan(options.shapes[0])  # rejects an unsuitable job before it trains
    limit = "--max-examples", options.after
    run_trilith("train", subject.file, "--store", subject.store, "--no-report", *limit)
    return subject


def _measure_job(name: str, folder: Path, options: argparse.Namespace) -> list[report.Row]:
    """Alternate between the shapes, and return the median run of each."""
    notify(f"{name}: preparing")
    subject = _prepare_subject(name, folder, options)
    runs: dict[Shape, list[report.Row]] = {shape: [] for shape in options.shapes}
    for shape in list(runs) * options.rounds:
        print(f"{name} {shape.workers}x{shape.shards}: ", end="", flush=True)
        runs[shape].append(subject.measure(shape, options.slow, options.link))
        notify(report.describe(runs[shape][-1]))
    middle = (options.rounds - 1) // 2
    rows = [sorted(rows, key=lambda row: row["examples_per_s"])[middle] for rows in runs.values()]
    return [row | {"speedup": row["examples_per_s"] / rows[0]["examples_per_s"]} for row in rows]


def main() -> None:
    """Run the benchmark."""
    use_one_heap()
    options = _parse_options()
    check_installed(["matplotlib"] if options.plot else [])
    check_installed(["torch"] if "torch" in options.jobs else [])
    for file in filter(None, (options.json, options.plot)):
        file.parent.mkdir(parents=True, exist_ok=True)
    use_temporary_home()
    results: report.Results = {}
    with tempfile.TemporaryDirectory(prefix="trilith-") as temporary:
        folder = Path(options.folder or temporary).resolve()
        for name in [options.job_file.stem] if options.job_file else options.jobs:
            try:
                results[name] = _measure_job(name, folder, options)
            except (TraceError, TrilithError) as error:
                sys.exit(f"error: {error}")
            if options.json:
                options.json.write_text(json.dumps(results, indent=2) + "\n")
    notify(f"\nProjected speed-up with one core per process:\n\n{report.table(results)}")
    if options.plot:
        report.plot(results, options.plot)


if __name__ == "__main__":
    main()
