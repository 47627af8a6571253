"""Measure the memory savings and quality cost of expiring a factorization machine's unused IDs (Monolith, section 2.1).

Rows are counted after nine days. Bytes are the table's peak size. AucLoss is 1 - progressive AUC.
"""

from __future__ import annotations

from typing import Any

from experiments.finding import Effort, Finding, Table, change, each
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import STREAMS, auc, job_of, load_streams

NAMES = ("Globo", "synthetic")
TTLS = (None, "3d", "1d", "6h", "1h")


def run(stream: str, ttl: str | None, seed: int, part: int) -> tuple[int, int, float]:
    """Rows, bytes, AucLoss."""
    records = STREAMS[stream](seed, part)
    job = job_of(records, {"kind": "fm", "dim": 8}, ttl=ttl)
    model = OnlineModel(**job, train={"seed": seed})
    loss = 1 - auc(model.predict_and_train_slates(records), records)
    return len(model.table.export().fids), model.table.allocated_bytes, loss


def find(effort: Effort) -> Finding:
    found = each(run, NAMES, TTLS, effort.seeds, [load_streams(NAMES, effort)])[..., 0, :]
    figure, (left, right) = panels(["rows", "AucLoss"], "ttl", "% against no expiry")
    rows: list[Any] = []
    for name, (never, *others) in zip(NAMES, found, strict=True):
        changes = [
            [change(result[:, at], never[:, at], digits) for result in others]
            for at, digits in enumerate((1, 0, 2))
        ]
        count, size, loss = never.mean(axis=0)
        rows.append((f"{name}, never", f"{count:,.0f}", f"{size / 1e6:.1f} MB", f"{loss:.4f}"))
        rows += [(f"… {ttl}", *cells) for ttl, *cells in zip(TTLS[1:], *changes, strict=True)]
        plot_curve(left, TTLS[1:], changes[0], name)
        plot_curve(right, TTLS[1:], changes[2], name)
    return Finding([Table(("ttl", "rows", "bytes", "AucLoss"), rows)], figure)
