"""Run `trilith train` in this process, and time its training: python -m benchmarks.peers.ranker.with_trilith FOLDER"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

from trilith import cli
from trilith.base.collector import skip_needless_collections


def _cpu_s() -> float:
    """Return the CPU time of this process and its finished children."""
    return sum(os.times()[:4])


def main() -> None:
    """Train, and print the result. The time runs from before the worker opens the log to the end of the command."""
    # The command does this before its imports too.
    skip_needless_collections()
    from trilith.worker.batch_loop import BatchLoop

    train = BatchLoop.train
    starts_s = []

    def timed_train(*arguments: Any, **options: Any) -> Any:
        starts_s.append(_cpu_s())
        return train(*arguments, **options)

    BatchLoop.train = timed_train  # type: ignore[method-assign]
    job, result = (Path(sys.argv[1], name) for name in ("job.yaml", "result.json"))
    sys.argv = ["trilith", "train", str(job), "--quiet", "--no-report", "--json", str(result)]
    try:
        cli.main()
    except SystemExit as end:
        if end.code:
            raise
    print(json.dumps(json.loads(result.read_text()) | {"training_s": _cpu_s() - starts_s[0]}))


if __name__ == "__main__":
    main()
