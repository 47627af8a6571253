"""Plots for experiments, at most two panels wide so that they are readable on a phone."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from matplotlib.figure import Figure

if TYPE_CHECKING:
    from collections.abc import Sequence

    from experiments.finding import Estimate


def panels(
    titles: Sequence[str], x: str, y: str = "", height: float = 3.3
) -> tuple[Any, list[Any]]:
    """A figure, and its axes."""
    figure = Figure(figsize=(6.4 if len(titles) == 1 else 8.4, height), layout="constrained")
    found = list(figure.subplots(1, len(titles), squeeze=False)[0])
    for axes, title in zip(found, titles, strict=True):
        _style(axes, title, x)
    found[0].set_ylabel(y)
    return figure, found


def panel_grid(titles: Sequence[str], x: str, y: str) -> tuple[Any, list[Any]]:
    """Return a figure with an even number of panels in two columns, and its axes."""
    rows = len(titles) // 2
    figure = Figure(figsize=(8.4, 3.0 * rows), layout="constrained")
    grid = figure.subplots(rows, 2, squeeze=False)
    for axes, title in zip(grid.flat, titles, strict=True):
        _style(axes, title, x)
    for axes in grid[:, 0]:
        axes.set_ylabel(y)
    return figure, list(grid.flat)


def _style(axes: Any, title: str, x: str) -> None:
    axes.set(title=title, xlabel=x)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)


def plot_curve(
    axes: Any, xs: Sequence[Any], found: Sequence[Estimate], label: str | None = None
) -> None:
    """Estimates along an axis of numbers or names."""
    values, margins = (
        [estimate.value for estimate in found],
        [estimate.margin for estimate in found],
    )
    axes.errorbar(xs, values, margins, marker="o", markersize=4, capsize=2, label=label)
    if label is not None:
        axes.legend(frameon=False, fontsize=8)


def plot_dots(
    axes: Any, names: Sequence[str], found: Sequence[Estimate], *, named: bool = True
) -> None:
    """Estimates one below the other. named: whether the names are shown."""
    values, margins = (
        [estimate.value for estimate in found],
        [estimate.margin for estimate in found],
    )
    axes.errorbar(values, range(len(names)), xerr=margins, fmt="o", capsize=2)
    axes.set_yticks(range(len(names)), names if named else [""] * len(names))
    axes.set_ylim(len(names) - 0.5, -0.5)
    axes.locator_params(axis="x", nbins=5)
    if any(estimate.signed for estimate in found):
        axes.axvline(0, color="gray", linewidth=0.8)
