"""An events service in a process of its own, with producers that append and a reader that follows."""

from __future__ import annotations

import multiprocessing
import signal
import threading
from typing import TYPE_CHECKING, Any, Self

from tests.ingest.log.logs import read
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.sender import SenderSettings
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from multiprocessing.connection import Connection
    from multiprocessing.process import BaseProcess
    from pathlib import Path

PRODUCERS = 4
STREAM = "clicks"
_START_S = 60.0
_processes = multiprocessing.get_context("forkserver")
_processes.set_forkserver_preload(["tests.faults.nursery"])


def serve(folder: Path, listen: str, ready: Connection) -> None:
    """The events service until the process is killed, with small segments."""
    with EventsServer(folder, listen, log=LogSettings(segment_bytes=50_000)) as server:
        ready.send(server.address)
        signal.pause()


class Appending:
    """A context manager: producers append and a reader follows, whatever becomes of the service, until finish().

    timeout_s: for which a producer tries, and of finish(). pause_s: between two requests of a producer.
    """

    def __init__(self, folder: Path, timeout_s: float, pause_s: float = 0.0) -> None:
        self._folder = folder
        self._timeout_s = timeout_s
        self._pause_s = pause_s
        self._stop = threading.Event()
        self._given, self._acknowledged = [0] * PRODUCERS, [0] * PRODUCERS
        self._followed: list[Any] = []
        self._failures: list[Exception] = []
        self.process, self._listen = self._begin("127.0.0.1:0")
        self._threads = [
            threading.Thread(target=self._do, args=args, daemon=True)
            for args in [(self._follow,), *((self._produce, name) for name in range(PRODUCERS))]
        ]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self.process.kill()

    def restart(self) -> None:
        """Kill the service, and start it on the same address."""
        self.kill()
        self.process, _ = self._begin(self._listen)

    def kill(self) -> None:
        """Kill the service."""
        self.process.kill()
        self.process.join(_START_S)

    def wait_acknowledged(self) -> None:
        """Wait until more was acknowledged than is now."""
        before = sum(self._acknowledged)
        while sum(self._acknowledged) == before and not self._failures:
            self._stop.wait(0.005)

    def stored(self) -> list[Any]:
        """What the log holds, as whoever opens it next finds it."""
        return read(self._folder / STREAM)

    def finish(self) -> list[Any]:
        """Let all that was given arrive, end the service; what the log holds then, once and in order."""
        self._stop.set()
        for thread in self._threads:
            thread.join(self._timeout_s)
        self.kill()
        assert self._failures == []
        found = self.stored()
        assert len(found) == sum(self._given)
        assert self._followed == found
        for name in range(PRODUCERS):
            own = [n // PRODUCERS for n in found if n % PRODUCERS == name]
            assert own == list(range(self._given[name]))
        return found

    def _begin(self, listen: str) -> tuple[BaseProcess, str]:
        here, child = _processes.Pipe(duplex=False)
        process = _processes.Process(target=serve, args=(self._folder, listen, child), daemon=True)
        process.start()
        assert here.poll(_START_S), "the service did not start"
        return process, here.recv()

    def _do(self, work: Any, *args: object) -> None:
        try:
            work(*args)
        except Exception as error:  # noqa: BLE001  # told by finish()
            self._failures.append(error)

    def _produce(self, name: int) -> None:
        settings = SenderSettings(timeout_s=self._timeout_s)
        with EventsClient(self._listen, settings=settings) as client:
            while not self._stop.is_set():
                for _ in range(20):
                    client.append(STREAM, {"n": self._given[name] * PRODUCERS + name})
                    self._given[name] += 1
                client.flush()
                self._acknowledged[name] = self._given[name]
                self._stop.wait(self._pause_s)

    def _follow(self) -> None:
        """Read beside the service, whoever it is at present."""
        self.wait_acknowledged()
        source = LogSource(self._folder / STREAM, ["n"])
        for chunk in source.read(source.partitions()[0], 0):
            self._followed.extend(chunk.columns["n"].to_pylist() if len(chunk.offsets) else [])
            if chunk.is_idle_marker:
                if self._stop.is_set() and len(self._followed) >= sum(self._given):
                    return
                source.wait(0.02)
