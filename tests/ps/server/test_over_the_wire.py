"""A shard server behind its data service: what workers and standbys elsewhere do with it."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.ps.server.servers import wait_for_catch_up
from tests.ps.shards import SPEC, make_push
from trilith.base.clock import SystemClock
from trilith.base.errors import NotLeadingError, StaleGenerationError
from trilith.ps.net.access import DataAccess
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.net.remote import RemoteShard
from trilith.ps.server.shard_server import ShardServer
from trilith.ps.shard.shard import Shard
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

ACCESS = DataAccess.generate(SystemClock(), encrypt=True)


def connect_shard(address: str, shard: int, shards: int) -> RemoteShard:
    return RemoteShard(
        address, shard, shards, token=ACCESS.token, tls=ACCESS.tls, clock=SystemClock()
    )


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[list[ShardServer]]:
    """Two, each behind a data service of its own."""
    made = []
    with ExitStack() as ends:
        for number in range(2):
            server = ShardServer(
                f"shard-0.{number}",
                open_store=lambda: open_location(str(tmp_path)),
                connect=connect_shard,
                clock=SystemClock(),
            )
            service = ShardDataServer(server, token=ACCESS.token, tls=ACCESS.tls)
            server.address = ends.enter_context(service).address
            ends.callback(server.close)
            made.append(server)
        yield made


@pytest.mark.system
def test_remote_worker_and_standby_work_over_the_network(servers: list[ShardServer]) -> None:
    leader, standby = servers
    leader.restore(1, SPEC, 1, None)
    worker = connect_shard(leader.address, 0, 1)
    with pytest.raises(NotLeadingError):
        worker.positions()
    leader.lead(1, 1, epoch=0)
    standby.follow(1, SPEC, 1, None, leader.address)
    expected = Shard(SPEC)
    worker.fence({"p": 2})
    with pytest.raises(StaleGenerationError):
        worker.push(make_push(1, 0, 1, generation=1))
    for step in range(3):
        push = make_push(1, step, step + 1, generation=2)
        assert worker.push(push).applied
        assert expected.push(push).applied
        wait_for_catch_up(standby, leader.seal(1, step + 1, 0))
    assert standby.digest() == leader.digest() == expected.digest()
    fids = {"factors": np.arange(20, dtype=np.uint64)}
    assert worker.pull(fids)["factors"].tobytes() == expected.pull(fids)["factors"].tobytes()
    leader.close()
    with pytest.raises(NotLeadingError, match="shutting down"):
        worker.positions()
    worker.close()
    standby.lead(1, 2, epoch=3)
    worker = connect_shard(standby.address, 0, 1)
    assert worker.positions() == {"p": 3}
    assert worker.push(make_push(1, 3, 4, generation=2)).applied
    worker.close()
