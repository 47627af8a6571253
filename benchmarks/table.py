"""Measure an embedding table's pull, push, growth and memory, compared with np.take.

    python -m benchmarks.table [--quick] [--json FILE]

The benchmark uses one thread, dimension 16, row-wise AdaGrad and random existing keys. np.take gathers as many rows
from a plain array by row number, which shows the cost of a pull without the index lookup.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import numpy as np

from benchmarks.harness import finish, median, notify, parse_options, rss_bytes, seconds
from trilith.ps.messages import RowGradients
from trilith.ps.optimizers import RowwiseAdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import F32, I64, U32, U64

DIM = 16
SLOT = 1
CALL_KEYS = 10_000
PAYLOAD_BYTES = 4 * (DIM + 1)
TTL_S = 3_600


def new_table(*, ttl_s: int | None = None, capacity_rows: int | None = None) -> Table:
    """An empty table of the shape under test."""
    return Table(
        TableSpec(
            name="bench",
            width=DIM,
            rule=RowwiseAdaGrad(learning_rate=0.05),
            initializer=Initializer("uniform", 0.01),
            slots=(SlotPolicy(SLOT, ttl_s=ttl_s),),
            capacity_rows=capacity_rows,
        )
    )


def gradients(fids: U64) -> RowGradients:
    """A gradient of ones."""
    grads: F32 = np.ones((fids.size, DIM), dtype=np.float32)
    counts: U32 = np.ones(fids.size, dtype=np.uint32)
    return RowGradients(fids, grads, counts)


def fids_of(identities: I64) -> U64:
    """Fids of the slot under test."""
    return identities.astype(np.uint64) | np.uint64(SLOT << 48)


def warm_up() -> None:
    """Compile everything that is timed."""
    table = new_table(ttl_s=TTL_S)
    fids = fids_of(np.arange(CALL_KEYS))
    for now_s in (1, 2):
        table.push(gradients(fids), now_s=now_s)
    table.pull(fids)
    table.expire(now_s=3, budget_rows=10)


def grow(table: Table, rng: np.random.Generator, begin: int, end: int) -> float:
    """Insert identities begin..end in random order, CALL_KEYS a call; the longest call in seconds."""
    longest = 0.0
    order = rng.permutation(np.arange(begin, end))
    for at in range(0, order.size, CALL_KEYS):
        push = gradients(fids_of(order[at : at + CALL_KEYS]))
        longest = max(longest, seconds(table.push, push, now_s=1))
    return longest


def take(plain: F32, rows: I64) -> F32:
    """Rows by number."""
    return np.take(plain, rows, axis=0)


def costs(table: Table, plain: F32, rng: np.random.Generator, calls: int) -> tuple[float, ...]:
    """Seconds a row of np.take, pull and push, taken in turn over random rows; a push is to those just pulled."""
    rows = len(table)
    times: tuple[list[float], ...] = ([], [], [])
    for _ in range(calls):
        chosen = rng.integers(0, rows, CALL_KEYS)
        fids = fids_of(chosen)
        push = gradients(fids)
        times[0].append(seconds(take, plain, rng.integers(0, rows, CALL_KEYS)))
        times[1].append(seconds(table.pull, fids))
        times[2].append(seconds(table.push, push, now_s=2))
    return tuple(median(values) / CALL_KEYS for values in times)


def measure_growth_curve(options_quick: bool, metrics: Figures) -> None:
    """Grow to the largest size; at each size on the way, time all three."""
    sizes = [100_000, 300_000, 1_000_000] if options_quick else []
    if not options_quick:
        sizes = [100_000, 300_000, 1_000_000, 3_000_000, 10_000_000, 20_000_000]
    measured = sizes[-1] if options_quick else 10_000_000
    rng = np.random.default_rng(1)
    before = rss_bytes()
    table = new_table()
    longest_s, begin = 0.0, 0
    notify(
        f"{'rows':>12} {'take':>8} {'pull':>8} {'push':>8} {'insert':>8}  ns per row; M rows/s pull"
    )
    for size in sizes:
        started = time.perf_counter()
        longest_s = max(longest_s, grow(table, rng, begin, size))
        insert_s = (time.perf_counter() - started) / (size - begin)
        grown = rss_bytes() - before
        plain: F32 = np.tile(np.arange(DIM, dtype=np.float32), (size, 1))
        take_s, pull_s, push_s = costs(table, plain, rng, calls=20 if options_quick else 200)
        del plain
        notify(
            f"{size:>12,} {take_s * 1e9:8.1f} {pull_s * 1e9:8.1f} {push_s * 1e9:8.1f} "
            f"{insert_s * 1e9:8.1f}  {1e-6 / pull_s:.1f}"
        )
        metrics[f"pull_ns_at_{size}"] = pull_s * 1e9
        if size == measured:
            metrics["pull_vs_take"] = take_s / pull_s
            metrics["push_vs_pull"] = pull_s / push_s
            metrics["pull_rows_per_s"] = 1 / pull_s
            metrics["push_rows_per_s"] = 1 / push_s
            metrics["insert_rows_per_s"] = 1 / insert_s
            # Resident memory, so that nothing the table keeps can be forgotten.
            metrics["overhead_bytes_per_row"] = grown / size - PAYLOAD_BYTES
            metrics["accounted_bytes_per_row"] = table.allocated_bytes / size
        begin = size
    metrics["longest_call_ms"] = longest_s * 1e3


def churn(rows: int, metrics: Figures) -> None:
    """Ten rounds of insert, expire all, insert others: memory after the last against the first."""
    before = rss_bytes()
    table = new_table(ttl_s=TTL_S)
    grown: list[int] = []
    for number in range(10):
        now_s = 1 + number * 3 * TTL_S
        identities = np.arange(number * rows, (number + 1) * rows)
        for at in range(0, rows, CALL_KEYS):
            table.push(gradients(fids_of(identities[at : at + CALL_KEYS])), now_s=now_s)
        grown.append(rss_bytes() - before)
        while len(table):
            table.expire(now_s=now_s + 2 * TTL_S, budget_rows=100_000)
        table.seal()
    notify(f"churn of {rows:,} rows, MiB after each insert: {[g >> 20 for g in grown]}")
    metrics["rss_growth_ratio"] = grown[-1] / grown[0]


def main() -> None:
    """Run it."""
    options = parse_options("Compare the embedding table with np.take.")
    metrics: Figures = {}
    notify("compiling kernels")
    warm_up()
    measure_growth_curve(options.quick, metrics)
    churn(100_000 if options.quick else 1_000_000, metrics)
    finish(options, metrics)


if __name__ == "__main__":
    main()
