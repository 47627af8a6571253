"""The job reports why a process has exited, and gives a slow machine the time that the job file allows."""

from __future__ import annotations

import pytest
import ray
from ray.exceptions import ActorUnavailableError, TaskUnschedulableError

from trilith.base.clock import ManualClock
from trilith.cluster.errors import UnfitNodesError
from trilith.cluster.fleet.ray import exits, internals, probe, watch
from trilith.cluster.fleet.ray.internals import ActorProcess
from trilith.cluster.fleet.ray.watch import ActorWatcher, WatchedActor

NODE = {"NodeID": "ab" * 28, "NodeName": "ml-1", "NodeManagerAddress": "192.0.2.1", "Alive": True}
PROCESS = ActorProcess(NODE["NodeID"], 7)


@pytest.mark.parametrize(
    ("kind", "is_alive", "cause"),
    [
        ("NODE_OUT_OF_MEMORY", True, "Ray killed it because ml-1 (192.0.2.1) ran out of memory"),
        ("SYSTEM_ERROR", True, "it was killed or has crashed; see dmesg"),
        ("INTENDED_SYSTEM_EXIT", True, "Ray's first line"),
        (None, False, "ml-1 (192.0.2.1) has left the cluster"),
    ],
)
def test_exit_cause_is_reported_once_ray_has_recorded_it(
    monkeypatch, kind, is_alive, cause
) -> None:
    node, records, messages = (
        dict(NODE),
        {PROCESS._replace(node_id="other"): ("USER_ERROR", "")},
        [],
    )
    monkeypatch.setattr(ray, "nodes", lambda: [node])
    monkeypatch.setattr(exits, "recorded_exits", lambda: records)
    watcher = ActorWatcher(ManualClock(), messages.append, 30.0)
    member = WatchedActor("replica-0", "job.replica-0", lambda: None, process="a", where=PROCESS)
    watcher._handle_exit(member, ActorUnavailableError("connection reset", None), 0.1)
    watcher._explain_exits(1.0)
    assert messages == ["replica-0 has exited; restarting it"]
    node["Alive"] = is_alive
    records |= {PROCESS: (kind, "Ray's first line\nand more")} if kind else {}
    for now_s in (2.0, 3.0):
        watcher._explain_exits(now_s)
    [_, explained] = messages
    assert explained.startswith(f"replica-0 exited: {cause}")
    assert cause in watcher.actor_fault(member)


@pytest.mark.parametrize("hang_s", [5.0, 30.0, 600.0])
def test_unresponsive_process_is_killed_only_after_the_hang_timeout(monkeypatch, hang_s) -> None:
    killed, messages = [], []
    monkeypatch.setattr(watch, "is_current_process", lambda: True)
    monkeypatch.setattr(watch, "_has_responded", lambda _: False)
    monkeypatch.setattr(watch, "kill_hung_actor", lambda _, name: killed.append(name))
    watcher = ActorWatcher(ManualClock(), messages.append, hang_s)
    member = WatchedActor("events", "job.events", lambda: None, "handle", "a", hello_call="call")
    watcher._ping(member, hang_s - 0.1, 1.0)
    assert killed == []
    watcher._ping(member, hang_s, 1.0)
    assert (killed, "cluster.hang_timeout" in messages[0]) == (["job.events"], True)


class Task:
    def options(self, **_):
        return self

    def remote(self, *_):
        return "call"


@pytest.mark.parametrize("is_alive", [False, True])
def test_a_failed_node_check_counts_unless_the_machine_has_left(monkeypatch, tmp_path, is_alive):
    def fail(*_, **__):
        raise TaskUnschedulableError("the node does not exist any more")

    listings = iter([[NODE], [NODE | {"Alive": is_alive}]])
    monkeypatch.setattr(ray, "nodes", lambda: next(listings))
    monkeypatch.setattr(internals, "draining_nodes", dict)
    monkeypatch.setattr(ray, "remote", lambda **_: lambda _: Task())
    monkeypatch.setattr(ray, "wait", lambda calls, **_: (calls, []))
    monkeypatch.setattr(ray, "get", fail)
    if is_alive:
        with pytest.raises(UnfitNodesError, match="cannot be checked"):
            probe.check_nodes(str(tmp_path), ManualClock(), 1.0)
    else:
        assert probe.check_nodes(str(tmp_path), ManualClock(), 1.0) == []


@pytest.mark.parametrize(("start_s", "waited_s"), [(600.0, 600.0), (1.0, 30.0)])
def test_node_check_waits_for_the_start_timeout(monkeypatch, tmp_path, start_s, waited_s) -> None:
    waits = []
    monkeypatch.setattr(ray, "nodes", lambda: [NODE])
    monkeypatch.setattr(internals, "draining_nodes", dict)
    monkeypatch.setattr(ray, "remote", lambda **_: lambda _: Task())
    monkeypatch.setattr(
        ray, "wait", lambda calls, **how: waits.append(how["timeout"]) or ([], calls)
    )
    monkeypatch.setattr(ray, "cancel", lambda *_, **__: None)
    with pytest.raises(UnfitNodesError, match=f"no response in {waited_s:g} s"):
        probe.check_nodes(str(tmp_path), ManualClock(), start_s)
    assert waits == [waited_s]
