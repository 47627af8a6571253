"""The results of an experiment, and their output as Markdown, JSON and a plot."""

from __future__ import annotations

import json
import multiprocessing
import re
import sys
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from experiments.report import mean_of
from trilith.base.machine import available_cpus

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    import numpy.typing as npt

Size = Literal["quick", "usual", "full"]


class UnknownPartError(ValueError):
    """`--only` names a part that the experiment does not have."""


@dataclass(frozen=True, slots=True)
class Effort:
    """How much is run. The size quick only shows that an experiment works.

    only: The parts to run, or empty for all. cache: The folder for results that a later run may reuse.
    """

    seeds: range
    size: Size = "usual"
    only: tuple[str, ...] = ()
    cache: Path = Path("runs/experiments/cache")

    def of[T](self, quick: T, usual: T, full: T) -> T:
        """The one for this size."""
        return {"quick": quick, "usual": usual, "full": full}[self.size]


@dataclass(frozen=True, slots=True)
class Estimate:
    """A mean and half the width of its 95 % interval, and how they are shown. signed: it is a difference."""

    value: float
    margin: float
    digits: int = 4
    signed: bool = False
    unit: str = ""

    def __str__(self) -> str:
        sign, digits = "+" if self.signed else "", self.digits
        text = f"{self.value:{sign}z,.{digits}f} ± {self.margin:,.{digits}f} {self.unit}"
        return text.strip().replace("-", "−")


def mean(values: npt.ArrayLike, digits: int = 4, unit: str = "") -> Estimate:
    """Over seeds."""
    return Estimate(*mean_of(np.asarray(values, float).tolist()), digits, unit=unit)


def gain(values: npt.ArrayLike, others: npt.ArrayLike, digits: int = 4) -> Estimate:
    """By how much values are above others, seed by seed."""
    return Estimate(*mean_of(np.subtract(values, others).tolist()), digits, signed=True)


def change(values: npt.ArrayLike, others: npt.ArrayLike, digits: int = 1) -> Estimate:
    """The same in percent of the others."""
    found = 100 * (np.divide(values, others) - 1)
    return Estimate(*mean_of(found.tolist()), digits, signed=True, unit="%")


class Table(NamedTuple):
    """Cells are texts or estimates."""

    headings: Sequence[str]
    rows: Sequence[Sequence[Any]]


class Finding(NamedTuple):
    """figure: of matplotlib. over: what intervals are over; None: the seeds; "": there are none."""

    tables: Sequence[Table]
    figure: Any
    over: str | None = None


def as_json(finding: Finding, command: str, seeds: Iterable[int]) -> dict[str, Any]:
    """All but the plot."""

    def cell(value: Any) -> Any:
        return asdict(value) if isinstance(value, Estimate) else str(value)

    return {
        "command": command,
        "over": f"seeds {', '.join(map(str, seeds))}" if finding.over is None else finding.over,
        "tables": [
            {"headings": list(headings), "rows": [[cell(value) for value in row] for row in rows]}
            for headings, rows in finding.tables
        ],
    }


def as_markdown(found: Mapping[str, Any]) -> str:
    """Format a result of as_json() as tables and the command that wrote them."""

    def line(cells: Iterable[Any]) -> str:
        texts = (str(Estimate(**value)) if isinstance(value, dict) else value for value in cells)
        return f"| {' | '.join(texts)} |\n"

    tables = [
        line(table["headings"])
        + "|---" * len(table["headings"])
        + "|\n"
        + "".join(map(line, table["rows"]))
        for table in found["tables"]
    ]
    has_intervals = tables and found["over"]
    intervals = f" ± is a 95% interval over {found['over']}." if has_intervals else ""
    return "\n".join([*tables, f"Command: `{found['command']}`.{intervals}\n"])


def write(folder: Path, name: str, found: Mapping[str, Any], figure: Any) -> None:
    """NAME.json and NAME.png."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{name}.json").write_text(json.dumps(found, ensure_ascii=False) + "\n", "utf-8")
    figure.savefig(folder / f"{name}.png", dpi=100)


def with_tables(page: str, name: str, found: Mapping[str, Any]) -> str:
    """Return the page with an experiment's tables between its marks, or raise ValueError if it has none.

    `<!-- experiment: NAME -->` takes all tables. `NAME 1,3` selects tables by number, and `NAME none` takes only the command.
    """

    def filled(marks: re.Match[str]) -> str:
        tables = found["tables"]
        if marks["selection"]:
            tables = [tables[int(number) - 1] for number in re.findall(r"\d+", marks["selection"])]
        return f"{marks['start']}\n{as_markdown({**found, 'tables': tables})}\n<!-- end -->"

    start = rf"(?P<start><!-- experiment: {name}(?P<selection> none| [\d,]+)? -->\n)"
    changed, count = re.subn(f"{start}.*?<!-- end -->", filled, page, flags=re.DOTALL)
    if count != 1:
        raise ValueError(
            f"the page needs one place for {name}: <!-- experiment: {name} -->, <!-- end -->"
        )
    return changed


def each[T](run: Callable[..., T], *choices: Sequence[Any]) -> npt.NDArray[Any]:
    """run(a, b, ...) for every combination, on all processors; an array with an axis for each choice, then those of the result."""
    shape = [len(options) for options in choices]
    tasks = [
        [options[i] for options, i in zip(choices, at, strict=True)] for at in np.ndindex(*shape)
    ]
    found: list[T] = []
    # Forked processes inherit the data that this one has loaded.
    with ProcessPoolExecutor(available_cpus(), multiprocessing.get_context("fork")) as pool:
        for result in pool.map(run, *zip(*tasks, strict=True)):
            found.append(result)
            if len(found) * 10 // len(tasks) > (len(found) - 1) * 10 // len(tasks):
                print(f"  {len(found)} of {len(tasks)} runs", file=sys.stderr, flush=True)
    flat = np.array(found)
    return flat.reshape(*shape, *flat.shape[1:])
