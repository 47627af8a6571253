"""A replica of a job of tables alone, and its clients. Running this module starts the replica."""

from __future__ import annotations

import http.client
import sys
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from benchmarks.harness import notify
from benchmarks.peers.lookup.table import Reader, table_weights
from benchmarks.peers.shard.table import DIM, TIMEOUT_S, next_line, server_process
from benchmarks.peers.shard.workload import Workload
from trilith.base.clock import SystemClock
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.models.external import External
from trilith.ps.block.block import Block, TableDelta
from trilith.ps.optimizers import Sgd
from trilith.ps.table.spec import TableSpec
from trilith.serving.client import PredictClient
from trilith.serving.config import ServingConfig
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import ServingTable, TableStores
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import F32, I64

_MODEL = "bench"
# In slot 0, a feature ID equals its raw integer.
_FEATURE = Categorical("item", "item", slot=0)


class _JsonResponse(msgspec.Struct):
    embeddings: list[list[float]] = []
    embeddings_base64: bytes = b""


@contextmanager
def open_readers(ids: I64) -> Iterator[dict[str, Reader]]:
    """Start a replica with a row for each ID of Workload(len(ids))."""
    with server_process([sys.executable, "-m", __name__, str(len(ids))]) as server:
        target, http_address = next_line(server, "the replica").split()
        with (
            PredictClient(target, timeout_s=TIMEOUT_S) as client,
            closing(http.client.HTTPConnection(http_address, timeout=TIMEOUT_S)) as connection,
        ):

            def read_grpc(keys: Any) -> F32:
                return client.lookup(_FEATURE.name, keys).embeddings

            def post(keys: list[int], *, base64: bool) -> _JsonResponse:
                request = {"feature": _FEATURE.name, "ids": keys, "base64": base64}
                connection.request("POST", "/v1/lookup", msgspec.json.encode(request))
                return msgspec.json.decode(connection.getresponse().read(), type=_JsonResponse)

            def read_base64(keys: list[int]) -> F32:
                floats = post(keys, base64=True).embeddings_base64
                return np.frombuffer(floats, "<f4").reshape(-1, DIM)

            def read_json(keys: list[int]) -> F32:
                return np.array(post(keys, base64=False).embeddings, np.float32)

            yield {
                "grpc": Reader(server.pid, np.asarray, read_grpc),
                "grpc_strings": Reader(server.pid, _as_strings, read_grpc),
                "http_base64": Reader(server.pid, np.ndarray.tolist, read_base64),
                "http_json": Reader(server.pid, np.ndarray.tolist, read_json),
            }


def _as_strings(ids: I64) -> list[str]:
    return [str(value) for value in ids.tolist()]


def _base_snapshot(rows: int) -> Block:
    delta = TableDelta(
        fids=Workload(rows).ids,
        last_seen_s=np.zeros(rows, np.uint32),
        weights=table_weights(rows),
        state=np.zeros((rows, 0), np.float32),
        removed=np.zeros(0, np.uint64),
    )
    return Block(
        model=_MODEL,
        shard=0,
        generation=0,
        epoch=1,
        base=True,
        event_ts_us=0,
        sealed_us=0,
        has_new_examples=False,
        positions={},
        tables={_FEATURE.table: delta},
        dense={},
        filters={},
    )


def serve(rows: int) -> None:
    """Print the addresses of a replica with the default settings, and serve until the input ends."""
    clock = SystemClock()
    table = ServingTable(TableSpec(_FEATURE.table, DIM, Sgd(learning_rate=0.1)), seed=0)
    replica = Replica(_MODEL, {_FEATURE.table: TableStores(table)}, clock)
    replica.apply(_base_snapshot(rows))

    predictor = Predictor(FeatureSpec((_FEATURE,)), External, replica, clock)
    config = ServingConfig(http_port=0, lookup=(_FEATURE.name,))
    with PredictServer(predictor, clock, config) as server:
        notify(f"{server.target} {config.http_host}:{server.http_port}")
        sys.stdin.read()


if __name__ == "__main__":
    serve(int(sys.argv[1]))
