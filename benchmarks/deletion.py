"""Measure how deleting many users affects withdrawals, requests and the freshness of a served feed.

    python -m benchmarks.deletion [--quick] [--json FILE]

`trilith serve` runs a feed of 100,000 items, and one call deletes 10,000 users with five events each. Until the
deletion is complete, and for at least 15 seconds, one client requests recommendations and sends events, and another
withdraws items. A withdrawal is timed from the start of its call to the first response without the item. The age of
the weights is the one that each response reports. No request is retried.
"""

from __future__ import annotations

import itertools
import json
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from urllib.request import ProxyHandler, build_opener

from benchmarks.harness import finish, median, notify, parse_options
from benchmarks.served_job import serving
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.deletions import read_deletions

if TYPE_CHECKING:
    from collections.abc import Callable

    from benchmarks.harness import Figures

_EVENTS_PER_USER = 5
_DEADLINE_S = 300.0
_REQUEST_TIMEOUT_S = 30.0
_PAUSE_S = 0.02
_BETWEEN_WITHDRAWALS_S = 0.25


class Site:
    """An HTTP client of the feed, which records failures and the age of the weights. Thread-safe."""

    def __init__(self, address: str) -> None:
        self._url = f"http://{address}/v1/"
        self._opener = build_opener(ProxyHandler({}))
        self.latencies_s: list[float] = []
        self.ages_s: list[float] = []
        self.failures: list[str] = []

    def post(self, path: str, body: object) -> dict[str, Any]:
        """Return the response, or an empty one if the request fails."""
        data = json.dumps(body).encode()
        try:
            with self._opener.open(self._url + path, data, _REQUEST_TIMEOUT_S) as response:
                return dict(json.load(response))
        except OSError as error:
            self.failures.append(f"{path}: {error}")
            return {}

    def recommend(self, user: str, **members: object) -> list[str] | None:
        """Return the recommended items, or None if the request fails."""
        began_s = time.monotonic()
        response = self.post("recommend", {"context": {"user": user}, "k": 10, **members})
        self.latencies_s.append(time.monotonic() - began_s)
        if not response:
            return None
        self.ages_s.append(response["staleness_s"])
        return list(response["items"])

    def price(self, item: str) -> float | None:
        [found] = self.post("items/get", {"items": [item]}).get("items") or [{}]
        price: float | None = found.get("attributes", {}).get("price")
        return price

    def time_withdrawal(self, item: str) -> float:
        """Withdraw an item, and return the seconds until it is no longer recommended."""

        def offered() -> list[str] | None:
            return self.recommend("probe", where={"item": [item]}, dry_run=True)

        if offered() == []:
            raise RuntimeError(f"{item} was not recommended even before its withdrawal")
        began_s = time.monotonic()
        self.post("items/withdraw", {"items": [item]})
        _wait_for(f"the withdrawal of {item}", lambda: offered() == [])
        return time.monotonic() - began_s


def _wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + _DEADLINE_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{what} took more than {_DEADLINE_S:g} s")
        time.sleep(_PAUSE_S)


def _write_job(folder: Path, items: int, http: str) -> Path:
    (folder / "items.csv").write_text("item,price\n" + "".join(f"i{n},10\n" for n in range(items)))
    any_port = {"listen": "127.0.0.1:0"}
    job = {
        "job": "feed",
        "stages": {
            "history": {"format": "csv", "path": "items.csv"},
            "catalog": True,
            "until": datetime.fromtimestamp(int(time.time()) - 60, UTC).isoformat(),
        },
        "source": {"format": "log", "path": "events/examples"},
        "event_time": {"column": "event_ts_us", "unit": "us"},
        "label": {"column": "click"},
        "features": [
            {"name": "user", "kind": "categorical", "ttl": "365d"},
            {"name": "item", "kind": "categorical"},
            {"name": "price", "kind": "numeric", "attribute_of": "item"},
        ],
        "model": {"kind": "recommender", "user": "user", "item": "item", "repeats": False},
        "serve": {**any_port, "http": http, "impressions": {}, "recommend": {"item": "item"}},
        "events": {**any_port, "path": "events"},
        "join": {"labels": {"click": {"window": "2s"}}, "idle": "1s", "lateness": "1s"},
        "store": {"url": "store"},
        "status_page": any_port,
    }
    (folder / "job.yaml").write_text(json.dumps(job))
    return folder / "job.yaml"


def _train_users(site: Site, users: list[str], items: int) -> None:
    """Send the users' events, and wait until the server has them."""
    _wait_for("loading the catalog", lambda: site.price(f"i{items - 1}"))
    site.failures.clear()
    numbers = itertools.cycle(range(items))
    for _ in range(_EVENTS_PER_USER):
        site.post("events/actions", [{"user": user, "item": f"i{next(numbers)}"} for user in users])
    site.post("events/actions", {"item": "i0", "price": 11})
    if site.failures:
        raise RuntimeError(f"cannot send the events: {site.failures[0]}")
    _wait_for("training", lambda: site.price("i0") == 11)
    site.time_withdrawal("i0")


def _send_traffic(site: Site, items: int, stop: threading.Event) -> None:
    for number in itertools.count():
        user = f"visitor{number % 200}"
        site.recommend(user)
        site.post("events/actions", {"user": user, "item": f"i{number % items}"})
        if stop.wait(_PAUSE_S):
            return


def _withdraw_items(site: Site, stop: threading.Event) -> list[float]:
    times_s = [site.time_withdrawal("i1")]
    while not stop.wait(_BETWEEN_WITHDRAWALS_S):
        times_s.append(site.time_withdrawal(f"i{len(times_s) + 1}"))
    return times_s


def _time_deletion(site: Site, users: list[str], store: Path) -> float:
    """Delete the users, and return the seconds until the shards and the replica have completed that."""
    began_s = time.monotonic()
    if not (response := site.post("forget", {"feature": "user", "ids": users})):
        raise RuntimeError(f"cannot delete the users: {site.failures[-1]}")
    if not response.get("is_complete"):
        location = open_location(str(store))
        _wait_for("the purge", lambda: not read_deletions(location).pending)
        # Only a call reports the replica's state, so it is repeated for one of the users.
        repeated = {"feature": "user", "ids": users[:1]}
        _wait_for("the deletion", lambda: site.post("forget", repeated).get("is_complete"))
    return time.monotonic() - began_s


def measure(folder: Path, *, items: int, users: int, least_s: float) -> Figures:
    """Serve a feed from `folder`, delete its users, and observe it for at least `least_s` seconds."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        http = f"127.0.0.1:{probe.getsockname()[1]}"
    ids = [f"u{n}" for n in range(users)]
    site = Site(http)
    stop = threading.Event()
    notify(f"training on {items:,} items")
    with serving(_write_job(folder, items, http)), ThreadPoolExecutor() as clients:
        _train_users(Site(http), ids, items)
        notify(f"deleting {users:,} users")
        traffic = clients.submit(_send_traffic, site, items, stop)
        withdrawals = clients.submit(_withdraw_items, site, stop)
        try:
            deletion_s = _time_deletion(site, ids, folder / "store")
            time.sleep(max(least_s - deletion_s, 0.0))
        finally:
            stop.set()
    traffic.result()
    for failure in set(site.failures):
        notify(failure)
    return {
        "deletion_s": deletion_s,
        "withdrawals": len(withdrawals.result()),
        "median_withdrawal_s": median(withdrawals.result()),
        "max_withdrawal_s": max(withdrawals.result()),
        "requests": len(site.latencies_s),
        "failed_requests": len(site.failures),
        "max_request_s": max(site.latencies_s),
        "max_weights_age_s": max(site.ages_s),
    }


def main() -> None:
    options = parse_options(__doc__)
    items, users, least_s = (5_000, 1_000, 3.0) if options.quick else (100_000, 10_000, 15.0)
    with TemporaryDirectory() as folder:
        finish(options, measure(Path(folder), items=items, users=users, least_s=least_s))


if __name__ == "__main__":
    main()
