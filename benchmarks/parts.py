"""Compare sharded serving (serve.parts) with a replica that holds the whole model.

    python -m benchmarks.parts [--quick] [--json FILE]      (needs the bench extra)

The model and requests are those of benchmarks.predict: DeepFM, 100 packed candidates, 30 features. The client and each
server are separate local processes. All metrics are relative to a full replica.

parts_2_p50_vs_whole, parts_4_p50_vs_whole: median latency with one client, with 2 and 4 parts.
parts_2_vs_whole, parts_4_vs_whole: throughput with 4 clients.
parts_2_cpu_vs_whole, parts_4_cpu_vs_whole: CPU time of all servers per request.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness import finish, median, notify, parse_options
from benchmarks.predict import CALLERS, Server, closed_loop, make_requests
from benchmarks.predict_server import TABLE, features, first_block, model_of
from trilith.base.clock import SystemClock
from trilith.base.rpc.tokens import ClientToken
from trilith.ps.optimizers import AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import TableSpec
from trilith.serving.config import ServingConfig
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import TableStore
from trilith.serving.replica.served_blocks import make_block_preprocessor
from trilith.serving.server.server import PredictServer
from trilith.serving.sharded.other_parts import OtherParts
from trilith.serving.sharded.part import Part
from trilith.serving.sharded.part_client import PartClient
from trilith.serving.sharded.rows_service import RowsServer
from trilith.serving.sharded.version_rules import OneVersion

if TYPE_CHECKING:
    from collections.abc import Sequence

    from benchmarks.harness import Figures
    from trilith.ps.store.formats.rows import BucketRange

KIND = "deepfm"
PARTS = (2, 4)


def _replica(buckets: BucketRange) -> Replica:
    """With the rows of benchmarks.predict_server that these buckets have."""
    model = model_of(KIND)
    table = TableSpec(
        TABLE, model.row_width, AdaGrad(), Initializer("normal", 0.01, model.leading_zeros)
    )
    replica = Replica(
        "bench",
        {TABLE: lambda: TableStore(table, seed=1)},
        SystemClock(),
        dense=model.dense_shapes(),
        prepare=make_block_preprocessor([], buckets=buckets),
    )
    replica.apply(first_block(model))
    return replica


def serve_part(part: Part) -> None:
    """Hand out the rows of a part until the input ends."""
    with RowsServer(_replica(part.buckets), part, ServingConfig()) as server:
        notify(str(server.port))
        sys.stdin.read()


def serve_predictions(ports: Sequence[str]) -> None:
    """Hold part 1, and predict with the others' rows at these ports, until the input ends."""
    parts = 1 + len(ports)
    replica, clock = _replica(Part(1, parts).buckets), SystemClock()
    rule = OneVersion(replica.version())
    clients = [
        PartClient(Part(number, parts), [f"127.0.0.1:{port}"], rule, token=ClientToken(None))
        for number, port in enumerate(ports, start=2)
    ]
    others = OtherParts(replica, [None, *clients], rule)
    predictor = Predictor(features(), lambda: model_of(KIND), replica, clock, weights=others)
    with PredictServer(predictor, clock, ServingConfig(parallel_predictions=CALLERS)) as server:
        notify(str(server.port))
        sys.stdin.read()
    others.close()


def _cpu_s(servers: Sequence[Server]) -> float:
    """Processor time that they have taken so far."""
    ticks = 0
    for server in servers:
        fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])  # of the user and of the system
    return ticks / os.sysconf("SC_CLK_TCK")


def main() -> None:
    """Run all, and print the figures; or serve what the command line says."""
    match sys.argv[1:]:
        case ["hold", part]:
            return serve_part(Part.parse(part))
        case ["answer", *ports]:
            return serve_predictions(ports)
    options = parse_options(__doc__ or "")
    turns, turn_s = (1, 0.5) if options.quick else (5, 2.0)
    requests, _ = make_requests()
    rates: dict[str, list[float]] = {}
    p50s: dict[str, list[float]] = {}
    cpu_ms: dict[str, list[float]] = {}
    with contextlib.ExitStack() as stack:
        servers = {"whole": Server(KIND)}
        all_of = {"whole": [servers["whole"]]}
        for parts in PARTS:
            held = [
                Server("hold", f"{number}/{parts}", module="benchmarks.parts")
                for number in range(2, parts + 1)
            ]
            for holder in held:
                stack.callback(holder.close)
            ports = [holder.port for holder in held]
            name = f"parts_{parts}"
            servers[name] = Server("answer", *ports, module="benchmarks.parts")
            all_of[name] = [servers[name], *held]
        for server in servers.values():
            stack.callback(server.close)
            server.call(requests[0], wait_for_ready=True)
            closed_loop(server, requests, CALLERS, 0.5)
        for _ in range(turns):
            for name, server in servers.items():
                before_s = _cpu_s(all_of[name])
                per_s, _ = closed_loop(server, requests, CALLERS, turn_s)
                took_s = _cpu_s(all_of[name]) - before_s
                rates.setdefault(name, []).append(per_s)
                cpu_ms.setdefault(name, []).append(1e3 * took_s / (per_s * turn_s))
                p50s.setdefault(name, []).append(closed_loop(server, requests, 1, turn_s / 2)[1])
    for name, found in rates.items():
        notify(
            f"{name:8} {median(found):8,.0f} requests/s, p50 {median(p50s[name]) * 1e3:.3f} ms, "
            f"{median(cpu_ms[name]):.2f} ms of CPU time each"
        )
    metrics: Figures = {}
    for name in list(servers)[1:]:
        metrics[f"{name}_p50_vs_whole"] = median(p50s[name]) / median(p50s["whole"])
        metrics[f"{name}_vs_whole"] = median(rates[name]) / median(rates["whole"])
        metrics[f"{name}_cpu_vs_whole"] = median(cpu_ms[name]) / median(cpu_ms["whole"])
    finish(options, metrics)
    return None


if __name__ == "__main__":
    main()
