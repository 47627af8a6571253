"""What fuzzed ports are sent: valid requests of every method, and what is made of them by a number."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import pyarrow as pa

from tests.faults.mutations import mutate_bytes, mutate_frame, mutate_header, mutate_values
from tests.ps.shards import make_push
from trilith.cluster.admin import admin_pb2 as admin
from trilith.ingest import events_pb2 as events
from trilith.ps.block.block import Cursor
from trilith.ps.exchange.messages import encode_pull, encode_push
from trilith.ps.net import connection, messages
from trilith.serving import predict_pb2 as predict
from trilith.serving.requests import packed_request, row_wise_request

if TYPE_CHECKING:
    from google.protobuf.message import Message

_CONTEXT: dict[str, Any] = {"user_id": 3, "country": "SE", "age": 31.5, "position": 1}
_CANDIDATES: dict[str, list[Any]] = {
    "item_id": [1, 2, 3],
    "tags": [["a", "b"], None, ["c"]],
    "title": ["one two", "", "x"],
    "price": [0.5, 2.0, 1e6],
}
_NAMED = row_wise_request(
    _CONTEXT, [{name: values[i] for name, values in _CANDIDATES.items()} for i in range(3)]
)
_PACKED = packed_request(_CONTEXT, _CANDIDATES)
_ONE = row_wise_request(_CONTEXT, [{"item_id": 1, "tags": ["a"]}])
_RECORDS = [{"user": i, "item": "é", "price": 1.5, "tags": ["a"], "page": {"id": i}} for i in range(3)]  # fmt: skip


def _arrow() -> bytes:
    columns: Any = {"user": [1, 2], "text": ["a", None], "several": [[1], []]}
    records = pa.RecordBatch.from_pydict(columns)
    out = pa.BufferOutputStream()
    with pa.ipc.new_stream(out, records.schema) as stream:
        stream.write_batch(records)
    return out.getvalue().to_pybytes()


_SKIPS = {"p": admin.Ranges(ranges=[admin.Range(begin=5, end=9)])}
_MESSAGES: dict[str, dict[str, list[Message]]] = {
    "predict": {
        "/trilith.serving.v1.Predict/Predict": [_NAMED, _PACKED, _PACKED],
        "/trilith.serving.v1.Predict/Explain": [_ONE],
        "/trilith.serving.v1.Predict/GetModel": [predict.GetModelRequest(model="clicks")],
    },
    "events": {
        "/trilith.events.v1.Events/Append": [
            events.AppendRequest(stream="a", json_lines="\n".join(map(json.dumps, _RECORDS)).encode()),
            events.AppendRequest(stream="b", msgpack=msgpack.packb(_RECORDS)),
            events.AppendRequest(stream="c", arrow=_arrow(), producer="one", sequence=1),
        ],
        "/trilith.events.v1.Events/Describe": [events.DescribeRequest(stream="a")],
        "/trilith.events.v1.Events/Keep": [
            events.KeepRequest(stream="a", consumer="one", offsets={"0" * 12: 1})
        ],
    },
    "admin": {
        f"/trilith.admin.v1.Admin/{method}": [request]
        for method, request in {
            "GetStatus": admin.GetStatusRequest(),
            "InspectFid": admin.InspectFidRequest(fid=(1 << 48) + 3, table="counts"),
            "InspectSlot": admin.InspectSlotRequest(slot=1, table="counts", rows=3),
            "CreateSnapshot": admin.CreateSnapshotRequest(name="good"),
            "Prune": admin.PruneRequest(dry_run=True),
            "Rollback": admin.RollbackRequest(epoch=3, skips=_SKIPS, dry_run=True),
            "Reshard": admin.ReshardRequest(shards=3, dry_run=True),
            "Scale": admin.ScaleRequest(workers=2, replicas=1),
            "Failover": admin.FailoverRequest(shard=7),
            "Pause": admin.PauseRequest(what=admin.PAUSABLE_PUBLISHING),
            "Resume": admin.ResumeRequest(what=admin.PAUSABLE_PUBLISHING),
        }.items()
    },
}  # fmt: skip
_ASKED = messages.TargetShard(0, 1)
_FIDS = {"linear": np.arange(5, dtype=np.uint64), "factors": np.arange(3, dtype=np.uint64)}
# The path of a request that travels as a frame, on a connection of its own.
FRAME = "frame"
_FRAMED = (
    encode_pull(_FIDS, dense=True),
    encode_push(make_push(1, 0, 10)),
)
_SHARD_CALLS = {
    connection.FENCE: messages.encode_fence_request(_ASKED, {"p": 0, "q": 0}),
    connection.POSITIONS: messages.encode_positions_request(_ASKED),
    connection.READ: messages.encode_read_request(_ASKED, Cursor(0, 0), 0),
    connection.BASE: messages.encode_base_request(_ASKED),
}
PORTS = (*_MESSAGES, "data")


@dataclass(frozen=True)
class Fuzzed:
    """One request: to which port, in which call, and its bytes. kind: of what it was; None: no protobuf."""

    port: str
    path: str
    body: bytes
    kind: type[Message] | None
    is_gzipped: bool


def make_fuzzed_request(seed: int, number: int) -> Fuzzed:
    """The n-th request of a seed, the same each time."""
    rng = random.Random(f"{seed}/{number}")  # noqa: S311
    port = rng.choice((*PORTS, "predict"))
    is_gzipped = rng.random() < 0.1
    if port == "data" and rng.random() < 0.4:
        return Fuzzed(port, FRAME, mutate_frame([rng.choice(_FRAMED)], rng), None, is_gzipped=False)
    if port == "data":
        method = rng.choice(list(_SHARD_CALLS))
        body = _SHARD_CALLS[method]
        change = mutate_header if rng.random() < 0.7 else mutate_bytes
        return Fuzzed(
            port, connection.grpc_method_path(method), change(body, rng), None, is_gzipped
        )
    path = rng.choice(list(_MESSAGES[port]))
    request = rng.choice(_MESSAGES[port][path])
    kind = type(request)
    if rng.random() < 0.5:
        changed = kind()
        changed.CopyFrom(request)
        mutate_values(changed, rng)
        return Fuzzed(port, path, changed.SerializeToString(), kind, is_gzipped)
    body = mutate_bytes(request.SerializeToString(), rng)
    return Fuzzed(port, path, body, kind, is_gzipped)
