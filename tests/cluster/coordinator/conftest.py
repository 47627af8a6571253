"""Fixtures that run a test on virtual time. A test can use only one of them, once."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.coordinator.world import World
from tests.simulation.cluster import simulated_cluster
from tests.simulation.environment import simulation
from tests.simulation.invariants import checked
from tests.simulation.layers import counted_as_large
from tests.simulation.settings import Setup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from tests.simulation.scheduler import Scheduler

_SEED = 0
_DEFAULTS: dict[str, Any] = {
    "lengths": {"p": 40, "q": 30},
    "checkpoint_every_s": 0.25,
    "prune_after_checkpoints": 10,
    "compact_after_blocks": 20,
}


@pytest.fixture
def scheduler() -> Iterator[Scheduler]:
    """Run the test in a simulation without a cluster."""
    with simulation(_SEED) as running:
        yield running


@pytest.fixture
def make_world() -> Iterator[Callable[..., World]]:
    """Return a function that builds a World from fields of Setup. A failed test shows the simulation's trace."""
    with ExitStack() as stack:

        def make(**settings: Any) -> World:
            setup = Setup(**_DEFAULTS | settings)
            stack.enter_context(counted_as_large(setup))
            cluster = stack.enter_context(simulated_cluster(setup, _SEED))
            stack.callback(lambda: print(*cluster.scheduler.events, sep="\n"))
            return World(cluster, stack.enter_context(checked(cluster)))

        yield make
