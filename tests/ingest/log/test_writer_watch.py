"""A log whose writer hangs says that nobody answers, and not that it has no more."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
import threading
from typing import TYPE_CHECKING

import psutil
import pyarrow as pa
import pytest

from tests.conditions import until
from tests.processes import suspend
from trilith.base.clock import ManualClock
from trilith.ingest.errors import LogWriteError
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.log.reader import LogReader
from trilith.ingest.log.writer import LogSettings, LogWriter
from trilith.ingest.sources.log_source import LogSource

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

SERVE = """
import sys
from pathlib import Path
import psutil
import pyarrow as pa
from trilith.ingest.events_service.server import EventsServer

with EventsServer(Path(sys.argv[1])) as server:
    server.streams.stream("clicks").append(pa.record_batch({"id": [1]}))
    print("ready", flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
def test_hung_or_killed_writer_is_distinguished_from_an_idle_one(
    tmp_path: Path,
) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", SERVE, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"ready\n"
            source = LogSource(tmp_path / "clicks")
            chunks = source.read(source.partitions()[0], 0)
            assert next(chunks).columns.num_rows == 1

            def wait_until(*, is_silent: bool) -> None:
                until(lambda: next(chunks).is_silent == is_silent, f"is_silent: {is_silent}")

            (log,) = source.logs()
            until(lambda: log.writer_heartbeat()[1] > 0, "a sign of life")
            suspend(process.pid)
            # What it said just before still counts once.
            wait_until(is_silent=True)
            next(chunks)
            for _ in range(50):
                source.wait(0.01)
                assert next(chunks).is_silent
            process.send_signal(signal.SIGCONT)
            wait_until(is_silent=False)
            process.kill()
            process.wait()
            # Clients still hold what it did not take, until it is there again.
            next(chunks)
            for _ in range(50):
                source.wait(0.01)
                assert next(chunks).is_silent
            with EventsServer(tmp_path):  # nobody need append to it
                wait_until(is_silent=False)
                until(lambda: log.writer_heartbeat()[1] > 0, "a sign of life")
            wait_until(is_silent=True)
            # Clients have given up by now: time goes on.
            os.utime(tmp_path / "clicks" / "high-watermark", (0, 0))
            assert not next(chunks).is_silent
        finally:
            process.kill()


def test_log_is_not_reported_idle_while_records_await_sync(
    tmp_path: Path,
) -> None:
    with LogWriter(tmp_path, ManualClock(), LogSettings(sync_every_s=3_600.0)) as writer:
        reader = LogReader(tmp_path)
        writer.append(pa.record_batch({"id": [1]}))
        for synced in (False, True):
            if synced:
                writer.sync()
            before = reader.writer_heartbeat()
            writer.write_heartbeat()
            assert (reader.writer_heartbeat() != before) == synced


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "is full"])
def test_log_is_not_reported_idle_while_its_disk_hangs_or_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    """Others hold their records meanwhile, also where the reader is in the writer's process."""
    sync, has_begun, answers = os.fdatasync, threading.Event(), threading.Event()

    def troubled(fd: int) -> None:
        has_begun.set()
        if fault == "is full" and not answers.is_set():
            raise OSError(errno.ENOSPC, "No space left on device")
        answers.wait()
        sync(fd)

    def append() -> None:
        while True:
            try:
                log.append(pa.record_batch({"id": [2]}))
            except LogWriteError:
                answers.wait(0.01)
            else:
                return

    with EventsServer(tmp_path) as server:
        log = server.streams.stream("clicks")
        log.append(pa.record_batch({"id": [1]}))
        source = LogSource(tmp_path / "clicks")
        chunks = source.read(source.partitions()[0], 0)
        assert next(chunks).columns.num_rows == 1
        (read,) = source.logs()
        until(lambda: read.writer_heartbeat()[1] > 0, "a sign of life")
        monkeypatch.setattr(os, "fdatasync", troubled)
        client = threading.Thread(target=append)
        client.start()
        try:
            has_begun.wait()
            next(chunks)  # what was said just before still counts once
            for _ in range(50):
                source.wait(0.01)
                assert next(chunks).is_silent
        finally:
            answers.set()
            client.join()
        until(lambda: next(chunks).columns.num_rows == 1, "the record")
        until(lambda: not next(chunks).is_silent, "an answer")


def test_a_reader_that_is_dropped_closes_its_file(tmp_path: Path) -> None:
    """The events service makes a reader for each request, and would run out of file descriptors."""
    LogWriter(tmp_path, ManualClock()).close()
    before = psutil.Process().num_fds()
    for _ in range(100):
        LogReader(tmp_path).watermark()
    assert psutil.Process().num_fds() < before + 50
