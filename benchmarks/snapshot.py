"""Measure the cost of checkpointing every second, of compaction and of restoring.

    python -m benchmarks.snapshot [--quick] [--json FILE]

One shard holds 5 M AdaGrad rows of dimension 16. DeepFM trains on one thread, with 26 Zipf-distributed ID fields, 13 numbers
and batches of 4,096. As in a single-process job, the coordinator seals, commits and compacts in the background.
Rounds with and without checkpoints alternate. The job has no replicas, so only checkpoints seal epochs.
Compaction is compared with copying the same files,
and restoring with np.fromfile, all from the page cache.

longest_pause_ms: the extra time of the slowest batch while checkpointing, in any round (*_median_ms: in the median round).
unsaved_pause_ms: the same without checkpoints, which shows the machine's own noise.
added_pause_ms: the first minus the second, as the median over the rounds. This is the pause that checkpoints add.
longest_wait_ms: the longest time for which the training thread did not run during one batch, while checkpointing.
longest_block_ms, unsaved_block_ms: the same, with and without checkpoints, but excluding waits for a free core. The rest is
mostly waiting for a lock, the GIL or the hypervisor.
"""

from __future__ import annotations

import gc
import os
import sys
import tempfile
import time
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import numpy as np

from benchmarks.click_load import BATCH, Stream, deepfm, fill, plan_of, running_job, shard_spec
from benchmarks.harness import finish, median, notify, parse_options, seconds
from trilith.base.clock import SystemClock
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.job.warmup import warm_up
from trilith.ps.store.formats.block_file import read_block
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.names import BLOCKS, base_name, block_name, parse_cursor
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import restore_shards
from trilith.worker.learning.learners import BatchLearner
from trilith.worker.metrics.stages import StageTimer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from benchmarks.click_load import SavedJob
    from benchmarks.harness import Figures
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.worker.learning.learners import Ready

# A compaction begins and ends within every turn with saving: about as often as a job's own share of
# block bytes to base bytes would have it.
COMPACT_EPOCHS = 7
NEVER = 1 << 30


@dataclass(slots=True)
class Seen:
    """What one turn of training showed."""

    elapsed_s: float = 0.0
    batches_s: list[float] = field(default_factory=list)
    longest_wait_s: float = 0.0
    longest_block_s: float = 0.0

    @property
    def examples_per_s(self) -> float:
        return len(self.batches_s) * BATCH / self.elapsed_s


def queued_s() -> float:
    """Return the total time for which this thread was ready to run but had no core."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def learn(learner: BatchLearner, stream: Iterator[Ready], turn_s: float) -> Seen:
    """Train for turn_s seconds."""
    seen = Seen()
    begin = now = time.perf_counter()
    while now - begin < turn_s:
        stood_s, ran_s, before = queued_s(), time.thread_time(), time.perf_counter()
        learner.enqueue(next(stream))
        learner.train_next()
        learner.collect()
        now = time.perf_counter()
        seen.batches_s.append(now - before)
        wait_s = now - before - (time.thread_time() - ran_s)
        seen.longest_wait_s = max(seen.longest_wait_s, wait_s)
        seen.longest_block_s = max(seen.longest_block_s, wait_s - (queued_s() - stood_s))
    seen.elapsed_s = now - begin
    return seen


def train_while_sealing(
    job: SavedJob, location: Location, rows: int, turn_s: float, rounds: int, metrics: Figures
) -> None:
    """Turns with and without saving."""
    learner = BatchLearner(deepfm(), job.client, 0, StageTimer(SystemClock()))
    stream = Stream(rows, 32 if rows < 1_000_000 else 150).endless_batches()
    learn(learner, stream, min(turn_s, 2.0))
    ratios: list[float] = []
    added_s: list[float] = []
    pauses_s: dict[str, list[float]] = defaultdict(list)
    touched = written = 0
    for number in range(rounds):
        turns: dict[bool, Seen] = {}
        for saving in (number % 2 == 0, number % 2 == 1):
            with job.checkpoints.block_checkpoints():
                before = job.checkpoints.commit_all()
                with job.store.maintenance_paused():
                    pass  # what the turn before began has ended
                if not saving:
                    turns[saving] = learn(learner, stream, turn_s)
            if saving:
                turns[saving] = learn(learner, stream, turn_s)
                rows_saved, bytes_saved = saved_between(
                    location, before, job.checkpoints.commit_all()
                )
                touched += rows_saved
                written += bytes_saved
        ratios.append(turns[True].examples_per_s / turns[False].examples_per_s)
        usual_s = median(turns[False].batches_s)
        pauses_s["longest_pause"].append(max(turns[True].batches_s) - usual_s)
        pauses_s["unsaved_pause"].append(max(turns[False].batches_s) - usual_s)
        pauses_s["longest_wait"].append(turns[True].longest_wait_s)
        pauses_s["longest_block"].append(turns[True].longest_block_s)
        pauses_s["unsaved_block"].append(turns[False].longest_block_s)
        added_s.append(max(turns[True].batches_s) - max(turns[False].batches_s))
        notify(
            f"round {number + 1}: {turns[True].examples_per_s:,.0f} examples/s saving, "
            f"{turns[False].examples_per_s:,.0f} not, longest pause {pauses_s['longest_pause'][-1] * 1e3:.1f} ms, "
            f"{pauses_s['unsaved_pause'][-1] * 1e3:.1f} ms not saving"
        )
    metrics["train_while_sealing_ratio"] = median(ratios)
    metrics["train_examples_per_s"] = turns[False].examples_per_s
    for name, found in pauses_s.items():
        metrics[f"{name}_ms"], metrics[f"{name}_median_ms"] = max(found) * 1e3, median(found) * 1e3
    metrics["added_pause_ms"] = median(added_s) * 1e3
    metrics["touched_rows_per_s"] = touched / (rounds * turn_s)
    metrics["bytes_per_touched_row"] = written / max(touched, 1)


def saved_between(location: Location, first: Manifest, last: Manifest) -> tuple[int, int]:
    """Rows in the blocks after one checkpoint, up to another, and their bytes in the store."""
    rows = n_bytes = 0
    for info in location.list(BLOCKS):
        at = parse_cursor(info.name)
        if at is not None and first.at.epoch < at.epoch <= last.at.epoch:
            n_bytes += info.size
            rows += sum(table.fids.size for table in read_block(location, 0, at).tables.values())
    return rows, n_bytes


def remove_if_exists(path: Path) -> None:
    """Remove a file where it is there."""
    path.unlink(missing_ok=True)


def measure_compaction(
    root: Path, location: Location, manifest: Manifest, rounds: int, metrics: Figures
) -> None:
    """The newest chain into a new base, against copying the same files into one."""
    chain = manifest.shards[0]
    names = [block_name(chain.shard, cursor) for cursor in chain.blocks]
    if chain.base is not None:
        names.insert(0, base_name(chain.shard, chain.base))
    paths = [root / name for name in names]
    size = sum(path.stat().st_size for path in paths)
    target, made = root / "copied", root / base_name(chain.shard, chain.cursor)
    ratios, copied_s, compacted_s = [], [], []
    for _ in range(rounds):
        remove_if_exists(target)
        remove_if_exists(made)
        copied_s.append(seconds(copy, paths, target))
        compacted_s.append(seconds(compact, location, chain, memory_bytes=512 << 20))
        ratios.append(copied_s[-1] / compacted_s[-1])
    remove_if_exists(target)
    notify(
        f"compaction of {size / 1e6:,.0f} MB ({len(paths)} files): {median(compacted_s):.2f} s, "
        f"copying {median(copied_s):.2f} s"
    )
    metrics["compact_vs_copy"] = median(ratios)
    metrics["compact_bytes_per_s"] = size / median(compacted_s)


def copy(paths: list[Path], target: Path) -> None:
    """Read every file through a buffer and write it to the target, to the disk as compaction does."""
    buffer = bytearray(4 << 20)
    view = memoryview(buffer)
    with target.open("wb", buffering=0) as out:
        for path in paths:
            with path.open("rb", buffering=0) as source:
                while n := source.readinto(buffer):
                    out.write(view[:n])
        os.fsync(out.fileno())


def measure_restore(
    root: Path, location: Location, manifest: Manifest, rounds: int, metrics: Figures
) -> None:
    """A commit that is one base, restored, against np.fromfile of that file."""
    chain = manifest.shards[0]
    assert chain.base is not None  # noqa: S101  # compaction has made it so
    path = root / base_name(chain.shard, chain.base)
    ratios, restored_s, read_s = [], [], []
    for _ in range(rounds):
        gc.collect()
        read_s.append(seconds(np.fromfile, path, dtype=np.uint8))
        gc.collect()
        restored_s.append(seconds(restore_shards, location, manifest, [shard_spec()]))
        ratios.append(read_s[-1] / restored_s[-1])
    size = path.stat().st_size
    notify(
        f"restore of {size / 1e6:,.0f} MB: {median(restored_s):.2f} s, np.fromfile "
        f"{median(read_s):.2f} s"
    )
    metrics["restore_vs_fromfile"] = median(ratios)
    metrics["restore_s"] = median(restored_s)
    metrics["restored_mb"] = size / 1e6


def measure_resharding(store: Path, rows: int, rounds: int, metrics: Figures) -> None:
    """Four shards' bases restored as three."""
    with running_job(plan_of(store, 4, NEVER)) as job:
        fill(job.client, rows)
        manifest = commit_bases(job)
    gc.collect()
    location = open_location(str(store))
    three = [shard_spec(number, dense=False) for number in range(3)]
    taken_s = [seconds(restore_shards, location, manifest, three) for _ in range(rounds)]
    metrics["restore_4_to_3_shards_s"] = median(taken_s)
    notify(f"4 shards of {rows:,} rows in all, restored as 3: {median(taken_s):.2f} s")


def commit_bases(job: SavedJob) -> Manifest:
    """A checkpoint whose chains are bases alone."""
    with job.checkpoints.block_checkpoints():
        job.checkpoints.commit_all()
        job.store.maintenance.compact_now()
        return job.checkpoints.commit_chains()


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0])
    rows = 200_000 if options.quick else 5_000_000
    turn_s, rounds = (3.0, 2) if options.quick else (9.0, 5)
    metrics: Figures = {"rows": rows}
    sys.setswitchinterval(SWITCH_INTERVAL_S)  # as the command does
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder:
        root = Path(folder) / "store"
        plan = plan_of(root, 1, COMPACT_EPOCHS)
        notify("compiling kernels")
        warm_up(plan)
        location = open_location(str(root))
        with running_job(plan) as job:
            notify(f"filling {rows:,} rows")
            fill(job.client, rows)
            commit_bases(job)
            train_while_sealing(job, location, rows, turn_s, rounds, metrics)
            with job.checkpoints.block_checkpoints():
                manifest = job.checkpoints.commit_all()
                with job.store.maintenance_paused():
                    measure_compaction(root, location, manifest, rounds, metrics)
                manifest = commit_bases(job)
        gc.collect()
        measure_restore(root, location, manifest, rounds, metrics)
        measure_resharding(Path(folder) / "shards", rows, rounds, metrics)
    finish(options, metrics)


if __name__ == "__main__":
    main()
