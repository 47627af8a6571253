"""Compare the performance of single-process jobs between the working tree and another commit.

    python -m benchmarks.local --against REV [--pairs N] [--checkout FOLDER] [--quick] [--json FILE]

Each run is a separate process with precompiled kernels. The data is a synthetic click log in two Arrow files, with 26
categorical and 13 integer fields. The two trees alternate, and each metric is the median ratio within pairs of runs,
so background load affects both sides equally.

local_vs_before_*: examples/s relative to the other commit, from `trilith train --json`; higher is faster. The jobs are:
    lr                     per-example logistic regression, with all 39 fields as IDs
    fm_batch_8             a factorization machine with two fields, dimension 16, batches of 8
    deepfm                 26 fields of dimension 16, 13 numbers, MLP 256-128, batches of 4,096
    deepfm_store_replicas  the same under `trilith serve`, with a checkpoint every second and two replicas;
                           the rate comes from two mid-stream polls of the admin service
whole_vs_before_*: the same, including process startup and exit.
start_vs_before: relative wall time of a job with 1,000 examples; lower is faster.
peak_memory_vs_before_*: relative peak resident memory; lower is better.
two_workers_vs_one_*: speedup from train.workers: 2 in this tree, for deepfm and for logistic regression in
batches of 4,096. It is omitted if the job file has no such key.
statistics_vs_none: speed of deepfm with 12 statistics relative to none, in this tree.
"""

from __future__ import annotations

import argparse
import json
import shutil
import socket
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness import Options, finish, median, notify
from benchmarks.other_tree import TIMEOUT_S, ChildError, Tree, TreeError, this_tree, tree_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import pyarrow as pa

    from benchmarks.harness import Figures

PARTITIONS = 2
FIRST_POSITIONS = 20_000
# Of the stream of a job that serves: its rate is taken from here to the last count before its end.
FROM_SHARE = 0.1
# A running job publishes a count twice a second, and a rate takes several.
LEAST_SERVED = 150_000

JOB = """\
job: bench-local
source: {{format: arrow, path: "{log}/log-*.arrow"}}
event_time: {{column: event_ts_us, unit: us}}
label: {{column: click}}
features:
{features}
model: {model}
tables:
  default:
    optimizer: {optimizer}
    initializer: {{kind: {initializer}}}
train: {{{train}, metrics: {{window: null}}}}
"""
SERVED = """\
serve: {{replicas: 2, listen: "127.0.0.1:0", sync_interval: 1s}}
store: {{url: "{store}", commit_every: 1s}}
admin: {{listen: "127.0.0.1:{port}"}}
"""
# Of each: views and clicks, their rate, its age, and the time since the last of both.
DOZEN = "statistics: {of: [C1, C2], windows: [1d]}\n"
TINY = """\
job: bench-start
source: {format: synthetic, records: 1_000}
features:
  - {name: user, kind: categorical, column: user_id}
  - {name: item, kind: categorical, column: item_id}
model: {kind: fm, dim: 8}
"""
NUMBERS = '  - {name: "I{1..13}", kind: numeric, transform: log1p}'
CATEGORIES = '  - {name: "C{1..26}", kind: categorical}'
NUMBERS_AS_IDS = '  - {name: "I{1..13}", kind: categorical}'
TWO_FIELDS = '  - {name: "C{19..20}", kind: categorical}'

# Asks a job how far it is until it has learned all; prints (seconds, examples) of every new count.
WATCH = """\
import json, sys, time
from {admin}.client import AdminClient
from {errors} import PsError
counts = []
with AdminClient(sys.argv[1]) as client:
    while not counts or counts[-1][1] < int(sys.argv[2]):
        try:
            examples = client.status().examples
        except PsError:
            pass  # it does not listen yet
        else:
            if examples and (not counts or examples != counts[-1][1]):
                counts.append((time.perf_counter(), examples))
        time.sleep(0.02)
print(json.dumps(counts))
"""


@dataclass(frozen=True)
class Load:
    """A job over the log. positions: of the stream, from its beginning, that a run learns from."""

    name: str
    positions: int
    features: tuple[str, ...]
    model: str
    optimizer: str
    train: str
    served: bool = False

    def text(self, log: Path, *, workers: int | None = None) -> str:
        """The job file; Tree.write_job() spells its keys."""
        return JOB.format(
            log=log,
            features="\n".join(self.features),
            model=self.model,
            optimizer=self.optimizer,
            initializer="zeros" if "logistic" in self.model else "normal, scale: 0.01",
            train=self.train
            if workers is None
            else f"{self.train}, workers: {workers}, active_workers: all",
        )


@dataclass(frozen=True)
class Run:
    """One run of a process."""

    examples_per_s: float
    wall_s: float
    peak_bytes: int


FTRL = "{kind: ftrl, alpha: 0.1, beta: 1.0, l1: 0.0, l2: 0.0}"
ADAGRAD = "{kind: adagrad, learning_rate: 0.05}"
DEEPFM = "{kind: deepfm, dim: 16, hidden: [256, 128]}"


def loads(records: int) -> list[Load]:
    """What is compared between the trees. records: how many the log has."""
    by_field = (CATEGORIES, NUMBERS_AS_IDS)
    deepfm = ((CATEGORIES, NUMBERS), DEEPFM, ADAGRAD, "batch_size: 4096")
    return [
        Load("lr", records, by_field, "{kind: logistic}", FTRL, "grain: example, batch_size: 8192"),
        Load(
            "fm_batch_8", records // 16, (TWO_FIELDS,), "{kind: fm, dim: 16}", FTRL, "batch_size: 8"
        ),
        Load("deepfm", records // 5, *deepfm),
        Load("deepfm_store_replicas", max(records // 5, LEAST_SERVED), *deepfm, served=True),
    ]


def loads_of_workers(records: int) -> list[Load]:
    """What is compared between one worker and two."""
    by_field = (CATEGORIES, NUMBERS_AS_IDS)
    return [
        next(load for load in loads(records) if load.name == "deepfm"),
        Load("lr_batch", records, by_field, "{kind: logistic}", FTRL, "batch_size: 4096"),
    ]


def write_log(folder: Path, records: int) -> None:
    """The click log. In a process of its own: this one has to stay small (Child.finish)."""
    import pyarrow as pa

    from trilith.ingest.sources.datasets.synthetic import WideStreamSpec, WideSyntheticClicks

    spec = WideStreamSpec(records=records, partitions=PARTITIONS)
    source = WideSyntheticClicks(spec)
    for number, partition in enumerate(source.partitions()):
        writer: pa.RecordBatchFileWriter | None = None
        for chunk in source.read(partition, 0):
            columns = with_integer_columns(chunk.columns)
            if writer is None:
                writer = pa.ipc.new_file(str(folder / f"log-{number}.arrow"), columns.schema)
            writer.write_batch(columns)
        if writer is not None:
            writer.close()


def with_integer_columns(columns: pa.RecordBatch) -> pa.RecordBatch:
    """The I columns as the integers they are, so that their values can be ids."""
    import pyarrow as pa

    for at, name in enumerate(columns.schema.names):
        if name.startswith("I"):
            columns = columns.set_column(at, name, columns.column(at).cast(pa.int64()))
    return columns


def train(tree: Tree, folder: Path, text: str, positions: int) -> Run:
    """`trilith train` over so many positions. Raises ChildError."""
    job = tree.write_job(folder / "job.yaml", text)
    finished, metrics = tree.train(job, "--max-examples", str(positions))
    learned = metrics["examples"] / metrics["elapsed_s"]
    return Run(learned, finished.wall_s, finished.peak_bytes)


def serve(tree: Tree, folder: Path, text: str, positions: int) -> Run:
    """`trilith serve` with a new store, until it has learned from so many positions. Raises ChildError."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    store = folder / "store"
    text += SERVED.format(store=store, port=port)
    text = text.replace("train: {", f"train: {{max_examples: {positions}, ")
    job = tree.write_job(folder / "job.yaml", text)
    errors = "ps.errors" if tree.flat else "trilith.base.errors"
    watch = [
        "-c",
        WATCH.format(admin=tree.admin, errors=errors),
        f"127.0.0.1:{port}",
        str(positions),
    ]
    with (
        tree.start(tree.serve_arguments(job), folder / "serve") as server,
        tree.start(watch, folder / "watch") as watcher,
    ):
        deadline_s = time.monotonic() + TIMEOUT_S
        while watcher.runs:
            if not server.runs or time.monotonic() > deadline_s:
                raise ChildError(f"the job did not finish\n{server.said()}")
            time.sleep(0.05)
        counts: list[tuple[float, int]] = json.loads(watcher.finish().stdout)
        finished = server.stop()
    shutil.rmtree(store)
    # A count is published now and then; the last of all at the end, whenever that is.
    middle = [count for count in counts if FROM_SHARE * positions <= count[1] < positions]
    if len(middle) < 2:
        raise ChildError(
            f"{tree.name}: the stream is too short to measure a rate; use more records"
        )
    (begin_s, begin), (end_s, end) = middle[0], middle[-1]
    return Run((end - begin) / (end_s - begin_s), finished.wall_s, finished.peak_bytes)


def run_alternating(
    name: str, pairs: int, first: Callable[[], Run], other: Callable[[], Run]
) -> list[tuple[Run, Run]]:
    """The pairs of runs, one after the other."""
    found = []
    for _ in range(pairs):
        found.append((first(), other()))
        a, b = found[-1]
        notify(
            f"{name}: {a.examples_per_s:,.0f} to {b.examples_per_s:,.0f} examples/s, "
            f"{a.wall_s:.2f} to {b.wall_s:.2f} s, {a.peak_bytes / 1e6:,.0f} to {b.peak_bytes / 1e6:,.0f} MB"
        )
    return found


def ratio(pairs: Sequence[tuple[Run, Run]], value: Callable[[Run], float]) -> float:
    """The median of the ratios within the pairs, the first to the second."""
    return median([value(first) / value(other) for first, other in pairs])


def measure(this: Tree, before: Tree, folder: Path, records: int, pairs: int) -> Figures:
    """All of it."""
    log = folder / "log"
    log.mkdir()
    notify(f"writing {records:,} examples of 39 fields")
    write = f"from pathlib import Path; from benchmarks.local import write_log; write_log(Path({str(log)!r}), {records})"
    this.run(["-c", write])
    for tree in (this, before):
        notify(f"compiling the kernels of {tree.name}")
        train(tree, folder, TINY, 1_000)
        for load in loads(records):
            warm = load.text(log)
            if load.served:
                warm += SERVED.format(store=folder / f"warm-{tree.name}", port=0)
            train(tree, folder, warm, FIRST_POSITIONS)
    metrics: Figures = {"pairs": pairs}
    for load in loads(records):
        run = serve if load.served else train
        both = [
            partial(run, tree, folder, load.text(log), load.positions) for tree in (this, before)
        ]
        found = run_alternating(load.name, pairs, *both)
        metrics[f"local_vs_before_{load.name}"] = ratio(found, lambda run: run.examples_per_s)
        metrics[f"{load.name}_examples_per_s"] = median([run.examples_per_s for run, _ in found])
        metrics[f"whole_vs_before_{load.name}"] = ratio(found, lambda run: 1 / run.wall_s)
        if load.model == DEEPFM:
            memory = ratio(found, lambda run: run.peak_bytes)
            metrics[f"peak_memory_vs_before_{load.name}"] = memory
    both = [partial(train, tree, folder, TINY, 1_000) for tree in (this, before)]
    # Short, so more of them.
    metrics["start_vs_before"] = ratio(
        run_alternating("start", 2 * pairs, *both), lambda run: run.wall_s
    )
    metrics |= two_workers(this, folder, records, pairs)
    return metrics | {"statistics_vs_none": statistics_vs_none(this, folder, records, pairs)}


def statistics_vs_none(this: Tree, folder: Path, records: int, pairs: int) -> float:
    """Examples/s with a dozen statistics, to those without."""
    [load] = [load for load in loads(records) if load.name == "deepfm"]
    plain = load.text(folder / "log")
    both = [partial(train, this, folder, text, load.positions) for text in (plain + DOZEN, plain)]
    run_alternating("statistics, warm-up", 1, *both)
    return ratio(run_alternating("statistics", pairs, *both), lambda run: run.examples_per_s)


def two_workers(this: Tree, folder: Path, records: int, pairs: int) -> Figures:
    """Two workers in one process to one, where job files can say so."""
    metrics: Figures = {}
    for load in loads_of_workers(records):
        name = f"two_workers_vs_one_{load.name}"
        if not this.has_job_key("train", "workers"):
            notify(f"{name}: not available, job files have no train.workers")
            continue
        both = [
            partial(train, this, folder, load.text(folder / "log", workers=n), load.positions)
            for n in (2, 1)
        ]
        run_alternating(f"{load.name}, warm-up", 1, *both)
        metrics[name] = ratio(run_alternating(name, pairs, *both), lambda run: run.examples_per_s)
    return metrics


def parse_options() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--against", required=True, metavar="REV", help="the commit to compare with"
    )
    parser.add_argument(
        "--pairs", type=int, default=5, metavar="N", help="number of runs of each tree (default: 5)"
    )
    parser.add_argument(
        "--checkout",
        type=Path,
        metavar="FOLDER",
        help="directory that keeps the other commit's files and compiled kernels between runs",
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a smaller version as a smoke test; its results are unreliable",
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    return parser.parse_args()


def main() -> None:
    """Run it."""
    given = parse_options()
    records, pairs = (200_000, 1) if given.quick else (1_600_000, given.pairs)
    try:
        with (
            tree_of(given.against, given.checkout) as before,
            tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder,
        ):
            metrics = measure(this_tree(), before, Path(folder), records, pairs)
    except (TreeError, ChildError) as error:
        sys.exit(str(error))
    finish(Options(quick=given.quick, json=given.json), metrics)


if __name__ == "__main__":
    main()
