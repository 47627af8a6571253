"""The search for a job's streams does not assume that a draining machine lacks them."""

from unittest.mock import Mock

import pytest
import ray

from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray import events_place, internals

NODES = [
    {"NodeID": name, "NodeName": name, "NodeManagerAddress": "192.0.2.1", "Alive": True}
    for name in ("staying", "leaving")
]


def find(monkeypatch, written_s):
    def call_on_nodes(nodes, *_):
        return {node["NodeID"]: written_s[node["NodeID"]] for node in nodes}

    monkeypatch.setattr(ray, "nodes", lambda: NODES)
    monkeypatch.setattr(events_place, "_call_on_nodes", call_on_nodes)
    for module in (internals, events_place):
        monkeypatch.setattr(module, "draining_nodes", lambda: {"leaving": None})
    return events_place._find_node_with_streams(Mock(), "staying", 1.0)


def test_streams_on_another_machine_are_found(monkeypatch):
    assert find(monkeypatch, {"staying": 5.0}) == "staying"


def test_no_new_streams_are_started(monkeypatch):
    with pytest.raises(RunError, match=r"leaving .* is draining"):
        find(monkeypatch, {"staying": None})
