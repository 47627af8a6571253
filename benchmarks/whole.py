"""Compare whole commands on 10 million examples: `trilith train` and Vowpal Wabbit (VW), with default settings.

    python -m benchmarks.whole [--quick] [--json FILE]      (needs the bench extra, 8 GB of disk and about 15 minutes)

Both train a logistic regression on the 39 fields of benchmarks.train. Times include start-up and are medians of three
alternating rounds. The files are in the page cache.

csv_vs_vw_text: The speed from CSV, relative to VW on its text format.
parquet_vs_vw_cache: The speed from Parquet, relative to VW on its binary cache.
whole_log_loss_vs_vw: The progressive log loss, relative to VW's.
"""

from __future__ import annotations

import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import csv, parquet

from benchmarks.commands import Pass, Train, timed, vw_loss, write_for_vw
from benchmarks.harness import finish, medians, notify, parse_options
from benchmarks.train import CATEGORIES, NUMBERS, whole_numbers
from trilith.ingest.sources.synthetic import WideStreamSpec, WideSyntheticClicks

_NAMES = CATEGORIES + NUMBERS
_GROUP_ROWS = 131_072


def write_logs(folder: Path, records: int) -> None:
    """Write the same log as log.csv, log.parquet and log.vw."""
    source = WideSyntheticClicks(WideStreamSpec(records=records))
    writers: list[Any] = []
    held: list[pa.RecordBatch] = []
    with ExitStack() as stack:
        for chunk in source.read(source.partitions()[0], 0):
            held.append(whole_numbers(chunk.columns))
            if sum(map(len, held)) < _GROUP_ROWS and chunk.span.end < records:
                continue
            group, held = pa.Table.from_batches(held), []
            writers = writers or [
                stack.enter_context(csv.CSVWriter(str(folder / "log.csv"), group.schema)),
                stack.enter_context(parquet.ParquetWriter(folder / "log.parquet", group.schema)),
            ]
            for writer in writers:
                writer.write_table(group)
            write_for_vw(folder / "log.vw", group, _NAMES, spaces=False)


def _vw(*arguments: str) -> Pass:
    command = [sys.executable, "-m", "vowpalwabbit", "--loss_function", "logistic", *arguments]
    took_s, output = timed(command)
    return Pass(took_s, took_s, vw_loss(output))


def main() -> None:
    """Write the logs, and run each command in each round."""
    options = parse_options(__doc__.splitlines()[0], needs=("vowpalwabbit",))
    records, rounds = (100_000, 1) if options.quick else (10_000_000, 3)
    with tempfile.TemporaryDirectory(prefix="trilith-whole-") as name:
        folder = Path(name)
        notify(f"writing {records:,} examples in three formats")
        write_logs(folder, records)
        text = ("-d", str(folder / "log.vw"))
        cache = (*text, "--cache_file", str(folder / "log.cache"))
        jobs = {
            kind: Train(
                *(folder / f"{kind}.yaml", folder, _NAMES),
                source={"format": kind, "path": f"log.{kind}"},
                model={"kind": "logistic"},
            )
            for kind in ("csv", "parquet")
        }
        notify("writing VW's cache, and compiling kernels")
        _vw(*cache)
        timed([sys.executable, "-m", "trilith", "warm-up", str(folder / "csv.yaml")])
        found = []
        for _ in range(rounds):
            passes = {"csv": jobs["csv"].run(), "vw_text": _vw(*text)}
            passes |= {"parquet": jobs["parquet"].run(), "vw_cache": _vw(*cache)}
            took = {f"{kind}_s": round(one.process_s, 2) for kind, one in passes.items()}
            notify(json.dumps(took))
            found.append(
                {
                    **took,
                    "csv_vs_vw_text": took["vw_text_s"] / took["csv_s"],
                    "parquet_vs_vw_cache": took["vw_cache_s"] / took["parquet_s"],
                    "whole_log_loss_vs_vw": passes["csv"].log_loss / passes["vw_text"].log_loss,
                }
            )
    finish(options, medians(found))


if __name__ == "__main__":
    main()
