"""The closed loops of the archives: their jobs, and the traffic before and after the upgrade."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path

    from trilith import Client

USERS, ITEMS = 5, 7
_MINUTE_US = 60_000_000
_FIRST_US = 1_700_000_000_000_000

LOOP: dict[str, Any] = {
    "job": "loop",
    "events": {"path": "events"},
    "join": {"labels": {"click": {"window": "10m"}}},
    "source": {"format": "log", "path": "events/examples"},
    "label": {"column": "click"},
    "features": [
        {"name": "user", "kind": "categorical"},
        {"name": "item", "kind": "categorical"},
    ],
    "model": {"kind": "logistic"},
    "store": {"url": "stores/loop"},
}
# The server logs the impressions. The long `age` and `idle` keep the wall clock from deleting records or closing windows.
STATEFUL_LOOP: dict[str, Any] = {
    **LOOP,
    "events": {"path": "events", "listen": "127.0.0.1:0", "keep": {"age": "36500d"}},
    "join": {**LOOP["join"], "idle": "1h"},
    "features": [
        *LOOP["features"],
        {"name": "clicked", "kind": "history", "of": "item", "by": "user", "last": 8},
    ],
    "statistics": {"of": ["user", "item"], "windows": ["1d"]},
    "model": {"kind": "fm", "dim": 4},
    "serve": {"listen": "127.0.0.1:0", "impressions": {"item": "item"}},
}


def events_between(begin: int, end: int) -> dict[str, list[dict[str, Any]]]:
    """Return the events between two minutes: one impression a minute, and a click on every third, 5 minutes later."""
    shown = [
        {"request_id": f"r{n}", "item": n % ITEMS, "user": n % USERS, "event_ts_us": n}
        for n in range(end)
    ]
    clicked = [
        {
            **impression,
            "action": "click",
            "value": 1.0,
            "event_ts_us": impression["event_ts_us"] + 5,
        }
        for impression in shown[::3]
    ]
    return {
        stream: [
            {**event, "event_ts_us": _FIRST_US + event["event_ts_us"] * _MINUTE_US}
            for event in events
            if begin <= event["event_ts_us"] < end
        ]
        for stream, events in (("impressions", shown), ("actions", clicked))
    }


def send_traffic(client: Client, begin: int, end: int) -> None:
    """Send the events between two minutes to a server, as Predict requests and feedback."""
    events = events_between(begin, end)
    for event in events["impressions"]:
        client.predict(
            {"user": event["user"]},
            [{"item": event["item"]}],
            request_id=event["request_id"],
            event_ts_us=event["event_ts_us"],
            timeout_s=60.0,
        )
    for event in events["actions"]:
        client.feedback(event["request_id"], event["item"], event_ts_us=event["event_ts_us"])
    client.flush()


def logged_statistics(stream: Path) -> dict[str, list[float]]:
    """Select two statistics of a stream by name, and return them by request. Count-only records have none."""
    from trilith.ingest.sources.log_source import LogSource

    names = ["user view count 1d", "item click count 1d"]
    source = LogSource(stream, columns=["request_id", *names], follow=False)
    return {
        record["request_id"]: [record[name] for name in names]
        for part in source.partitions()
        for chunk in source.read(part, 0)
        for record in chunk.columns.to_pylist()
        if record[names[0]] is not None
    }
