"""A shard behind its data service, and leaders that fail: for tests of what is read from them."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

import pytest

from tests.ps.net.leaders import Leaders
from tests.ps.net.served import ConcurrentShard, remote, serve
from tests.ps.shards import make_shard

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.ps.net.data_server import ShardDataServer
    from trilith.ps.net.remote import RemoteShard


@pytest.fixture
def leaders(tmp_path: Path) -> Iterator[Leaders]:
    """Two shards that learn, and their store."""
    made = Leaders(tmp_path, 2)
    yield made
    made.close()


@pytest.fixture
def held() -> ConcurrentShard:
    """A shard, to be looked at beside its service."""
    return ConcurrentShard(make_shard())


@pytest.fixture
def server(held: ConcurrentShard) -> Iterator[ShardDataServer]:
    """Its data service."""
    with serve(held) as server:
        yield server
        held.gate.set()


@pytest.fixture
def handle(server: ShardDataServer) -> Iterator[RemoteShard]:
    """The shard as its callers see it."""
    with closing(remote(server)) as handle:
        yield handle
