"""What serving tests share: a real gRPC server on the loopback, its client, and leaders to follow."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ps.net.leaders import Leaders
from tests.serving.learning import learn, make_specs
from tests.serving.world import DEADLINE_S, World, make_world
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.serving.server.server import PredictServer


@pytest.fixture
def world() -> World:
    return make_world()


@pytest.fixture
def server(world: World) -> Iterator[PredictServer]:
    with world.server() as server:
        yield server


@pytest.fixture
def client(server: PredictServer) -> Iterator[PredictClient]:
    with PredictClient(server.target, timeout_s=DEADLINE_S) as client:
        yield client


@pytest.fixture
def leaders(tmp_path: Path) -> Iterator[Leaders]:
    """Two shards that have learned, and their store."""
    made = Leaders(tmp_path, 2, make_specs=make_specs, learn=learn)
    made.learn(5)
    made.save()
    yield made
    made.close()
