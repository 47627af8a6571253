"""The watch over actors: one that never says who it is, is replaced as well, and one that hung before there was a watch."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

from tests.conditions import until
from tests.processes import suspend
from trilith.base.clock import SystemClock
from trilith.base.errors import NotSharedError
from trilith.cluster.fleet.ray import watch
from trilith.cluster.fleet.ray.watch import ActorWatcher, WatchedActor

if TYPE_CHECKING:
    from pathlib import Path

    from ray.cluster_utils import Cluster

pytestmark = pytest.mark.system


@dataclass(frozen=True, slots=True)
class Greeting:
    """As any member's."""

    process: str


class SilentAtFirst:
    """Its first process never answers to hello."""

    def __init__(self, marker: Path) -> None:
        self._is_first = not marker.exists()
        marker.touch()

    def hello(self) -> Greeting:
        if self._is_first:
            threading.Event().wait()
        return Greeting(str(os.getpid()))

    def stay(self) -> None:
        threading.Event().wait()


def test_process_that_never_identifies_itself_is_replaced(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray

    ray.init(cluster.address, namespace="watched")
    try:

        def make() -> Any:
            options = {"name": "silent", "get_if_exists": True, "max_restarts": -1}
            actor: Any = ray.remote(SilentAtFirst)
            return actor.options(max_concurrency=4, num_cpus=0, **options).remote(
                tmp_path / "begun"
            )

        messages: list[str] = []
        watching = ActorWatcher(SystemClock(), messages.append, 5.0)
        member = WatchedActor("silent", "silent", make)
        watching.add([member])
        watching.start()
        until((tmp_path / "begun").exists, "the first process")
        monkeypatch.setattr(watch, "_BEGIN_S", 0.0)
        until(lambda: messages, "the first process to be given up")
        monkeypatch.undo()
        assert watching.wait_up([member], 200.0) == []
        watching.close()
        # On a busy machine it is known by then that its process has begun.
        assert messages[0].startswith(("silent has not started after 0 s", "silent is hung"))
    finally:
        ray.shutdown()


@pytest.mark.slow
def test_process_hung_before_watching_began_is_replaced_without_extra_delay(
    cluster: Cluster, tmp_path: Path
) -> None:
    import ray

    marker = tmp_path / "begun"
    marker.touch()
    ray.init(cluster.address, namespace="watched")
    try:
        options = {"name": "stopped", "max_restarts": -1, "num_cpus": 0}
        actor: Any = ray.remote(SilentAtFirst).options(max_concurrency=4, **options).remote(marker)
        hung = int(ray.get(actor.hello.remote()).process)
        suspend(hung)
        messages: list[str] = []
        watching = ActorWatcher(SystemClock(), messages.append, 5.0)
        member = WatchedActor("stopped", "stopped", lambda: actor)
        watching.add([member])
        watching.start()
        assert watching.wait_up([member], 200.0) == []
        watching.close()
        assert member.process != str(hung)
        assert messages[0].startswith("stopped is hung (no response for 5 s); restarting it")
    finally:
        ray.shutdown()


class NeedsFolder(SilentAtFirst):
    """Starts only while its folder exists."""

    def __init__(self, folder: Path) -> None:
        if not folder.exists():
            raise NotSharedError("no folder")
        self._is_first = False


def test_replacements_that_fail_to_start_are_counted_until_one_starts(
    cluster: Cluster, tmp_path: Path
) -> None:
    import ray

    (folder := tmp_path / "mounted").mkdir()
    ray.init(cluster.address, namespace="watched")
    try:
        options = {"name": "picky", "get_if_exists": True, "max_restarts": -1, "num_cpus": 0}
        actor: Any = ray.remote(NeedsFolder).options(max_concurrency=4, **options)
        messages: list[str] = []
        watching = ActorWatcher(SystemClock(), messages.append, 30.0)
        member = WatchedActor("picky", "picky", lambda: actor.remote(folder))
        watching.add([member])
        watching.start()
        assert watching.wait_up([member], 200.0) == []
        folder.rmdir()
        os.kill(int(member.greeting.process), signal.SIGKILL)
        until(lambda: member.failed_restarts >= 2, "two replacements to fail")
        folder.mkdir()
        assert watching.wait_up([member], 200.0) == []
        watching.close()
        assert member.failed_restarts == 0
        assert messages.count("picky cannot be restarted: no folder") == 1
    finally:
        ray.shutdown()
