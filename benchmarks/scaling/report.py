"""Present projections as lines, as a Markdown table and as a plot."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path

    Row = dict[str, Any]
    # The rows of each job, of which the first is the baseline.
    Results = dict[str, list[Row]]


def shape_name(row: Row) -> str:
    return f"{row['workers']}x{row['shards']}"


def describe(row: Row) -> str:
    """Return the metrics of one run."""
    text = (
        "{examples_per_s:,.0f} examples/s, limited by {bottleneck}; {active} active, batches of "
        "{batch:,.0f}; µs per example: workers {workers_us:.2f} (reading {reading_us:.2f}), "
        "shards {shards_us:.2f} (busiest {busiest_shard_us:.2f}, {shard_skew:.2f} times the median); "
        "{frames:.1f} frames per shard and batch, {bytes_per_example:,.0f} bytes per example, "
        "{busiest_link_gbit_s:.2f} Gbit/s {busiest_link}"
    ).format_map(row)
    if row["takes_turns"]:
        text += "; the workers take turns"
    if "slowed_vs_replay" in row:
        text += f"; the slowed run had {row['slowed_vs_replay']:.2f} of its replay's speed"
    return f"{text}; {row['idle_reason']}" if row["idle_reason"] else text


def first_bottleneck(rows: list[Row]) -> str:
    """Return the first limit that more workers do not raise, or "workers" if there is none."""
    for row in rows:
        if row["active"] < row["workers"]:
            return f"idle workers, at {shape_name(row)}"
        if row["workers"] > 1 and row["bottleneck"] != "workers":
            return f"{row['bottleneck']}, at {shape_name(row)}"
    return "workers"


def table(results: Results) -> str:
    """Return each job's baseline speed, speed-ups and first bottleneck."""
    baseline, *others = map(shape_name, next(iter(results.values())))
    header = ["Job", f"{baseline}, examples/s", *others, "First bottleneck"]
    lines = [f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    for job, rows in results.items():
        speed = float(f"{rows[0]['examples_per_s']:.2g}")
        speedups = (f"{row['speedup']:.1f}" for row in rows[1:])
        cells = f"`{job}`", f"{speed:,.0f}", *speedups, first_bottleneck(rows)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def plot(results: Results, file: Path) -> None:
    """Draw each job's speed-up against its workers."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 4.2), layout="constrained")
    axes = figure.subplots()
    shapes = next(iter(results.values()))
    workers = [row["workers"] for row in shapes]
    linear = [count / workers[0] for count in workers]
    axes.loglog(workers, linear, "--", color="0.6", label="linear")
    for at, (job, rows) in enumerate(results.items()):
        axes.plot(workers, [row["speedup"] for row in rows], marker="os^vDP"[at % 6], label=job)
    axes.set_xticks(workers, map(shape_name, shapes))
    axes.set_yticks(linear, (f"{speedup:g}" for speedup in linear))
    axes.minorticks_off()
    axes.grid(color="0.92")
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_title("Projected training speed with one core per process")
    axes.set(xlabel="workers x shards", ylabel=f"speed-up over {shape_name(shapes[0])}")
    axes.legend(frameon=False)
    figure.savefig(file, dpi=120)
