"""The clients by which simulated processes call each other, with the deadlines of the real ones."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from tests.ps.net.frames import received
from tests.simulation import threads
from trilith.base.errors import JobBusyError, ShardUnavailableError
from trilith.ps.exchange.frames import Frame, Kind, write_frame
from trilith.ps.exchange.messages import decode_window, encode_report, open_response
from trilith.ps.exchange.rounds import LinkedShard
from trilith.ps.net.frame_service import FrameService
from trilith.ps.net.messages import TargetShard
from trilith.ps.net.selection import Selection, apply_selection

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from tests.simulation.cluster import Cluster, Instance
    from tests.simulation.network import Call
    from trilith.ps.block.block import Block, Cursor
    from trilith.ps.exchange.frames import Pieces
    from trilith.ps.messages import Arrival, Rotation
    from trilith.ps.net.data import Call as DataCall
    from trilith.ps.server.shard_server import ShardServer
    from trilith.ps.shard.alignment import Report, Window
    from trilith.ps.stream import Positions
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaHeartbeat
    from trilith.worker.reporting.heartbeat import DesiredWorkerState, WorkerHeartbeat

_COMMAND_S = {"hello": 3.0, "step_down": 15.0, "save": 120.0}
_OTHER_COMMANDS_S = 60.0
_DATA_S = 10.0
_HEARTBEAT_S = 2.5
# The simulated clock must advance, whatever the rounding.
_SHORTEST_WAIT_S = 0.001


class ShardPortClient:
    """A ShardPort. As on Ray, a command reaches whichever process is in the seat when it is sent."""

    def __init__(self, cluster: Cluster, instance: Instance) -> None:
        self._cluster = cluster
        self._instance = instance

    def __getattr__(self, command: str) -> Callable[..., Any]:
        def call(*args: Any, **named: Any) -> Any:
            instance, server = self._instance, self._instance.program
            return self._cluster.network.send(
                instance.name,
                None if server is None else instance.running,
                command,
                lambda: getattr(server, command)(*args, **named),
                _COMMAND_S.get(command, _OTHER_COMMANDS_S),
            ).result()

        return call


class FramePort:
    """A shard server's FrameService. A lock stands in for the one thread of a FrameServer."""

    def __init__(self, server: ShardServer, cluster: Cluster) -> None:
        self._service = FrameService(server, cluster.scheduler)
        self._lock = threads.Lock()

    def exchange(self, target: TargetShard, frame: memoryview) -> Frame:
        response = threads.Future()
        with self._lock:
            self._service.serve(SimpleNamespace(target=target, respond=response.finish), frame)
        while not response.done():
            with self._lock:
                left_s = self._service.end_overdue_waits()
            if left_s is not None:
                response.wait(max(left_s, _SHORTEST_WAIT_S))
        return open_response(received(response.result()))


class ShardClient(LinkedShard):
    """A ShardHandle and a BlockSource for one address. It mirrors ps.net.remote.RemoteShard."""

    def __init__(
        self, cluster: Cluster, address: str, shard: int, shards: int, generation: int | None = None
    ) -> None:
        self._cluster = cluster
        self._address = address
        self._target = TargetShard(shard, shards, generation)
        self._in_flight: list[Call] = []
        self._last_frame: Call | None = None
        self._is_closed = False

    def send_frame(self, frame: Pieces) -> Call:
        data = received(frame)
        has_push = any(message.kind == Kind.PUSH for message in Frame(data).layout.messages)
        before = self._last_frame
        after = None if before is None or before.done() else before
        self._last_frame = self._send_frame("push" if has_push else "pull", data, after=after)
        return self._last_frame

    def _send_frame(
        self, name: DataCall, data: memoryview, wait_s: float = 0.0, after: Call | None = None
    ) -> Call:
        port = self._cluster.frame_ports[self._address]
        return self._send(name, lambda _: port.exchange(self._target, data), wait_s, after)

    def fence(self, owners: Mapping[str, int]) -> None:
        self._send("fence", lambda server: server.fence(owners)).result()

    def meet(self, arrival: Arrival, wait_s: float) -> Rotation | None:
        return self._send("align", lambda server: server.meet(arrival, wait_s), wait_s).result()

    def align(self, report: Report, wait_s: float) -> Window | None:
        data = received(write_frame([encode_report(report, wait_s)]))
        return decode_window(self._send_frame("align", data, wait_s).result().messages()[0])

    def positions(self) -> Positions:
        return self._send("positions", lambda server: server.positions()).result()

    def read(self, after: Cursor, wait_s: float, selection: Selection | None = None) -> list[Block]:
        call = self._send("read", lambda server: server.read(after, wait_s), wait_s)
        return [apply_selection(block, selection) for block in call.result()]

    def base(self, selection: Selection | None = None) -> Iterator[Block]:
        pieces = self._send("base", lambda server: server.base()).result()
        while piece := self._send("base", lambda _: next(pieces, None)).result():
            yield apply_selection(piece, selection)

    def close(self) -> None:
        self._is_closed = True
        for call in self._in_flight:
            call.abort("this handle was closed")

    def _send(
        self,
        name: DataCall,
        do: Callable[[ShardServer], Any],
        wait_s: float = 0.0,
        after: Call | None = None,
    ) -> Call:
        where = f"shard {self._target.shard} at {self._address}"
        if self._is_closed:
            raise ShardUnavailableError(where, "this handle was closed")
        process, server = self._cluster.servers[self._address]

        def handle() -> Any:
            shard, shards, generation = self._target
            server.check_can_serve(shard, shards, name, generation)
            return do(server)

        call = self._cluster.network.send(where, process, name, handle, _DATA_S + wait_s, after)
        self._in_flight = [*(future for future in self._in_flight if not future.done()), call]
        return call


class CoordinatorClient:
    """The Coordination of workers and replicas."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def worker_heartbeat(self, heartbeat: WorkerHeartbeat) -> DesiredWorkerState:
        return self._call("worker_heartbeat", heartbeat)

    def replica_heartbeat(self, heartbeat: ReplicaHeartbeat) -> DesiredReplicaState:
        return self._call("replica_heartbeat", heartbeat)

    def _call(self, method: str, heartbeat: object) -> Any:
        instance = self._cluster.coordinator_instance
        coordinator = instance.program
        if coordinator is None:
            raise JobBusyError("the coordinator is starting")
        try:
            return self._cluster.network.send(
                instance.name,
                instance.running,
                method,
                lambda: getattr(coordinator, method)(heartbeat),
                _HEARTBEAT_S,
            ).result()
        except ShardUnavailableError as error:
            raise JobBusyError(str(error)) from error
