"""Convert the values in a training loop's admin calls whose protobuf messages have another form."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.rpc.tls import Tls
from trilith.cluster.admin import admin_pb2 as pb
from trilith.ps.loop import Position
from trilith.ps.net.access import DataAccess
from trilith.ps.net.routing_table import Leader, RoutingTable

if TYPE_CHECKING:
    from trilith.base.rpc.tls import Pem
    from trilith.ps.optimizers import Optimizer


def encode_position(position: Position | None) -> pb.LoopPosition | None:
    return None if position is None else pb.LoopPosition(**position._asdict())


def decode_position(message: pb.LoopPosition) -> Position:
    return Position(message.history, message.step)


def encode_routing(routing: RoutingTable) -> pb.Routing:
    leaders = [
        pb.ShardLeader()
        if leader is None
        else pb.ShardLeader(address=leader.address, generation=leader.generation)
        for leader in routing.leaders
    ]
    term, changes = routing.version
    return pb.Routing(term=term, changes=changes, leaders=leaders)


def decode_routing(message: pb.Routing) -> RoutingTable:
    leaders = tuple(
        Leader(shard, leader.address, leader.generation) if leader.address else None
        for shard, leader in enumerate(message.leaders)
    )
    return RoutingTable((message.term, message.changes), leaders)


def encode_access(access: DataAccess) -> pb.ShardAccess:
    tls = access.tls or Tls()
    return pb.ShardAccess(
        token=access.token,
        cert=_read_pem(tls.cert),
        key=_read_pem(tls.key),
        ca=_read_pem(tls.ca),
        server_name=tls.server_name or "",
    )


def decode_access(message: pb.ShardAccess) -> DataAccess:
    if not message.ca:
        return DataAccess(message.token)
    tls = Tls(message.cert or None, message.key or None, message.ca, message.server_name or None)
    return DataAccess(message.token, tls)


def _read_pem(pem: Pem | None) -> bytes:
    return pem.read_bytes() if isinstance(pem, Path) else pem or b""


def encode_optimizer(optimizer: Optimizer) -> pb.TableOptimizer:
    # The optimizers import numba, which ps-admin must not wait for.
    from trilith.ps.optimizers import configurable_fields

    settings = {key: getattr(optimizer, key) for key in configurable_fields(optimizer)}
    return pb.TableOptimizer(kind=optimizer.name, settings_json=json.dumps(settings))


def decode_optimizer(message: pb.TableOptimizer) -> Optimizer:
    from trilith.ps.optimizers import optimizer_from_mapping

    return optimizer_from_mapping({"kind": message.kind, **json.loads(message.settings_json)})
