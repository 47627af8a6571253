"""The client while servers die, stop, come and go: no call fails while one server is ready."""

from __future__ import annotations

import random
import signal
import threading
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Self

import pytest

from tests.conditions import until
from tests.ports import blackhole_address, free_port
from tests.processes import Forked
from tests.seeds import seed_of
from tests.serving import server_child
from tests.serving.world import (
    CONTEXT,
    DEADLINE_S,
    World,
    block,
    make_world,
    predict_call_count,
    wait_until_used,
)
from trilith.base.clock import ManualClock, SystemClock
from trilith.serving.client import PredictClient
from trilith.serving.client.predict_client import RetrySettings
from trilith.serving.errors import NoReplicaError, PredictError, PredictTimeoutError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

pytestmark = pytest.mark.system

ITEMS = [{"item_id": 1}]


def _predict(client: PredictClient) -> None:
    client.predict(CONTEXT, ITEMS)


class Child:
    """A server in its own process."""

    def __init__(self, port: int = 0) -> None:
        self.process = Forked(server_child.main, port)
        self.port = int(self.process.stdout.readline())
        self.target = f"127.0.0.1:{self.port}"

    def kill(self, how: signal.Signals = signal.SIGKILL) -> None:
        self.process.signal(how)
        if how is signal.SIGKILL:
            self.close()

    def close(self) -> None:
        self.process.kill()


@contextmanager
def _child(port: int = 0) -> Iterator[Child]:
    """Dead at the latest when the context ends."""
    child = Child(port)
    try:
        yield child
    finally:
        child.close()


class Load:
    """Threads that predict without a pause and record errors."""

    def __init__(self, client: PredictClient, threads: int = 3) -> None:
        self.errors: list[PredictError] = []
        self.by_thread = [0] * threads
        self.slowest_s = 0.0
        self._pause_s = 0.0
        self._client = client
        self._clock = SystemClock()
        self._ended = False
        self._progress = threading.Condition()
        self._threads = [threading.Thread(target=self._run, args=(n,)) for n in range(threads)]

    @property
    def calls(self) -> int:
        return sum(self.by_thread)

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended = True
        for thread in self._threads:
            thread.join(DEADLINE_S)

    @contextmanager
    def slowed(self) -> Iterator[None]:
        """Pause between calls, which leaves the CPU to a server that is starting."""
        self._pause_s = 0.02
        try:
            yield
        finally:
            self._pause_s = 0.0

    def wait_for(self, more: int) -> None:
        with self._progress:
            wanted = self.calls + more
            assert self._progress.wait_for(lambda: self.calls >= wanted, DEADLINE_S)

    def wait_in_flight(self) -> None:
        """Until all calls that are under way now have ended."""
        with self._progress:
            before = [*self.by_thread]
            assert self._progress.wait_for(
                lambda: all(now > was for now, was in zip(self.by_thread, before, strict=True)),
                DEADLINE_S,
            )

    def _run(self, number: int) -> None:
        while not self._ended:
            began_s = self._clock.monotonic_s()
            try:
                _predict(self._client)
            except PredictError as error:
                self.errors.append(error)
            with self._progress:
                self.by_thread[number] += 1
                self.slowest_s = max(self.slowest_s, self._clock.monotonic_s() - began_s)
                self._progress.notify_all()
            if pause_s := self._pause_s:
                threading.Event().wait(pause_s)


@pytest.mark.slow
@pytest.mark.parametrize("hedge_after_s", [None, 0.02])
def test_no_call_fails_while_servers_are_killed_one_after_the_other(
    hedge_after_s: float | None,
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = random.Random(seed)  # noqa: S311
    with ExitStack() as ends:
        children = [ends.enter_context(_child(free_port())) for _ in range(2)]
        client = ends.enter_context(
            PredictClient(
                [child.target for child in children],
                timeout_s=DEADLINE_S,
                hedge_after_s=hedge_after_s,
            )
        )
        wait_until_used(client, *(child.target for child in children))
        with Load(client) as load:
            for kill in range(3):
                load.wait_for(rng.randrange(1, 200))
                dead = children[kill % 2]
                dead.kill()
                load.wait_for(50)
                with load.slowed():
                    children[kill % 2] = again = ends.enter_context(_child(dead.port))
                    wait_until_used(client, again.target)
        print(f"{load.calls} calls, the slowest {load.slowest_s * 1e3:.0f} ms")
        assert load.errors == []


def test_server_marked_not_ready_gets_no_more_calls() -> None:
    with make_world().server() as one, make_world().server() as two:
        with PredictClient([one.target, two.target], timeout_s=DEADLINE_S) as client:
            wait_until_used(client, one.target, two.target)
            with Load(client) as load:
                load.wait_for(50)
                one.mark_not_ready()
                _wait_until_skipped(client, one.target)
                load.wait_in_flight()
                before = predict_call_count(one)
                load.wait_for(200)
                assert predict_call_count(one) == before
                one.stop()
                load.wait_for(100)
            assert load.errors == []
        assert before > 0


def _wait_until_skipped(client: PredictClient, target: str) -> None:
    [upstream] = [u for u in client._servers._servers if u.target == target]
    until(lambda: not upstream.is_healthy(), f"{target} is passed over")


def test_hung_server_barely_delays_a_hedged_call() -> None:
    with make_world().server() as server, _child() as child:
        targets = [child.target, server.target]
        with PredictClient(targets, timeout_s=DEADLINE_S, hedge_after_s=0.05) as client:
            wait_until_used(client, *targets)
            child.kill(signal.SIGSTOP)
            clock = SystemClock()
            began_s = clock.monotonic_s()
            for _ in range(8):
                _predict(client)
            print(f"8 calls in {clock.monotonic_s() - began_s:.2f} s")
            assert clock.monotonic_s() - began_s < DEADLINE_S / 2


def test_hung_server_causes_one_timeout_and_is_then_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with make_world().server() as server, _child() as child:
        targets = [child.target, server.target]
        with PredictClient(targets, timeout_s=DEADLINE_S) as client:
            wait_until_used(client, *targets)
            child.kill(signal.SIGSTOP)
            clock = SystemClock()
            began_s = clock.monotonic_s()
            [upstream] = [u for u in client._servers._servers if u.target == child.target]
            request, requested = upstream.send_request, list[object]()

            def recorded(*call: Any) -> Any:
                requested.append(call)
                return request(*call)

            monkeypatch.setattr(upstream, "send_request", recorded)
            # It is passed over for a second, which a machine that is busy may spend between two lines of this.
            now_us = round(clock.monotonic_s() * 1e6)
            monkeypatch.setattr(upstream, "_clock", ManualClock(now_us))
            while upstream.is_healthy():
                assert clock.monotonic_s() - began_s < DEADLINE_S
                # The other server may be late too, on a machine that is busy.
                with suppress(PredictTimeoutError):
                    client.predict(CONTEXT, ITEMS, timeout_s=0.2)
            assert len(requested) == 1
            # Once the connection is given up, the server costs a call nothing.
            until(lambda: not upstream.is_connected, "the connection is given up")
            print(f"given up after {clock.monotonic_s() - began_s:.1f} s")
            for _ in range(6):
                _predict(client)
            assert len(requested) == 1


def test_a_target_without_a_server_does_not_use_up_the_deadline() -> None:
    with make_world().server() as server, blackhole_address() as nowhere:
        with PredictClient([nowhere, server.target], timeout_s=DEADLINE_S) as client:
            for _ in range(4):
                _predict(client)
        assert predict_call_count(server) == 4


class Targets:
    """A source of targets that a test changes."""

    def __init__(self, *targets: str) -> None:
        self.targets: Sequence[str] = targets
        self.error: Exception | None = None
        self._requested = threading.Event()

    def wait_until_requested(self) -> None:
        """Until a client asks for them."""
        self._requested.clear()
        assert self._requested.wait(DEADLINE_S)

    def __call__(self) -> Sequence[str]:
        self._requested.set()
        if self.error is not None:
            raise self.error
        return self.targets


def test_new_targets_are_used_at_once_when_all_known_servers_failed() -> None:
    one, two = make_world().server(), make_world().server()
    with one, two:
        targets = Targets(one.target)
        with PredictClient(targets, timeout_s=DEADLINE_S, refresh_s=3600.0) as client:
            _predict(client)
            targets.targets = [two.target]
            one.stop()
            _predict(client)
            assert (predict_call_count(one), predict_call_count(two)) == (1, 1)
            targets.error = OSError("the job is away")
            _predict(client)
            assert predict_call_count(two) == 2


def test_call_waits_for_target_discovery_until_its_deadline() -> None:
    one, two = make_world().server(), make_world().server()
    away = iter([OSError("the job is away")] * 10)
    with one, two:
        targets = Targets(one.target)

        def ask() -> Sequence[str]:
            targets.error = next(away, None) if targets.targets == [two.target] else None
            return targets()

        retry = RetrySettings(rounds=3, first_s=0.001)
        with PredictClient(ask, timeout_s=DEADLINE_S, refresh_s=3600.0, retry=retry) as client:
            _predict(client)
            targets.targets = [two.target]
            one.stop()
            _predict(client)
            assert next(away, None) is None
            assert predict_call_count(two) == 1


def test_server_removed_from_the_targets_finishes_its_calls() -> None:
    one, two = make_world().server(), make_world().server()
    with one, two:
        targets = Targets(one.target, two.target)
        with PredictClient(targets, timeout_s=DEADLINE_S, refresh_s=0.005) as client:
            rng = random.Random(1)  # noqa: S311
            with Load(client) as load:
                for _ in range(12):
                    targets.targets = rng.sample([one.target, two.target], rng.randrange(1, 3))
                    targets.wait_until_requested()
                    load.wait_for(20)
            assert load.errors == []


def test_error_explains_why_there_are_no_targets() -> None:
    targets = Targets()
    retry = RetrySettings(rounds=2, first_s=0.001)
    with PredictClient(targets, timeout_s=DEADLINE_S, retry=retry) as client:
        with pytest.raises(NoReplicaError, match="no server to send the request to; none is ready"):
            _predict(client)
        targets.error = OSError("the job is away")
        with pytest.raises(NoReplicaError, match="the job is away"):
            _predict(client)


def test_a_client_finds_servers_that_start_later() -> None:
    targets = Targets()
    world: World = make_world(ready=False)
    retry = RetrySettings(rounds=1000)
    with (
        PredictClient(targets, timeout_s=DEADLINE_S, retry=retry) as client,
        world.server() as server,
    ):
        targets.targets = [server.target]
        timer = threading.Timer(0.05, lambda: world.replica.apply(block(1)))
        timer.start()
        _predict(client)
        timer.join()
