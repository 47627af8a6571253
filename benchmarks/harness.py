"""Shared helpers for benchmarks: arguments, JSON output and timing."""

from __future__ import annotations

import argparse
import ctypes
import importlib.util
import json
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Figures = dict[str, float]


@dataclass(frozen=True, slots=True)
class Options:
    """quick: a smaller run, to see that it works. json: where to write the figures.

    flags: The benchmark's own flags that were given.
    against, checkout: The arguments of other_tree.tree_of(), for a comparison with another commit.
    """

    quick: bool
    json: Path | None
    flags: frozenset[str] = frozenset()
    against: str | None = None
    checkout: Path | None = None


def parse_options(
    description: str, needs: Sequence[str] = (), *, compares: bool = False, **flags: str
) -> Options:
    """Parse --quick, --json FILE and `flags`, which maps names to help texts.

    needs: See check_installed. compares: Whether to accept --against and --checkout.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument(
        "--quick",
        action="store_true",
        help="run a smaller version as a smoke test; its results are unreliable",
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="write the results to this JSON file"
    )
    for name, text in flags.items():
        parser.add_argument(f"--{name}", action="store_true", help=text)
    parser.set_defaults(against=None, checkout=None)
    if compares:
        parser.add_argument("--against", metavar="REV", help="the commit to compare with")
        parser.add_argument(
            "--checkout",
            type=Path,
            metavar="FOLDER",
            help="directory that keeps the other commit's files and compiled kernels between runs",
        )
    arguments = parser.parse_args()
    check_installed(needs)
    given = frozenset(name for name in flags if getattr(arguments, name))
    return Options(arguments.quick, arguments.json, given, arguments.against, arguments.checkout)


def check_installed(modules: Sequence[str]) -> None:
    """End the program, before it has measured anything, where one of these is missing."""
    missing = [name for name in modules if importlib.util.find_spec(name) is None]
    if missing:
        sys.exit(
            f"not installed: {', '.join(missing)}; pip install {' '.join(missing).replace('_', '-')}, or the extra `bench`"
        )


def notify(text: str = "") -> None:
    """A line for the reader, at once."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def finish(options: Options, metrics: Figures) -> None:
    """Print the figures by name, and write them where asked to."""
    notify()
    for name, value in metrics.items():
        notify(f"{name:32} {value:,.4g}" if abs(value) < 1e6 else f"{name:32} {value:,.0f}")
    if options.json is not None:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(metrics, indent=2) + "\n")


def seconds[**P](call: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> float:
    """How long call(*args, **kwargs) takes."""
    begin = time.perf_counter()
    call(*args, **kwargs)
    return time.perf_counter() - begin


def median(values: list[float]) -> float:
    """The middle one: a noisy neighbour spoils single measurements, seldom half of them."""
    return statistics.median(values)


def medians(rounds: Sequence[Figures]) -> Figures:
    """The median of each figure over some rounds."""
    return {name: median([found[name] for found in rounds]) for name in rounds[0]}


def rss_bytes() -> int:
    """Resident memory of this process, without what the allocator keeps of freed arrays."""
    ctypes.CDLL(None).malloc_trim(0)
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * 4096
