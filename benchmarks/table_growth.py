"""Measure pull, push and insert times and memory as one table grows from 1 to 200 million rows.

    python -m benchmarks.table_growth [--quick] [--json FILE]      (needs the bench extra and 20 GB of memory)

The table is that of benchmarks.table. Each result is the median of 200 single-threaded calls with 10,000 random IDs.
np.take gathers as many rows from the table's own memory, which shows the hardware limit. --json also writes a plot next to
the JSON file. If memory is short, the benchmark stops at the last size that fits.

*_growth: the cost at 150 M rows relative to 10 M. huge_page_share: the fraction of the table in huge pages, as seen by
this system. The host of a virtual machine may still back them with small pages.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import psutil

from benchmarks.harness import finish, median, notify, parse_options, rss_bytes, seconds
from benchmarks.table import CALL_KEYS, costs, fids_of, gradients, new_table, warm_up

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.ps.table import Table

_MILLIONS = (1, 10, 50, 100, 150, 200)
_CALLS = 200
_ROW_BYTES = 97
_KINDS = ("take", "pull", "push", "insert")


def grow(table: Table, rows: int) -> list[float]:
    """Insert new ids until it has so many rows; the seconds of each call."""
    push = gradients(fids_of(np.arange(len(table), len(table) + CALL_KEYS)))
    calls_s = []
    while len(table) < rows:
        calls_s.append(seconds(table.push, push, now_s=1))
        push.fids[:] += np.uint64(CALL_KEYS)
    return calls_s


def huge_page_bytes() -> int:
    """Of this process, in transparent huge pages."""
    found = re.search(r"AnonHugePages:\s*(\d+)", Path("/proc/self/smaps_rollup").read_text())
    return 0 if found is None else int(found[1]) << 10


def plot_costs(path: Path, millions: list[int], metrics: Figures) -> None:
    """Costs by size, reads and updates beside inserts."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 3.2), layout="constrained")
    left, right = figure.subplots(1, 2)
    for kind, axes in zip(_KINDS, (left, left, left, right), strict=True):
        found = [metrics[f"{kind}_ns_at_{size}m"] for size in millions]
        style = {"color": "gray", "linestyle": ":"} if kind == "take" else {}
        axes.plot(millions, found, marker="o", label=kind.replace("take", "np.take"), **style)
    for axes, title in ((left, "Existing rows"), (right, "New rows")):
        axes.set(title=title, xscale="log", xlabel="million rows in the table", ylabel="ns per row")
        ticks = [size for size in millions if size != 150]
        axes.set_xticks(ticks, [str(size) for size in ticks])
        axes.set_ylim(bottom=0)
        axes.legend(frameon=False)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)
    notify(f"plot: {path}")


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], needs=("matplotlib",))
    warm_up()
    most = psutil.virtual_memory().available // _ROW_BYTES // 1_000_000
    millions = [size for size in _MILLIONS[: 2 if options.quick else None] if size <= most]
    if millions[-1] < _MILLIONS[-1]:
        notify(f"up to {millions[-1]} M rows; this machine has memory for {most} M")
    rng, before = np.random.default_rng(1), rss_bytes()
    table = new_table(capacity_rows=millions[-1] * 1_000_000 + CALL_KEYS)
    metrics: Figures = {}
    calls_s: list[float] = []
    notify(
        f"{'M rows':>8}" + "".join(f"{kind:>8}" for kind in _KINDS) + "  ns per row;  longest call"
    )
    for size in millions:
        calls_s += grow(table, size * 1_000_000)
        own = table.rows  # a copy of the rows would not fit beside them
        plain = own.arrays.words[: len(table) * own.layout.stride].reshape(len(table), -1)
        found = (*costs(table, plain, rng, _CALLS), median(calls_s[-_CALLS:]) / CALL_KEYS)
        for kind, cost_s in zip(_KINDS, found, strict=True):
            metrics[f"{kind}_ns_at_{size}m"] = cost_s * 1e9
        shown = "".join(f"{cost_s * 1e9:8.0f}" for cost_s in found)
        notify(f"{size:8}{shown}{max(calls_s) * 1e3:22.1f} ms")
    for kind in _KINDS if 150 in millions else ():
        metrics[f"{kind}_growth"] = metrics[f"{kind}_ns_at_150m"] / metrics[f"{kind}_ns_at_10m"]
    metrics["rows"] = len(table)
    metrics["memory_gb"] = rss_bytes() / 1e9
    metrics["huge_page_share"] = huge_page_bytes() / (rss_bytes() - before)
    metrics["longest_call_ms"] = max(calls_s) * 1e3
    finish(options, metrics)
    if options.json is not None:
        plot_costs(options.json.with_suffix(".png"), millions, metrics)


if __name__ == "__main__":
    main()
