"""Measure a server's CPU time for a request with 100 candidates to the PyTorch ranker of benchmarks.scaling.

    python -m benchmarks.scaling.serving [--quick] [--json FILE]         (needs the torch extra)

`trilith serve --frozen` responds to one gRPC client. The time is that of the whole process, and omits model updates.

onnx_ms: With default settings, after the server has had enough requests to switch to ONNX Runtime.
torch_ms: With `served_by: torch`.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pyarrow.parquet as pq

from benchmarks.harness import finish, median, notify, parse_options
from benchmarks.interactions import LABEL, TIME
from benchmarks.scaling.jobs import prepare, run_trilith
from benchmarks.served_job import serving
from tests.home import use_temporary_home
from tests.ports import free_port
from trilith import Client

if TYPE_CHECKING:
    from collections.abc import Sequence

    Features = dict[str, Any]
    Request = tuple[Features, list[Features]]

_CANDIDATES, _REQUESTS = 100, 300
_CONTEXT = ("user_id", "history", "C1", "C2", "C3", "C4")


def _requests(folder: Path) -> list[Request]:
    """Return requests from the part of the log that the model has not trained on."""
    log = pq.read_table(folder / "rest.parquet").drop_columns([TIME, LABEL])
    contexts = log.select(_CONTEXT)[:_REQUESTS].to_pylist()
    items = log.drop_columns(list(_CONTEXT))
    return [
        (context, items.slice(number * _CANDIDATES, _CANDIDATES).to_pylist())
        for number, context in enumerate(contexts)
    ]


def _request_ms(file: Path, requests: Sequence[Request], rounds: int) -> float:
    """Return the server's median CPU time per request. One more round warms it up."""
    times_ms = []
    with serving(file, "--frozen") as (pid, address), Client(address, timeout_s=60) as client:
        server = psutil.Process(pid)
        for _ in range(1 + rounds):
            began_s = sum(server.cpu_times()[:2])
            for context, candidates in requests:
                client.predict(context, candidates)
            times_ms.append(1e3 * (sum(server.cpu_times()[:2]) - began_s) / len(requests))
    return median(times_ms[1:])


def main() -> None:
    """Run the benchmark."""
    options = parse_options(__doc__ or "", needs=("torch", "onnxscript", "onnxruntime"))
    use_temporary_home()
    metrics = {}
    with tempfile.TemporaryDirectory(prefix="trilith-") as name:
        folder = Path(name)
        notify("training")
        prepare("torch", "parquet", folder)
        requests = _requests(folder)

        file = folder / "job.yaml"
        job = json.loads(file.read_text()) | {"serve": {"listen": f"127.0.0.1:{free_port()}"}}
        file.write_text(json.dumps(job))
        notify("exporting")
        run_trilith("train", file, "--no-report")  # it stores the graph of a job that serves
        if not any(folder.glob("store/graphs/*")):
            raise RuntimeError("trilith train has stored no ONNX graph")

        for runtime, settings in (("onnx", {}), ("torch", {"served_by": "torch"})):
            notify(f"serving with {runtime}")
            file.write_text(json.dumps(job | {"model": job["model"] | settings}))
            metrics[f"{runtime}_ms"] = _request_ms(file, requests, 1 if options.quick else 5)
    finish(options, metrics)


if __name__ == "__main__":
    main()
