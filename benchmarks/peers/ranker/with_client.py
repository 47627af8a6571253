"""Serve the trained ranker, and time Predict: python -m benchmarks.peers.ranker.with_client FOLDER REQUESTS

Each request has the items of the log's next 100 records as Arrow columns, and the context of the first of them.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import psutil
import pyarrow.parquet as pq

from benchmarks.peers.ranker import CANDIDATES, NUMBERS, SPARSE, is_item_column
from benchmarks.served_job import serving
from trilith.serving.client import PredictClient


def _request(records: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    names = SPARSE + NUMBERS
    context = {name: records[name][0].as_py() for name in names if not is_item_column(name)}
    return context, {name: records[name] for name in names if is_item_column(name)}


def _cpu_s(processes: list[psutil.Process]) -> float:
    return float(sum(sum(process.cpu_times()[:2]) for process in processes))


def main() -> None:
    """Print the CPU time of a request in the server and in the client."""
    folder, count = Path(sys.argv[1]), int(sys.argv[2])
    records = next(pq.ParquetFile(folder / "log.parquet").iter_batches((count + 1) * CANDIDATES))
    requests = [_request(records.slice(at * CANDIDATES, CANDIDATES)) for at in range(count + 1)]
    with (
        serving(folder / "job.yaml", "--frozen", "--listen", "127.0.0.1:0") as (_, address),
        PredictClient(address, timeout_s=120.0) as client,
    ):
        client.predict_packed(*requests[0])
        server = psutil.Process().children(recursive=True)
        server_began_s = _cpu_s(server)
        client_began_s = time.process_time()
        for request in requests[1:]:
            client.predict_packed(*request)
        client_s = time.process_time() - client_began_s
        server_s = _cpu_s(server) - server_began_s
    print(json.dumps({"request_ms": 1e3 * server_s / count, "client_ms": 1e3 * client_s / count}))


if __name__ == "__main__":
    main()
