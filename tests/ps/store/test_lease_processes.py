"""Leases of real processes: one of many gets it, it is free once that is dead, and not while that is only stopped."""

from __future__ import annotations

import dataclasses
import os
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.processes import suspend
from tests.ps.store.leases import take_lease
from trilith.base.clock import ManualClock, SystemClock
from trilith.base.errors import StoreInUseError
from trilith.base.system import process_start_ticks
from trilith.ps.store.names import lease_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease_record import (
    LeaseHolder,
    active_lease,
    encode_lease,
    read_leases,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.ps.store.location import Location

pytestmark = pytest.mark.system


ROOT = Path(__file__).parents[3]


def holder_of(process: subprocess.Popen[bytes]) -> LeaseHolder:
    """A process as the one that holds a lease."""
    own = LeaseHolder.for_this_process("job a")
    return dataclasses.replace(own, pid=process.pid, started=process_start_ticks(process.pid) or 0)


def test_dead_local_process_is_detected_immediately(location: Location, clock: ManualClock) -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        take_lease(location, clock, holder_of(process))
        assert read_leases(location)[0].holder.is_running()
        process.kill()
        process.wait()
    assert not read_leases(location)[0].holder.is_running()
    assert take_lease(location, clock).fencing_token == 2


def test_reused_pid_is_treated_as_a_different_process(
    location: Location, clock: ManualClock
) -> None:
    own = LeaseHolder.for_this_process("job a")
    take_lease(location, clock, dataclasses.replace(own, started=own.started - 1))
    assert take_lease(location, clock).fencing_token == 2


def test_a_zombie_process_is_dead() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        child = holder_of(process)
        assert child.is_running()
        process.kill()
        # Until it has ended, without collecting it.
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert child.is_running() is False


def test_exactly_one_racing_thread_acquires_the_lease(
    location: Location, clock: ManualClock
) -> None:
    ready = threading.Barrier(8)
    won: list[int] = []
    rejected: list[str] = []

    def race() -> None:
        holder = LeaseHolder.for_this_process("racer")
        ready.wait()
        try:
            won.append(take_lease(location, clock, holder).fencing_token)
        except StoreInUseError as error:
            rejected.append(error.holder)

    threads = [threading.Thread(target=race) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (won, len(rejected)) == ([1], 7)


@pytest.mark.parametrize("store", ["folder", "s3"])
def test_one_racing_process_acquires_the_lease_and_its_death_releases_it(
    store: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    url = str(tmp_path)
    if store == "s3":
        url = f"{request.getfixturevalue('s3_bucket')}/race"
    command = [sys.executable, "-m", "tests.ps.store.lease_claimant", url]
    with ExitStack() as stack:

        def start(number: int) -> subprocess.Popen[str]:
            return stack.enter_context(
                subprocess.Popen(
                    [*command, f"job {number}"],
                    cwd=ROOT,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )

        def tell(process: subprocess.Popen[str]) -> None:
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()

        def hear(process: subprocess.Popen[str]) -> str:
            assert process.stdout is not None
            return process.stdout.readline().strip()

        racers = {number: start(number) for number in range(4 if store == "folder" else 2)}
        # Those who were refused try again once the winner is dead.
        for generation in (1, 2):
            for racer in racers.values():
                tell(racer)
            replies = {number: hear(racer) for number, racer in racers.items()}
            (first,) = (number for number, words in replies.items() if words.startswith("took"))
            assert replies.pop(first) == f"took {generation}"
            winner = racers.pop(first)
            for words in replies.values():
                assert f"by job {first} (process {winner.pid} on " in words
            winner.kill()
            winner.wait()


@contextmanager
def lease_holder_process(url: str) -> Iterator[subprocess.Popen[str]]:
    """A process that holds the lease of a store."""
    command = [sys.executable, "-m", "tests.ps.store.lease_claimant", url, "job a"]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write("\n")
        process.stdin.flush()
        assert process.stdout.readline().startswith("took")
        try:
            yield process
        finally:
            process.kill()


def years_later() -> ManualClock:
    """A clock by which every lease has expired."""
    return ManualClock(SystemClock().now_us() + 10 * 365 * 86_400 * 1_000_000)


def test_suspended_process_keeps_its_lease_until_it_dies(tmp_path: Path) -> None:
    location, clock = open_location(str(tmp_path)), years_later()
    with lease_holder_process(location.url) as process:
        suspend(process.pid)
        with pytest.raises(StoreInUseError, match="job a"):
            take_lease(location, clock)
        assert active_lease(location, clock.now_us()) is not None
        process.kill()
        process.wait()
        assert active_lease(location, clock.now_us()) is None
        assert take_lease(location, clock).fencing_token == 2


def test_suspended_process_in_another_container_keeps_its_lease(tmp_path: Path) -> None:
    location, clock = open_location(str(tmp_path)), years_later()
    with lease_holder_process(location.url) as process:
        suspend(process.pid)
        record = read_leases(location)[0]
        unseen = dataclasses.replace(record.holder, namespace="another")
        location.write(lease_name(1), [encode_lease(dataclasses.replace(record, holder=unseen))])
        with pytest.raises(StoreInUseError, match="job a"):
            take_lease(location, clock)
        process.kill()
        process.wait()
        assert take_lease(location, clock).fencing_token == 2
