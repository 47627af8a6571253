"""Calls between simulated processes, whose messages can be delayed or lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.simulation.threads import Future
from trilith.base.errors import PsError, ShardUnavailableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.scheduler import Process, Scheduler

_LATENCY_S = 0.002
_LONGEST_DELAY_S = 12.0
# A caller learns of a lost message by its deadline, or when the connection is reset after at most this time.
_RESET_S = 4.0


class Call(Future):
    """A call in flight. It may take effect even if the caller gets an error."""

    def __init__(self, scheduler: Scheduler, where: str, name: str, deadline_s: float) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._where = where
        self._name = name
        self._by_s = scheduler.now_s + deadline_s
        # Completes when the target has handled the request, with whether it succeeded.
        self.handled = Future()

    def abort(self, why: str) -> None:
        self.finish(error=ShardUnavailableError(self._where, f"{self._name}: {why}"))

    def result(self) -> Any:
        if not self.wait(max(0.0, self._by_s - self._scheduler.now_s)):
            self.abort("no response in time")
        return super().result()


class Network:
    """Carries calls. By default it is fast and reliable.

    loss_share, delay_share: the shares of messages that are lost, and delayed by seconds.
    push_s: the longest time that a push waits for its shard, so that shards are often a batch apart.
    isolated: processes that can neither send nor receive.
    observers: called with the name and target of each call, before it is handled (False) and after (True).
    """

    def __init__(self, scheduler: Scheduler, push_s: float = 0.0) -> None:
        self._scheduler = scheduler
        self.push_s = push_s
        self.loss_share = self.delay_share = 0.0
        self.isolated: list[Process] = []
        self.observers: list[Callable[[str, Process, bool], None]] = []
        self.lost = self.delayed = 0

    def send(
        self,
        where: str,
        target: Process | None,
        name: str,
        handle: Callable[[], Any],
        deadline_s: float,
        after: Call | None = None,
    ) -> Call:
        """Run `handle` in the target process.

        where: the target's name in errors.
        after: the previous call on the same ordered stream. If that call fails, this one is not handled.
        """
        scheduler, source = self._scheduler, self._scheduler.current.process
        call = Call(scheduler, where, name, deadline_s)
        if target is None or not target.is_alive:
            scheduler.sleep(_LATENCY_S)
            call.handled.finish(False)
            call.abort("connection refused")
            return call

        def serve() -> None:
            if name == "push" and self.push_s:
                scheduler.sleep(self.push_s * scheduler.timing.random())
            if self._arrives(source, target) and (after is None or after.handled.result()):
                result, error = self._handle(name, target, handle)
                call.handled.finish(error is None)
                if self._arrives(target, source):
                    call.finish(result, error)
            call.handled.finish(False)
            if not call.done():
                scheduler.sleep(_RESET_S * scheduler.timing.random())
                call.abort("connection reset")
            del target.on_death[call]

        target.on_death[call] = lambda: call.abort("its process died")
        scheduler.spawn(name, serve, target)
        return call

    def _handle(
        self, name: str, target: Process, handle: Callable[[], Any]
    ) -> tuple[Any, PsError | None]:
        try:
            for observer in list(self.observers):
                observer(name, target, False)
            result = handle()
        except PsError as error:
            return None, error
        for observer in list(self.observers):
            observer(name, target, True)
        return result, None

    def _arrives(self, source: Process, target: Process) -> bool:
        """Wait while a message travels. Returns False if it is lost."""
        scheduler = self._scheduler
        draw = scheduler.timing.random()
        if draw < self.loss_share or source in self.isolated or target in self.isolated:
            self.lost += 1
            return False
        if draw < self.loss_share + self.delay_share:
            self.delayed += 1
            scheduler.sleep(_LONGEST_DELAY_S * scheduler.timing.random() ** 3)
        else:
            scheduler.sleep(_LATENCY_S * draw)
        return True
