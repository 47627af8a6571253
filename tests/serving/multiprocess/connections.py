"""Reach every serving process of a replica, although they share one port."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import grpc
import psutil

from tests.conditions import until
from trilith.serving import predict_pb2 as pb
from trilith.serving.predict_pb2_grpc import PredictStub
from trilith.serving.prediction import decode_prediction
from trilith.serving.requests import compact_request

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.serving.multiprocess.process_pool import MultiprocessServer

DEADLINE_S = 60.0
# Each channel gets its own connection.
_OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]


class Connection:
    """A connection to one process. Unlike a client, it retries no failed request."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._stub = PredictStub(channel)

    def predict(self, context, candidates, *, model="", request_id=""):
        request = compact_request(context, candidates)
        request.model = model
        request.request_id = request_id
        return decode_prediction(self._stub.Predict(request, timeout=DEADLINE_S))

    def lookup(self, feature, ids, *, model=""):
        request = pb.LookupRequest(feature=feature, ints=ids, model=model)
        return self._stub.Lookup(request, timeout=DEADLINE_S)

    def shares(self):
        response = self._stub.GetModel(pb.GetModelRequest(), timeout=DEADLINE_S)
        return {model.name: model.share for model in response.models}


@contextmanager
def connect_to_each(server: MultiprocessServer) -> Iterator[dict[int, Connection]]:
    """Yield one connection to each serving process, by process ID."""
    until(lambda: server.serving_count == (server.config.processes or 1), "all processes listen")
    pids = server.pids
    connections: dict[int, Connection] = {}

    def client_ports(pid):
        sockets = psutil.Process(pid).net_connections()
        return {
            each.raddr.port for each in sockets if each.raddr and each.laddr.port == server.port
        }

    def connect_once():
        before = {pid: client_ports(pid) for pid in pids}
        channel = stack.enter_context(grpc.insecure_channel(server.target, _OPTIONS))
        connection = Connection(channel)
        connection.shares()
        [owner] = [pid for pid in pids if client_ports(pid) - before[pid]]
        connections.setdefault(owner, connection)
        return len(connections) == len(pids)

    with ExitStack() as stack:
        until(connect_once, "each process has a connection")
        yield connections


def mapped_tables(pid: int) -> set[int]:
    """Return the inode of each table in shared memory that a process has mapped."""
    with open(f"/proc/{pid}/maps") as maps:  # noqa: PTH123
        return {int(line.split()[4]) for line in maps if "trilith-rows" in line}
