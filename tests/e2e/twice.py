"""A log with duplicate events, and a job that trains on it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import numpy as np

from tests.e2e.jobs import write_job

if TYPE_CHECKING:
    from pathlib import Path

FIRST_S = 1_700_000_000
RECORDS = 900


def write_log(folder: Path, *, again: bool) -> None:
    """Two files, side by side in time. again: a third of the events come twice, up to an hour later."""
    rng = np.random.default_rng(22)
    events: list[dict[str, Any]] = [
        {
            "messageId": f"m-{n}",
            "at": FIRST_S + 20 * n,
            "user": f"u{rng.integers(9)}",
            "items": [f"i{number}" for number in rng.integers(0, 7, 3)],
            "clicked": int(rng.integers(2)),
        }
        for n in range(RECORDS)
    ]
    delivered = [(float(n), event) for n, event in enumerate(events)]
    if again:
        delivered += [(n + int(rng.integers(180)) + 0.5, events[n]) for n in range(0, RECORDS, 3)]
    (folder / "log").mkdir()
    for number in range(2):
        lines = [
            json.dumps(e) + "\n"
            for n, e in sorted(delivered, key=lambda d: d[0])
            if int(e["messageId"][2:]) % 2 == number
        ]
        (folder / "log" / f"{number}.jsonl").write_text("".join(lines))


def job(folder: Path, **changes: Any) -> Path:
    settings = {
        "source": {"format": "jsonl", "path": "log", "unique": "messageId"},
        "event_time": {"column": "at", "unit": "s"},
        "label": {"column": "clicked"},
        "features": [
            {"name": "user", "kind": "categorical"},
            {"name": "items", "kind": "multi_valued"},
        ],
        "train": {"batch_size": 32},
        **changes,
    }
    return write_job(folder, **settings)
