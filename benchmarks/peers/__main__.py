"""Compare Trilith's training speed on one core with TorchRec, TFRA, Vowpal Wabbit and another commit.

    make peers                                          install the peers, each in its own environment
    python -m benchmarks.peers                          run the default comparisons
    python -m benchmarks.peers fm-2shards/fm deepfm     compare two rows, and measure a third; this needs no peer
    python -m benchmarks.peers pairs/pairs@before --before HEAD~10 --examples 400000

A row is one command that trains on the log of benchmarks.interactions, with 26 ID columns and 13 counts.

    torchrec, tfra        DeepFM with fused or packed tables, and with bf16 if the CPU has it
    matched               Trilith's DeepFM with their settings: AdaGrad, Adam and batches of 1,024
    torchrec-rowwise      torchrec with row-wise AdaGrad; rowwise is the same for Trilith
    deepfm, fm, logistic  Trilith with default settings
    wide                  deepfm with the peers' layers of 256 and 128 units
    pairs, statistics     fm with `pairs: auto`, which is the default model, and deepfm with `statistics: auto`
    vw, vw-cache          Vowpal Wabbit's default logistic regression, from text or from its binary cache

Trilith's rows read Parquet, and take these suffixes in this order: -csv, -2shards (or another number), @before.

whole_us is the CPU microseconds per example of the whole command. steady_us excludes startup and the first 65,536
examples. Each round runs every row, and every second round reverses their order. The results are medians over the
rounds. A/B reports A's speed and log loss relative to B's in the same round.
"""

from __future__ import annotations

import argparse
import json
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING
from zlib import crc32

from benchmarks.harness import medians, notify
from benchmarks.other_tree import ROOT, ChildError, Tree, TreeError, this_tree, tree_of
from benchmarks.peers import BATCH, has_bf16
from benchmarks.peers.rows import measure, parse_row, python_of, use_one_core

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from contextlib import AbstractContextManager

    from benchmarks.harness import Figures
    from benchmarks.peers.rows import Row

DEFAULT = (
    "matched/torchrec",
    "deepfm/torchrec",
    "wide/torchrec",
    "matched/tfra",
    "logistic-csv/vw",
)
EXAMPLES, _FEWEST_EXAMPLES = 1 << 20, 16 * BATCH
_LOG_SOURCES = ("interactions.py", "peers/log.py")
# The columns of each table, with their decimal places.
_ROW_COLUMNS = {"steady_us": 2, "whole_us": 2, "peak_mb": 0, "log_loss": 5}
_RATIO_COLUMNS = {"steady_speed": 2, "whole_speed": 2, "log_loss": 4}


def ratios(first: Figures, second: Figures) -> Figures:
    """Return the first run's speeds and log loss, relative to the second's."""
    speeds = {
        f"{kind}_speed": second[f"{kind}_us"] / first[f"{kind}_us"]
        for kind in ("steady", "whole")
        if f"{kind}_us" in first.keys() & second.keys()
    }
    return speeds | {"log_loss": first["log_loss"] / second["log_loss"]}


def _line(title: str, found: Figures, columns: Mapping[str, int]) -> str:
    cells = (
        f"{found[name]:,.{places}f}" if name in found else "-" for name, places in columns.items()
    )
    return f"{title:34}" + "".join(f"{cell:>14}" for cell in cells)


def _header(title: str, columns: Mapping[str, int]) -> str:
    return f"\n{title:34}" + "".join(f"{name:>14}" for name in columns)


def run_rounds(
    trees: Mapping[Row, Tree], folder: Path, examples: int, rounds: int
) -> dict[str, list[Figures]]:
    """Write the missing logs, run each row in its tree in each round, and return the metrics by row name."""
    # The log's name changes with its generator, so that an outdated log is never reused.
    version = crc32(b"".join((ROOT / "benchmarks" / name).read_bytes() for name in _LOG_SOURCES))
    logs = {row: folder / "logs" / f"{version:08x}-{examples}.{row.suffix}" for row in trees}
    if missing := sorted({str(log) for log in logs.values() if not log.exists()}):
        notify(f"writing {examples:,} examples to {folder / 'logs'}")
        (folder / "logs").mkdir(parents=True, exist_ok=True)
        # A child's peak memory is at least that of this process, so this process must stay small.
        this_tree().run(["-m", "benchmarks.peers.log", str(examples), *missing])
    for row, log in logs.items():
        if row.name == "vw-cache" and not Path(f"{log}.cache").exists():
            measure(row, trees[row], folder, log, examples)
    runs: dict[str, list[Figures]] = {row.name: [] for row in trees}
    for number in range(rounds):
        notify(_header(f"round {number + 1} of {rounds}", _ROW_COLUMNS))
        for row in list(trees)[:: -1 if number % 2 else 1]:
            runs[row.name].append(measure(row, trees[row], folder, logs[row], examples))
            notify(_line(row.name, runs[row.name][-1], _ROW_COLUMNS))
    return runs


def report(runs: Mapping[str, list[Figures]], comparisons: Sequence[str]) -> dict[str, object]:
    """Print the medians of the rows and of the comparisons, and return them with all runs."""
    rows = {name: medians(found) for name, found in runs.items()}
    compared = {
        text: medians([*map(ratios, *(runs[name] for name in text.split("/")))])
        for text in comparisons
        if "/" in text
    }
    for title, table, columns in (
        ("median", rows, _ROW_COLUMNS),
        ("median ratio", compared, _RATIO_COLUMNS),
    ):
        if table:
            notify(_header(title, columns))
        for name, found in table.items():
            notify(_line(name, found, columns))
    return {"rows": rows, "ratios": compared, "runs": runs}


def _tree_before(before: str | None) -> AbstractContextManager[Tree]:
    if before is None:
        return nullcontext(this_tree())
    if Path(before, "trilith").is_dir():
        return nullcontext(Tree("before", Path(before)))
    return tree_of(before)


def _parse_arguments() -> tuple[argparse.Namespace, list[Row]]:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.peers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "rows",
        nargs="*",
        default=DEFAULT,
        metavar="ROW[/ROW]",
        help=f"default: {' '.join(DEFAULT)}",
    )
    add(
        "--examples",
        type=int,
        default=EXAMPLES,
        metavar="N",
        help=f"size of the log, rounded down to whole batches ({EXAMPLES:,})",
    )
    add("--rounds", type=int, default=5, metavar="N", help="number of rounds (5)")
    add(
        "--before",
        metavar="COMMIT|FOLDER",
        help="the commit or checkout that runs the @before rows",
    )
    add(
        "--folder",
        type=Path,
        default=ROOT / ".venv" / "peers",
        help="holds the environments, logs and compiled code (.venv/peers)",
    )
    add("--no-warm-up", action="store_true", help="assume that all code is compiled")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_intermixed_args()
    options.folder = options.folder.resolve()
    options.examples -= options.examples % BATCH
    if options.examples < _FEWEST_EXAMPLES or options.rounds < 1:
        parser.error(f"--examples must be at least {_FEWEST_EXAMPLES}, and --rounds at least 1")
    names = dict.fromkeys(name for text in options.rows for name in text.split("/", 1))
    try:
        rows = [parse_row(name) for name in names]
    except ValueError as error:
        parser.error(str(error))
    if any(name.endswith("@before") for name in names) != (options.before is not None):
        parser.error("use --before and a row that ends in @before together")
    if missing := sorted(
        {row.kind for row in rows if not Path(python_of(row, options.folder)).exists()}
    ):
        parser.error(
            f"{options.folder} has no environment for {', '.join(missing)}; choose other rows, or run "
            f"scripts/install_peers.sh {options.folder} {' '.join(missing)}"
        )
    return options, rows


def main() -> None:
    """Run the benchmark."""
    options, rows = _parse_arguments()
    folder = options.folder
    use_one_core(folder)
    notify(
        f"{options.examples:,} examples on one core, which has {'' if has_bf16() else 'no '}bf16"
    )
    try:
        with _tree_before(options.before) as before:
            this = this_tree()
            trees = {row: before if row.name.endswith("@before") else this for row in rows}
            if not options.no_warm_up:
                notify("compiling in a short round, which is not counted and can take minutes")
                run_rounds(trees, folder, _FEWEST_EXAMPLES, 1)
            runs = run_rounds(trees, folder, options.examples, options.rounds)
    except (ChildError, TreeError) as error:
        sys.exit(str(error))
    results = {"examples": options.examples, "bf16": has_bf16(), **report(runs, options.rows)}
    if options.json is not None:
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    main()
