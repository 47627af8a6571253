# ruff: noqa: INP001  # part of the command compare_digests
"""Record the joiner's output in a closed loop, so that two trees can train on the same examples.

A served loop has no end, and its examples depend on timing. One tree therefore serves a short burst of traffic,
and both trees then train on the recorded stream as a finite log.
"""

from __future__ import annotations

import json
import random
import socket
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from urllib.request import ProxyHandler, build_opener

from benchmarks.other_tree import ChildError

if TYPE_CHECKING:
    from benchmarks.other_tree import Child, Tree

_ITEMS, _USERS, _REQUESTS, _PLACES = 60, 25, 300, 5
_START_S, _REQUEST_S, _POLL_S = 300.0, 30.0, 0.1
_ANY_PORT = "127.0.0.1:0"

_JOB = """\
job: loop
source: {{format: log, path: events/examples}}
event_time: {{column: event_ts_us, unit: us}}
features:
  - {{name: user, kind: categorical}}
  - {{name: item, kind: categorical}}
  - {{name: topic, kind: categorical, attribute_of: item}}
{loop.keys}
serve: {{listen: "{any_port}", http: "{http}", {loop.serve}}}
events: {{path: events, listen: "{any_port}"}}
join:
  labels: {{click: {{window: 1s}}{loop.further_labels}}}
  lateness: 1s
  idle: 1s
admin: 'off'
status_page: 'off'
"""
_FEED = """\
  - {name: guest, kind: categorical}
  - {name: age, kind: categorical, attribute_of: user}
labels: [{column: click}, {column: purchase, loss: poisson, given: click}]
"""
_RECOMMENDER = "user: user, item: item, guest: guest"
_PURCHASE = ", purchase: {window: 1h, value: last}"


@dataclass(frozen=True)
class Loop:
    """A closed-loop job.

    keys: Further features, followed by the job's other keys. serve: Further keys of that section.
    call: The HTTP route that chooses the items.
    is_feed: Whether the traffic has logins, outside events, profile updates and purchases.
    """

    keys: str
    serve: str
    call: str = "recommend"
    is_feed: bool = False

    @property
    def further_labels(self) -> str:
        """The entries of join.labels that follow the click."""
        return _PURCHASE if self.is_feed else ""

    def text(self, http: str = _ANY_PORT) -> str:
        """Return the job file, for Tree.write_job()."""
        return _JOB.format(loop=self, http=http, any_port=_ANY_PORT)


LOOPS = {
    "loop-feed": Loop(
        f"{_FEED}model: {{kind: recommender, {_RECOMMENDER}}}",
        "impressions: {}, value: {purchase: 1}",
        is_feed=True,
    ),
    "loop-scored-feed": Loop(
        f"{_FEED}model: {{kind: deepfm}}\ncandidates: {{{_RECOMMENDER}}}\nstatistics: auto",
        "impressions: {}, value: {purchase: 1}",
        is_feed=True,
    ),
    "loop-bandit": Loop(
        "label: {column: click}\nbandit: {item: item}", "impressions: {item: item}", "predict"
    ),
    "loop-fm": Loop(
        "label: {column: click}\nmodel: {kind: fm, dim: 4}\nstatistics: auto",
        "impressions: {item: item}, recommend: {item: item, selection: {user: user}}",
    ),
}


@cache
def record_loop(tree: Tree, loop: Loop) -> TemporaryDirectory[str]:
    """Serve a loop once, and return a folder whose subfolder `events` has the joined examples. Raises ChildError."""
    folder = TemporaryDirectory(prefix="trilith-loop-")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        http = f"127.0.0.1:{probe.getsockname()[1]}"
    job = tree.write_job(Path(folder.name, "job.yaml"), loop.text(http))
    with tree.start(tree.serve_arguments(job), job.with_suffix(".log")) as server:
        try:
            _send_catalog(http, loop, server)
            _send_traffic(http, loop)
        except OSError as error:
            raise ChildError(f"cannot record the loop: {error}\n{server.said()}") from error
        server.stop()
    tree.run(["-m", "trilith", "join", str(job), "--to-end", "--quiet"])
    return folder


def _send_catalog(http: str, loop: Loop, server: Child) -> None:
    """Send the items once the server is up, and wait until it can choose among them."""
    catalog = [{"item": f"i{number}", "topic": number % 7} for number in range(_ITEMS)]
    deadline_s = time.monotonic() + _START_S
    is_sent = False
    while True:
        try:
            if not is_sent:
                _post(http, "events/actions", catalog)
                is_sent = True
            if _choose_items(http, loop, {"context": {"user": "probe"}, "dry_run": True}):
                return
        except OSError:
            if not server.runs or time.monotonic() > deadline_s:
                raise
        if time.monotonic() > deadline_s:
            raise TimeoutError("the catalog is not served")
        time.sleep(_POLL_S)


def _send_traffic(http: str, loop: Loop) -> None:
    """Send requests and actions, so that the joiner writes every kind of record that the loop can have."""
    rng = random.Random(0)  # noqa: S311  # synthetic traffic
    for number in range(_REQUESTS):
        user = f"u{rng.randrange(_USERS)}"
        request_id = f"r{number}"
        request = {"request_id": request_id, "context": {"user": user}}
        for item in _choose_items(http, loop, request):
            if rng.random() < 0.2:
                _post(http, "feedback", {"request_id": request_id, "item": item})
                if loop.is_feed and rng.random() < 0.5:
                    purchase = {"action": "purchase", "value": rng.randrange(1, 50)}
                    _post(http, "feedback", {"request_id": request_id, "item": item, **purchase})
        if number % 10:
            continue
        item = f"i{rng.randrange(_ITEMS)}"
        records: list[dict[str, Any]] = [{"item": f"new{number}", "topic": number % 7}]
        if loop.is_feed:
            records += [
                {"guest": f"g{number}", "item": item},  # an outside event
                {"guest": f"g{number}", "user": user, "item": f"i{number % _ITEMS}"},  # a login
                {"user": user, "age": rng.randrange(3)},  # a profile update
            ]
        _post(http, "events/actions", records)


def _choose_items(http: str, loop: Loop, request: dict[str, Any]) -> list[str]:
    """Request a slate, and return its items."""
    if loop.call == "recommend":
        return list(_post(http, "recommend", {**request, "k": _PLACES})["items"])
    items = [f"i{number}" for number in range(0, _ITEMS, 3)]
    candidates = [{"item": item} for item in items]
    response = _post(http, "predict", {**request, "candidates": candidates, "places": _PLACES})
    return [items[choice["candidate"]] for choice in response["choices"]]


def _post(http: str, route: str, body: object) -> dict[str, Any]:
    url, data = f"http://{http}/v1/{route}", json.dumps(body).encode()
    with build_opener(ProxyHandler({})).open(url, data, _REQUEST_S) as response:
        return dict(json.load(response))
