"""Run `trilith train` in this process, and record its CPU time after each batch: python with_trilith.py JOB

This file imports nothing from `benchmarks`, so it runs on whichever checkout PYTHONPATH names.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

from trilith import cli
from trilith.base.collector import skip_needless_collections


def main() -> None:
    """Train, and print the result."""
    # The command does this before its imports too.
    skip_needless_collections()
    from trilith.worker.accounting.ledger import Ledger

    job, marks = Path(sys.argv[1]), [(0, 0.0)]
    result = job.with_suffix(".result.json")
    name = "record_outcome" if hasattr(Ledger, "record_outcome") else "account"  # its earlier name
    record: Any = getattr(Ledger, name)

    def marking(*arguments: Any) -> Any:
        examples = record(*arguments)
        marks.append((marks[-1][0] + examples, time.process_time()))
        return examples

    setattr(Ledger, name, marking)
    sys.argv = ["trilith", "train", str(job), "--quiet", "--no-report", "--json", str(result)]
    try:
        cli.main()
    except SystemExit as end:
        if end.code:
            raise
    print(json.dumps({"log_loss": json.loads(result.read_text())["log_loss"], "marks": marks}))


if __name__ == "__main__":
    main()
