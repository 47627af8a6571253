"""Shared helpers for experiments: arguments, means with confidence intervals, and plots."""

from __future__ import annotations

import argparse
import json
import statistics
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

# Two-sided 95 % of Student's t, by degrees of freedom from 1 on.
_T = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20, 2.18, 2.16, 2.14, 2.13)


class Mean(NamedTuple):
    """A mean over seeds, and half the width of its 95 % interval."""

    value: float
    margin: float

    def __str__(self) -> str:
        return f"{self.value:.4f} ± {self.margin:.4f}"


def mean_of(values: Sequence[float]) -> Mean:
    """Of two values or more."""
    t = _T[min(len(values) - 1, len(_T)) - 1]
    return Mean(statistics.fmean(values), t * statistics.stdev(values) / len(values) ** 0.5)


@dataclass(frozen=True, slots=True)
class Options:
    """seeds: how many streams. out: the folder for plots and figures. quick: less of each."""

    seeds: int
    out: Path
    quick: bool = False


def parse_options(description: str, *, seeds: int = 6, quick: str | None = None) -> Options:
    """--seeds N and --out FOLDER from the command line; --quick, where this says what it leaves out."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--seeds", type=int, default=seeds, help="number of streams to average over, at least 2"
    )
    parser.add_argument(
        "--out",
        type=Path,
        default=Path("runs/experiments"),
        help="directory for the plot and the results",
    )
    if quick is not None:
        parser.add_argument("--quick", action="store_true", help=quick)
    arguments = parser.parse_args()
    if arguments.seeds < 2:
        parser.error("--seeds must be at least 2 to compute a confidence interval")
    return Options(arguments.seeds, arguments.out, getattr(arguments, "quick", False))


def show(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """A table of texts, aligned."""
    table = [[str(cell) for cell in row] for row in (headings, *rows)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    for row in table:
        print("  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True)))


def save(out: Path, name: str, figure: Any, metrics: object) -> None:
    """Write a plot and the figures behind it, and say where."""
    out.mkdir(parents=True, exist_ok=True)
    figure.savefig(out / f"{name}.png", dpi=130)
    (out / f"{name}.json").write_text(json.dumps(metrics, indent=2) + "\n")
    print(f"plot: {out / name}.png")


def report_gains(
    out: Path, name: str, metric: str, found: Mapping[str, Mapping[str, Sequence[float]]]
) -> None:
    """Show and plot what variants gain over the first of them. found: by stream and variant, a figure for each seed."""
    from matplotlib.figure import Figure

    rows, gains = [], {}
    for stream, variants in found.items():
        (first, base), *others = variants.items()
        rows.append((stream, first, mean_of(base), ""))
        for variant, own in others:
            gain = mean_of([a - b for a, b in zip(own, base, strict=True)])
            gains[f"{stream}: {variant}"] = gain
            rows.append((stream, variant, mean_of(own), str(gain)))
    show(("stream", "variant", metric, "gain"), rows)
    figure = Figure(figsize=(7, 1 + 0.35 * len(gains)), layout="constrained")
    axes = figure.subplots()
    values, margins = zip(*gains.values(), strict=True)
    axes.barh([*gains], values, xerr=margins)
    axes.axvline(0, color="black", linewidth=0.8)
    axes.invert_yaxis()
    axes.set_xlabel(f"{metric} gained, with 95 % interval")
    save(out, name, figure, found)
