"""A FastAPI + Redis + PyTorch server for the DeepFM of benchmarks.predict, as a baseline.

    python -m benchmarks.usual_stack      (needs the bench extra and redis-server)

It uses uvicorn, orjson, a Unix socket for Redis, one deduplicated MGET per request, and a module in inference mode on one thread.
It accepts the JSON of docs/reference/http-api.md, prints its port, and exits when standard input closes.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from benchmarks.harness import notify
from benchmarks.predict_server import CANDIDATES, CONTEXT, values_of

if TYPE_CHECKING:
    from collections.abc import Iterator

_DIM, _HIDDEN = 16, (256, 128)
_PACKAGES = ("fastapi", "orjson", "redis", "torch", "uvicorn")
_START_S = 10.0
_ZEROS = bytes(4 * (1 + _DIM))


def missing_dependencies() -> list[str]:
    """What it needs, and this machine lacks."""
    packages = [name for name in _PACKAGES if importlib.util.find_spec(name) is None]
    return packages if shutil.which("redis-server") else [*packages, "redis-server"]


@contextlib.contextmanager
def filled_redis() -> Iterator[Any]:
    """A client of a server of its own, which has a row for each id and listens on no port."""
    redis: Any = importlib.import_module("redis")
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/redis.sock"
        command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", ""]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, cwd=folder) as server:
            try:
                client = redis.Redis(unix_socket_path=path)
                _wait_for(client, redis.ConnectionError)
                rng = np.random.default_rng(1)
                for name, ids in {**CONTEXT, **CANDIDATES}.items():
                    rows = rng.normal(0, 0.05, (ids, 1 + _DIM)).astype(np.float32)
                    values = zip(values_of(name, np.arange(ids)), rows, strict=True)
                    client.mset({f"{name}:{value}": row.tobytes() for value, row in values})
                yield client
            finally:
                server.terminate()


def _wait_for(client: Any, rejection: type[Exception]) -> None:
    end_s = time.monotonic() + _START_S
    while time.monotonic() < end_s:
        with contextlib.suppress(rejection):
            client.ping()
            return
        time.sleep(0.05)
    sys.exit(f"redis-server did not respond within {_START_S:g} s")


def make_deepfm(torch: Any) -> Any:
    """Rows float32[u, 1 + dim] and places int64[n, fields] -> probabilities."""
    torch.set_num_threads(1)
    fields = len(CONTEXT) + len(CANDIDATES)
    layers: list[Any] = []
    for width, out in pairwise([fields * _DIM, *_HIDDEN]):
        layers += [torch.nn.Linear(width, out), torch.nn.ReLU()]
    mlp = torch.nn.Sequential(*layers, torch.nn.Linear(_HIDDEN[-1], 1)).requires_grad_(
        requires_grad=False
    )

    def forward(rows: Any, places: Any) -> Any:
        own = torch.nn.functional.embedding(places, rows)
        vectors = own[:, :, 1:]
        sums = vectors.sum(1)
        pairs = 0.5 * ((sums * sums).sum(1) - (vectors * vectors).sum((1, 2)))
        return torch.sigmoid(own[:, :, 0].sum(1) + pairs + mlp(vectors.flatten(1))[:, 0])

    return forward


def application(client: Any) -> Any:
    """FastAPI with the one route."""
    fastapi, orjson, torch = map(importlib.import_module, ("fastapi", "orjson", "torch"))
    model, app = make_deepfm(torch), fastapi.FastAPI()

    async def predict(request: Any) -> Any:
        requested = orjson.loads(await request.body())
        keys: dict[str, int] = {}

        def places_of(values: dict[str, Any], names: dict[str, int]) -> list[int]:
            return [keys.setdefault(f"{name}:{values[name]}", len(keys)) for name in names]

        shared = places_of(requested["context"], CONTEXT)
        places = np.array(
            [shared + places_of(candidate, CANDIDATES) for candidate in requested["candidates"]]
        )
        found = bytearray().join(row or _ZEROS for row in client.mget(list(keys)))
        rows = torch.frombuffer(found, dtype=torch.float32).view(len(keys), -1)
        with torch.inference_mode():
            probabilities = model(rows, torch.from_numpy(places)).numpy()
        options = orjson.OPT_SERIALIZE_NUMPY | orjson.OPT_APPEND_NEWLINE
        body = orjson.dumps({"probabilities": probabilities}, option=options)
        return fastapi.Response(body, media_type="application/json")

    app.add_route("/v1/predict", predict, methods=["POST"])
    return app


def main() -> None:
    """Serve until the input ends."""
    uvicorn: Any = importlib.import_module("uvicorn")
    with filled_redis() as client, socket.create_server(("127.0.0.1", 0)) as listening:
        config = uvicorn.Config(application(client), log_level="warning", access_log=False)
        server = uvicorn.Server(config)
        serving = threading.Thread(target=server.run, args=([listening],))
        serving.start()
        port = listening.getsockname()[1]
        notify(f"{port} {port}")
        sys.stdin.read()
        server.should_exit = True
        serving.join()


if __name__ == "__main__":
    main()
