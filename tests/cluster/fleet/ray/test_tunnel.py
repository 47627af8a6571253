"""A tunnel's relay leaves a draining machine, unless the port is reachable only there."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import ActorUnschedulableError

from trilith.cluster.admin.errors import AdminUnreachableError
from trilith.cluster.fleet.ray import tunnel

NODE = "ab" * 28


@pytest.fixture
def draining_machine(monkeypatch) -> None:
    """Imitate Ray, which rejects an actor that must run on a draining machine."""
    relay_class = Mock()

    def wait_for_relay(*_: object, **__: object) -> None:
        if not relay_class.options.call_args.kwargs["scheduling_strategy"].soft:
            raise ActorUnschedulableError("the node does not exist any more")

    monkeypatch.setattr(tunnel, "_relay_class", lambda: relay_class)
    monkeypatch.setattr(tunnel, "draining_nodes", lambda: {NODE: None})
    monkeypatch.setattr(ray, "get", wait_for_relay)
    monkeypatch.setattr(ray, "kill", Mock())


@pytest.mark.usefixtures("draining_machine")
def test_only_a_loopback_port_is_unreachable_on_a_draining_machine() -> None:
    assert tunnel._start_relay(tunnel.Destination("coordinator.invalid:8700", NODE))
    with pytest.raises(AdminUnreachableError, match="on that machine without --cluster"):
        tunnel._start_relay(tunnel.Destination("127.0.0.1:8700", NODE))
