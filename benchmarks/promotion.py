"""Count failed predictions while models are added, promoted and removed under load.

    python -m benchmarks.promotion [--quick] [--json FILE]

A separate process serves a trained DeepFM model. Requests with 20 candidates arrive randomly at 70% of its capacity. Half use
PredictClient, and half use plain gRPC without retries. At one-second intervals, the benchmark adds a second model with half
of the traffic, promotes it, promotes the first model again, and removes the second.

requests, promotions: the total counts.
failed_by_client, failed_by_grpc: requests without a response within 2 s, for each kind of client.
p99_ms, p99_rise: p99 latency during the changes, in milliseconds and relative to the same load without changes.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np

from benchmarks.harness import finish, notify, parse_options
from benchmarks.served_job import admin_address, serving
from trilith.base.clock import SystemClock
from trilith.cluster.admin.client import AdminClient
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving import predict_pb2 as pb
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError
from trilith.tools.load.open_loop import OK, LoadSettings, OpenLoop, request_send_times
from trilith.tools.load.synthetic import SyntheticRequests

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.tools.load.open_loop import Recording

CANDIDATES = 20
CALLERS = 32
FIRST_RATE, STEP = 100.0, 1.25
SOON_MS = 100.0
SHARE = 0.7
DEADLINE_S = 2.0
PAUSE_S = 1.0
_METHOD = "/trilith.serving.v1.Predict/Predict"
_FEATURES = ("user_id", "item_id", "user_segment", "item_tags", "user_interests")


class PlainError(PredictError):
    """A call by gRPC alone that failed."""

    def __init__(self, error: Any) -> None:
        self.status = error.code().name
        super().__init__(str(error.details()))


def write_job(folder: Path, name: str, dim: int) -> Path:
    """A job with a store of its own, on the same stream as any other."""
    features = [
        {
            "name": column,
            "kind": "multi_valued" if column in _FEATURES[3:] else "categorical",
            "column": column,
        }
        for column in _FEATURES
    ]
    job = {
        "job": name,
        "source": {"format": "synthetic", "records": 50_000},
        "features": features,
        "model": {"kind": "deepfm", "dim": dim, "hidden": [32]},
        "store": {"url": f"store-{name}"},
        "serve": {"listen": "127.0.0.1:0"},
        "admin": {"listen": "127.0.0.1:0"},
    }
    file = folder / f"{name}.yaml"
    file.write_text(json.dumps(job))
    return file


def load(
    client: PredictClient,
    target: str,
    requests: Sequence[pb.PredictRequest],
    settings: LoadSettings,
) -> Recording:
    """Every other request through the client."""
    with grpc.insecure_channel(target) as channel:
        call = channel.unary_unary(
            _METHOD, pb.PredictRequest.SerializeToString, pb.PredictResponse.FromString
        )

        def ask(number: int, timeout_s: float) -> pb.PredictResponse:
            request = requests[number % len(requests)]
            if number % 2 == 0:
                return client.send(request, timeout_s=timeout_s)
            try:
                response: pb.PredictResponse = call(request, timeout=timeout_s)
            except grpc.RpcError as error:
                raise PlainError(error) from error
            return response

        due_s = request_send_times(settings, np.random.default_rng(settings.seed))
        loop = OpenLoop(
            ask, due_s, callers=settings.callers, deadline_s=DEADLINE_S, clock=SystemClock()
        )
        return loop.run(threading.Event())


def capacity(client: PredictClient, target: str, requests: Sequence[pb.PredictRequest]) -> float:
    """The highest rate, by steps of a quarter, at which the server keeps up: 99 of 100 answers come within SOON_MS."""
    rate = FIRST_RATE
    while True:
        found = load(client, target, requests, LoadSettings(rate, 3.0, callers=CALLERS))
        if any(status != OK for status in found.statuses) or p99_ms(found) > SOON_MS:
            return rate / STEP
        rate *= STEP


def change_models(job: AdminClient, source: ModelSource, done: threading.Event) -> int:
    """Add a model, promote it, go back and remove it, until done. Returns the number of promotions."""
    promotions = 0
    while not done.is_set():
        job.add_model(source, 0.5, new_columns=False)
        while not all(model.ready == model.replicas for model in job.models()):
            done.wait(0.01)
        for name in ("candidate", "champion"):
            job.promote(name, max_behind_s=3_600.0)
            promotions += 1
            done.wait(PAUSE_S)
        job.remove_model("candidate")
        done.wait(PAUSE_S)
    return promotions


def p99_ms(recording: Recording) -> float:
    """From the moment at which a request was due."""
    return float(np.nanpercentile(recording.ended_s - recording.due_s, 99) * 1e3)


def main() -> None:
    """Run all, and print the figures."""
    options = parse_options(__doc__ or "")
    seconds = 5.0 if options.quick else 60.0
    with tempfile.TemporaryDirectory() as made:
        folder = Path(made)
        champion, candidate = write_job(folder, "champion", 8), write_job(folder, "candidate", 16)
        learn = [sys.executable, "-m", "trilith", "train", str(candidate), "--quiet"]
        subprocess.run(learn, check=True)
        source = ModelSource("", candidate.read_text(), str(candidate), str(folder))
        with serving(champion) as (_, target), PredictClient(target, timeout_s=60.0) as client:
            pause = threading.Event()
            with AdminClient(admin_address(folder / "store-champion")) as job:
                while job.status().state != "finished" or not client.get_model().ready:
                    pause.wait(0.1)
                drawn = SyntheticRequests(candidates=CANDIDATES).generate(
                    client.get_model().features, np.random.default_rng(1)
                )
                requests = [next(drawn) for _ in range(500)]
                for number, request in enumerate(requests):
                    request.request_id = str(number)
                rate = SHARE * capacity(client, target, requests)
                notify(
                    f"{rate:.0f} requests per second, which is {SHARE:.0%} of the server's capacity"
                )
                settings = LoadSettings(rate, seconds, callers=CALLERS)
                quiet = load(client, target, requests, replace(settings, duration_s=5.0))
                done, promotions = threading.Event(), list[int]()
                operator = threading.Thread(
                    target=lambda: promotions.append(change_models(job, source, done))
                )
                operator.start()
                busy = load(client, target, requests, settings)
                done.set()
                operator.join()
    failed = [status != OK for status in busy.statuses]
    for status, fault in busy.faults.items():
        notify(f"{status}: {fault}")
    finish(
        options,
        {
            "requests": float(len(failed)),
            "promotions": float(sum(promotions)),
            "failed_by_client": float(sum(failed[::2])),
            "failed_by_grpc": float(sum(failed[1::2])),
            "p99_ms": p99_ms(busy),
            "p99_rise": p99_ms(busy) / p99_ms(quiet),
        },
    )


if __name__ == "__main__":
    main()
