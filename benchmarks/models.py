"""Measure the memory and traffic split of a server with four models on one base model.

    python -m benchmarks.models [--quick] [--json FILE]

The base model has 3 million rows of 17 weights, and four jobs train on top of it. One job serves in its own process.
The other three models get 10, 20 and 30% of its 20,000 requests.

four_models_rss_ratio: the server's resident memory with four models, relative to one.
one_model_mb: its resident memory with one model.
split_error: the largest difference between a model's configured and actual traffic share.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.harness import finish, notify, parse_options
from benchmarks.served_job import admin_address, serving
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

_COLUMNS = ("user", "item", "page")
_SHARES = {"second": 0.1, "third": 0.2, "fourth": 0.3}
_READY_S = 120.0


def write_job(folder: Path, name: str, data: str, **changes: Any) -> Path:
    """A job with a store of its own."""
    job = {
        "job": name,
        "source": {"format": "parquet", "path": data},
        "event_time": {"column": "at", "unit": "s"},
        "label": {"column": "label"},
        "features": [{"name": column, "kind": "categorical"} for column in _COLUMNS],
        "store": {"url": f"store-{name}"},
        **changes,
    }
    file = folder / f"{name}.yaml"
    file.write_text(json.dumps(job))
    return file


def write_data(file: Path, records: int) -> None:
    """Records whose ids are all different."""
    rng = np.random.default_rng(1)
    columns = {name: np.arange(records) for name in _COLUMNS}
    labels = rng.integers(0, 2, records)
    times = 1_700_000_000 + np.arange(records) // 1000
    pq.write_table(pa.table({"at": times, "label": labels, **columns}), file)


def run(*arguments: object) -> None:
    """Run the command to its end."""
    command = [sys.executable, "-m", "trilith", *map(str, arguments)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def rss_mb(pid: int) -> float:
    """Resident memory of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096 / 1e6


def wait_until_ready(job: AdminClient, models: int) -> None:
    """Until so many models answer on every replica."""
    pause = threading.Event()
    for _ in range(int(_READY_S / 0.1)):
        found = job.models()
        if len(found) >= models and all(model.ready == model.replicas for model in found):
            return
        pause.wait(0.1)
    raise RuntimeError(f"models are not ready after {_READY_S:g} s: {job.models()}")


def split_error(client: PredictClient, requests: int) -> float:
    """See the module."""
    answers = Counter(
        client.predict({"user": n}, [{"item": n, "page": 1}], request_id=str(n)).model
        for n in range(requests)
    )
    notify(f"answers: {dict(answers)}")
    return max(abs(answers[name] / requests - share) for name, share in _SHARES.items())


def main() -> None:
    """Run all, and print the figures."""
    options = parse_options(__doc__ or "")
    records, requests = (50_000, 2_000) if options.quick else (1_000_000, 20_000)
    with tempfile.TemporaryDirectory() as made:
        folder = Path(made)
        write_data(folder / "large.parquet", records)
        write_data(folder / "small.parquet", 1_000)
        weekly = write_job(folder, "weekly", "large.parquet", model={"kind": "fm", "dim": 16})
        run("train", weekly, "--quiet", "--no-report")
        OfflineStore.open(str(folder / "store-weekly")).create_snapshot("first")
        rest: dict[str, Any] = {"base": {"job": "weekly.yaml"}, "model": {"kind": "logistic"}}
        others = [write_job(folder, name, "small.parquet", **rest) for name in _SHARES]
        for other in others:
            run("train", other, "--quiet", "--no-report")
        local = {"listen": "127.0.0.1:0"}
        first = write_job(folder, "first", "small.parquet", serve=local, admin=local, **rest)
        with serving(first) as (pid, target), PredictClient(target, timeout_s=60.0) as client:
            split_error(client, 100)
            with AdminClient(admin_address(folder / "store-first")) as job:
                single = rss_mb(pid)
                for file, share in zip(others, _SHARES.values(), strict=True):
                    source = ModelSource("", file.read_text(), str(file), str(folder))
                    job.add_model(source, share, new_columns=False)
                wait_until_ready(job, 1 + len(others))
                error = split_error(client, requests)
                four = rss_mb(pid)
    finish(
        options,
        {"four_models_rss_ratio": four / single, "one_model_mb": single, "split_error": error},
    )


if __name__ == "__main__":
    main()
