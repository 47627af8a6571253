"""Compare Predict with a bare Python gRPC server that only receives and returns the same bytes.

    python -m benchmarks.predict [--quick] [--json FILE]      (needs the bench extra)

A request has 100 candidates and 30 categorical features, of which 18 are shared context and 12 describe the item.
One fifth are strings. The client and each server are separate processes. The client sends pre-encoded requests and
does not decode responses. Servers alternate in rounds of a few seconds, and results are medians over rounds.

deepfm_vs_bare, fm_vs_bare, lr_vs_bare: throughput with 4 clients and packed requests, relative to the bare server.
p50_vs_bare: median DeepFM latency with one client, relative to the bare server.
candidates_per_s: candidates that DeepFM scores per second with 4 clients.
counted_vs_deepfm: DeepFM throughput with 12 item statistics, relative to none.
named_vs_packed: DeepFM throughput with named features, relative to packed columns.
http_vs_grpc, lr_http_vs_grpc: HTTP throughput of DeepFM and logistic regression, relative to gRPC with named features.
p99_rise_while_syncing: p99 latency at half load with 100,000 row updates per second, relative to no updates.
predict_vs_usual_stack: packed DeepFM throughput relative to FastAPI + Redis + PyTorch (benchmarks.usual_stack).
http_vs_usual_stack: the same if both servers receive the same JSON.
p50_vs_usual_stack: that server's median latency with one client, relative to Trilith's.
forward_vs_onnx: see benchmarks.predict_ceiling.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np

from benchmarks import usual_stack
from benchmarks.harness import finish, median, medians, notify, parse_options
from benchmarks.predict_ceiling import forward_vs_onnx
from benchmarks.predict_server import CANDIDATES, CONTEXT, values_of
from trilith.serving.requests import packed_request, row_wise_request

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from benchmarks.harness import Figures

SIZE = 100
CALLERS = 4
REQUESTS = 256
ROWS_PER_S = 100_000
METHOD = "/trilith.serving.v1.Predict/Predict"
# Callers of the open loop: enough that one is free whenever a request is due.
_OPEN_CALLERS = 16


class Server:
    """A child process, and a channel to it."""

    def __init__(self, *arguments: str, module: str = "benchmarks.predict_server") -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdout is not None  # noqa: S101  # it is a pipe
        self.pid = self._process.pid
        self.port, _, self.http_port = self._process.stdout.readline().strip().partition(" ")
        self._channel = grpc.insecure_channel(f"127.0.0.1:{self.port}")
        self.call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(METHOD)

    def change_rows(self, per_s: int) -> None:
        """From now on."""
        assert self._process.stdin is not None  # noqa: S101  # it is a pipe
        self._process.stdin.write(f"{per_s}\n")
        self._process.stdin.flush()

    def close(self) -> None:
        """End it."""
        self._channel.close()
        self._process.communicate(timeout=30)


class HttpCallers:
    """Calls over HTTP, each thread on a connection of its own. Like those of gRPC they send what was encoded before."""

    def __init__(self, server: Server) -> None:
        self._address = "127.0.0.1", int(server.http_port)
        self._connections: dict[int, socket.socket] = {}

    def call(self, request: bytes) -> bytes:
        """The answer to a whole request of make_http_requests()."""
        connection = self._connections.get(threading.get_ident())
        if connection is None:
            connection = socket.create_connection(self._address)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._connections[threading.get_ident()] = connection
        connection.sendall(request)
        response = b""
        while not response.endswith(b"}\n") and (part := connection.recv(1 << 16)):
            response += part
        if not response.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"unexpected response from the server: {response[:300]!r}")
        return response

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()


def make_requests() -> tuple[list[bytes], list[bytes]]:
    """The same requests packed and by name."""
    packed, named = [], []
    for context, columns, candidates in _features():
        packed.append(packed_request(context, columns).SerializeToString())
        named.append(row_wise_request(context, candidates).SerializeToString())
    return packed, named


def make_http_requests() -> list[bytes]:
    """The same once more."""
    head = b"POST /v1/predict HTTP/1.1\r\nHost: bench\r\nContent-Length: %d\r\n\r\n%b"
    requested = (
        {"context": context, "candidates": candidates} for context, _, candidates in _features()
    )
    bodies = (json.dumps(request, separators=(",", ":")).encode() for request in requested)
    return [head % (len(body), body) for body in bodies]


def _features() -> Iterator[tuple[dict[str, Any], dict[str, Any], list[dict[str, Any]]]]:
    """Of each request: its context, and its candidates by column and one by one. Small numbers are drawn more often, as popular
    items are.
    """
    rng = np.random.default_rng(3)
    for _ in range(REQUESTS):
        context = {
            name: values_of(name, _draw_ids(rng, ids, 1))[0] for name, ids in CONTEXT.items()
        }
        columns = {
            name: values_of(name, _draw_ids(rng, ids, SIZE)) for name, ids in CANDIDATES.items()
        }
        candidates = [{name: column[i] for name, column in columns.items()} for i in range(SIZE)]
        yield context, columns, candidates


def _draw_ids(rng: np.random.Generator, ids: int, count: int) -> np.ndarray:
    return (ids * rng.random(count) ** 3).astype(np.int64)


def closed_loop(
    server: Server | HttpCallers, requests: Sequence[bytes], callers: int, seconds: float
) -> tuple[float, float]:
    """Requests a second, and the median latency, of callers that each ask again as soon as answered."""
    end_s = time.perf_counter() + seconds
    found: list[list[float]] = [[] for _ in range(callers)]

    def ask(number: int) -> None:
        times, at = found[number], number * len(requests) // callers
        while (began_s := time.perf_counter()) < end_s:
            server.call(requests[at % len(requests)])
            times.append(time.perf_counter() - began_s)
            at += 1

    began_s = time.perf_counter()
    _in_threads(ask, callers)
    took_s = time.perf_counter() - began_s
    times = np.concatenate(found)
    return len(times) / took_s, float(np.median(times))


def open_loop(server: Server, requests: Sequence[bytes], per_s: float, seconds: float) -> float:
    """The 99th percentile of latency where requests come at this rate, at random, whatever the answers do."""
    rng = np.random.default_rng(4)
    due = np.cumsum(rng.exponential(1 / per_s, round(per_s * seconds)))
    times = np.zeros(len(due))
    began_s = time.perf_counter()
    turn = iter(range(len(due)))
    lock = threading.Lock()

    def ask(_: int) -> None:
        while True:
            with lock:
                at = next(turn, None)
            if at is None:
                return
            due_s = began_s + due[at]
            time.sleep(max(0.0, due_s - time.perf_counter()))
            server.call(requests[at % len(requests)])
            times[at] = time.perf_counter() - due_s

    _in_threads(ask, _OPEN_CALLERS)
    return float(np.quantile(times, 0.99))


def _in_threads(work: object, count: int) -> None:
    threads = [threading.Thread(target=work, args=(number,)) for number in range(count)]  # type: ignore[arg-type]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@contextlib.contextmanager
def running_servers(requests: Sequence[bytes]) -> Iterator[dict[str, Server]]:
    """All servers. The bare one returns what the others do."""
    with contextlib.ExitStack() as stack:
        servers = {kind: Server(kind) for kind in ("lr", "fm", "deepfm", "counted")}
        for server in servers.values():
            stack.callback(server.close)
        file = stack.enter_context(tempfile.NamedTemporaryFile())
        Path(file.name).write_bytes(servers["deepfm"].call(requests[0], wait_for_ready=True))
        servers["bare"] = Server("bare", file.name)
        stack.callback(servers["bare"].close)
        for server in servers.values():
            closed_loop(server, requests, CALLERS, 0.5)
        yield servers


def compare_with_baseline(
    ours: Server, packed: Sequence[bytes], plain: Sequence[bytes], turns: int, turn_s: float
) -> Figures:
    """DeepFM here and there, in turn."""
    if lacking := usual_stack.missing_dependencies():
        notify(f"predict_vs_usual_stack is skipped; install {', '.join(lacking)}")
        return {}
    found = []
    with contextlib.closing(Server(module="benchmarks.usual_stack")) as usual:

        def over_http(server: Server, callers: int, seconds: float) -> tuple[float, float]:
            with contextlib.closing(HttpCallers(server)) as connections:
                return closed_loop(connections, plain, callers, seconds)

        over_http(usual, CALLERS, turn_s)
        for _ in range(turns):
            rate, p50_s = over_http(usual, CALLERS, turn_s)[0], over_http(usual, 1, turn_s / 2)[1]
            found.append(
                {
                    "usual_stack_per_s": rate,
                    "usual_stack_p50_ms": p50_s * 1e3,
                    "p50_vs_usual_stack": p50_s / closed_loop(ours, packed, 1, turn_s / 2)[1],
                    "predict_vs_usual_stack": closed_loop(ours, packed, CALLERS, turn_s)[0] / rate,
                    "http_vs_usual_stack": over_http(ours, CALLERS, turn_s)[0] / rate,
                }
            )
    return medians(found)


def main() -> None:
    """Run all, and print the figures."""
    options = parse_options(__doc__ or "", needs=("onnx", "onnxruntime", "threadpoolctl"))
    turns, turn_s = (1, 0.5) if options.quick else (5, 2.0)
    packed, named = make_requests()
    plain = make_http_requests()
    notify(
        f"requests of {len(packed[0]):,} bytes packed, {len(named[0]):,} by name, {len(plain[0]):,} over HTTP"
    )
    rates: dict[str, list[float]] = {}
    p50s: dict[str, list[float]] = {}
    p99s: dict[str, list[float]] = {"quiet": [], "syncing": []}
    with running_servers(packed) as servers:
        for _ in range(turns):
            for kind, server in servers.items():
                rates.setdefault(kind, []).append(closed_loop(server, packed, CALLERS, turn_s)[0])
            for kind in ("bare", "deepfm"):
                p50s.setdefault(kind, []).append(
                    closed_loop(servers[kind], packed, 1, turn_s / 2)[1]
                )
            for kind, prefix in (("deepfm", ""), ("lr", "lr_")):
                rate = closed_loop(servers[kind], named, CALLERS, turn_s)[0]
                rates.setdefault(f"{prefix}named", []).append(rate)
                with contextlib.closing(HttpCallers(servers[kind])) as callers:
                    rate = closed_loop(callers, plain, CALLERS, turn_s)[0]
                rates.setdefault(f"{prefix}http", []).append(rate)
        usual = compare_with_baseline(servers["deepfm"], packed, plain, turns, turn_s)
        half = median(rates["deepfm"]) / 2
        for _ in range(turns):
            for name, per_s in (("quiet", 0), ("syncing", ROWS_PER_S)):
                servers["deepfm"].change_rows(per_s)
                p99s[name].append(open_loop(servers["deepfm"], packed, half, 2 * turn_s))
    for kind, found in rates.items():
        notify(f"{kind:8} {median(found):8,.0f} requests/s")
    for kind, found in p50s.items():
        notify(f"{kind:8} p50 {median(found) * 1e3:.3f} ms with one caller")
    for kind, found in p99s.items():
        notify(f"{kind:8} p99 {median(found) * 1e3:.3f} ms at {half:,.0f} requests/s")

    def against(other: str, kind: str) -> float:
        pairs = zip(rates[kind], rates[other], strict=True)
        return median([own / baseline for own, baseline in pairs])

    metrics: Figures = {
        "deepfm_vs_bare": against("bare", "deepfm"),
        "fm_vs_bare": against("bare", "fm"),
        "lr_vs_bare": against("bare", "lr"),
        "p50_vs_bare": median(p50s["deepfm"]) / median(p50s["bare"]),
        "candidates_per_s": SIZE * median(rates["deepfm"]),
        "counted_vs_deepfm": against("deepfm", "counted"),
        "named_vs_packed": median(rates["named"]) / median(rates["deepfm"]),
        "http_vs_grpc": against("named", "http"),
        "lr_http_vs_grpc": against("lr_named", "lr_http"),
        "p99_rise_while_syncing": median(p99s["syncing"]) / median(p99s["quiet"]),
        "forward_vs_onnx": forward_vs_onnx(SIZE, turns),
    }
    finish(options, metrics | usual)


if __name__ == "__main__":
    main()
