"""Item calls through the real relay, catalog and coordinator, while the store fails and responses are lost."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np

from trilith.base.errors import JobBusyError
from trilith.ingest import events_pb2 as pb
from trilith.ingest.errors import SinkError
from trilith.ingest.events_service.catalog import JobCatalog
from trilith.ingest.events_service.relay import EventsRelay
from trilith.job import parse_job
from trilith.job.planner import resolve_job_config
from trilith.ps.store.records.withdrawals import read_withdrawals
from trilith.ps.withdrawals import Cause

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster
    from tests.simulation.faults import Faults

CALLED_ONCE = "an item call takes effect once"
# All calls change this item, so that they conflict. Removals uses smaller numbers.
_ITEM = 1_000
_CALLERS, _CALLS, _TIMEOUT_S = 2, 4, 3.0
# This is resolved at import, because a simulation must not depend on what earlier runs have cached.
_SHOP = resolve_job_config(
    parse_job("""
job: shop
source: {format: log, path: events/clicks}
features:
  - {name: user, kind: categorical}
  - {name: item, kind: categorical}
  - {name: stock, kind: numeric, attribute_of: item}
model: {kind: recommender, user: user, item: item}
serve: {recommend: {item: item, available: stock}}
events: {path: events}
"""),
    follow=True,
)


class _UnavailableError(grpc.RpcError):
    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return str(self)

    def trailing_metadata(self) -> None:
        return None


class ItemCalls:
    """Makes conflicting calls, and checks their effects. It also stands in for gRPC and for the event log."""

    def __init__(self, cluster: Cluster, faults: Faults, counts: Counter[str]) -> None:
        self._cluster, self._faults, self._counts = cluster, faults, counts
        self._scheduler, self._random = cluster.scheduler, cluster.scheduler.random
        self._active = self._number = 0
        self._sequences: Counter[str] = Counter()
        self._copies: Counter[float] = Counter()
        # The cause, state and time of each call's first attempt, and the latest acknowledged time by cause.
        self._attempted: set[tuple[Cause, bool, int]] = set()
        self._acknowledged = {Cause.REQUESTED: -1, Cause.UNAVAILABLE: -1}
        self._restart_service()

    @property
    def is_idle(self) -> bool:
        return self._active == 0

    def schedule(self) -> None:
        self._active = _CALLERS
        for caller in range(_CALLERS):
            self._scheduler.spawn("item calls", partial(self._run, retries_unsaved=caller == 0))

    def stream(self, _: str) -> ItemCalls:
        return self

    def append(self, records: Any, producer: str = "", sequence: int = 0) -> None:
        if self._random.random() < 0.1:
            raise SinkError("the log cannot be written")
        if not producer or sequence > self._sequences[producer]:
            self._sequences[producer] = sequence
            self._copies.update(records["stock"].to_pylist())

    def change_withdrawals(self, changes: Any, *, wait: bool) -> None:
        if (coordinator := self._cluster.coordinator) is None:
            raise JobBusyError("there is no coordinator")
        change = partial(coordinator.change_withdrawals, changes, wait=wait)
        self._cluster.in_coordinator("item call", change).result()

    def _restart_service(self) -> None:
        self._catalog = JobCatalog(_SHOP.examples, _SHOP.events.rules, self)

    def _run(self, *, retries_unsaved: bool) -> None:
        for _ in range(_CALLS):
            self._scheduler.sleep(self._random.random())
            if self._random.random() < 0.2:
                self._faults.fail_store()
            with suppress(SinkError):
                self._call(is_withdrawn=self._random.random() < 0.5)
            if retries_unsaved:
                with suppress(SinkError):
                    self._catalog.retry_unsaved()
            self._check()
        self._active -= 1

    def _call(self, *, is_withdrawn: bool) -> None:
        self._number += 1
        cause = self._random.choice([*self._acknowledged])
        stock = -self._number if is_withdrawn else self._number
        if cause == Cause.UNAVAILABLE:
            line = json.dumps({"item": _ITEM, "stock": stock}).encode()
            method, request = "UpdateItems", pb.UpdateItemsRequest(json_lines=line)
        elif is_withdrawn:
            method, request = "WithdrawItems", pb.WithdrawItemsRequest(items=[str(_ITEM)])
        else:
            method, request = "RestoreItems", pb.RestoreItemsRequest(items=[str(_ITEM)])
        times_us: list[int] = []

        def attempt(sent: Any, **_: object) -> pb.ItemsResponse:
            self._scheduler.sleep(0.01 + 0.3 * self._random.random())
            if sent is request:
                times_us.append(sent.event_ts_us or self._scheduler.now_us())
                self._attempted.add((cause, is_withdrawn, times_us[0]))
            return self._respond(sent)

        stub = SimpleNamespace(UpdateItems=attempt, WithdrawItems=attempt, RestoreItems=attempt)
        address = SimpleNamespace(target="events", metadata=())
        relay = EventsRelay(_SHOP.events, self._scheduler, address.target)
        relay._connection = SimpleNamespace(address=address, stub=stub)
        response = relay.call(method, request, _TIMEOUT_S, None)
        self._counts["delayed item call" if response.warning else "item call"] += 1
        if cause == Cause.UNAVAILABLE and not self._copies[stock]:
            self._scheduler.fail(CALLED_ONCE, "an acknowledged update is not in the stream")
        if not response.warning:
            self._acknowledged[cause] = max(self._acknowledged[cause], times_us[0])

    def _respond(self, request: Any) -> pb.ItemsResponse:
        handlers = {
            pb.UpdateItemsRequest: partial(self._catalog.update, streams=self),
            pb.WithdrawItemsRequest: self._catalog.withdraw,
            pb.RestoreItemsRequest: self._catalog.restore,
        }
        try:
            response = handlers[type(request)](request, now_us=self._scheduler.now_us())
        except SinkError as error:
            raise _UnavailableError(error) from error
        if response.items and self._random.random() < 0.2:
            self._restart_service()
            raise _UnavailableError("the service died before it responded")
        return response

    def _check(self) -> None:
        fail = partial(self._scheduler.fail, CALLED_ONCE)
        if max(self._copies.values(), default=0) > 1:
            fail("the stream has several copies of an update")
        with self._scheduler.atomic():
            stored = read_withdrawals(self._cluster.store)
        for cause, acknowledged_us in self._acknowledged.items():
            [is_withdrawn], [time_us] = stored.look_up(cause.keys(np.array([_ITEM])))
            if time_us < acknowledged_us:
                fail("the store has lost an acknowledged call")
            if time_us >= 0 and (cause, is_withdrawn, time_us) not in self._attempted:
                fail("a call has taken effect with a second time")
