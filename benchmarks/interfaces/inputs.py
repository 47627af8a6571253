"""The log and the jobs of benchmarks.interfaces: a ranker with four labels, sliced by country."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

if TYPE_CHECKING:
    from pathlib import Path

DIM = 16
_LABEL_RATES = {"click": 0.3, "like": 0.1, "share": 0.05, "follow": 0.02}
_START_S = 1_700_000_000
_RECORDS_PER_S = 100


class Size(NamedTuple):
    """The size of an input.

    ids: The number of possible users, and of possible items.
    per_call: The candidates of a prediction, and the IDs of a lookup or a training step.
    """

    records: int
    ids: int
    countries: int
    per_call: int


def ranker_log(size: Size, rng: np.random.Generator) -> pa.Table:
    """Return records whose labels depend on their item."""
    items = rng.integers(size.ids, size=size.records)
    appeal = rng.uniform(0.2, 1.8, size.ids)[items]
    countries = rng.zipf(1.3, size.records) % size.countries
    labels = {
        name: (rng.random(size.records) < rate * appeal).astype(np.int8)
        for name, rate in _LABEL_RATES.items()
    }
    return pa.table(
        {
            "time": _START_S + np.arange(size.records) // _RECORDS_PER_S,
            "user": rng.integers(size.ids, size=size.records),
            "item": items,
            "country": np.char.add("country-", countries.astype(str)),
            **labels,
        }
    )


def ranker_job(name: str, log: Path, **train: int) -> dict[str, Any]:
    """Return the keys of a job whose store is a folder beside the log, with the job's name."""
    return {
        "job": name,
        "source": {"format": "parquet", "path": str(log)},
        "event_time": {"column": "time", "unit": "s"},
        "labels": [{"column": label} for label in _LABEL_RATES],
        "features": [
            {"name": feature, "kind": "categorical"} for feature in ("user", "item", "country")
        ],
        "model": {"kind": "deepfm", "dim": DIM},
        "train": {"metrics": {"group_by": ["country"]}, **train},
        "store": {"url": str(log.with_name(name))},
    }
