"""An application that shows pages and reports clicks, with wrong clocks, reused IDs, restarts and oversized records."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from tests.simulation.scheduler import InvariantError
from trilith.ingest import events_pb2 as pb

if TYPE_CHECKING:
    import random
    from collections import Counter
    from collections.abc import Callable

    # Returns the service's response, or None if it rejects the request.
    Append = Callable[[pb.AppendRequest], pb.AppendResponse | None]

SECOND_US = 1_000_000
HOUR_US = 3_600 * SECOND_US
CLICK_WINDOW_US = 3 * SECOND_US
# The simulation lowers the product's limits to these, so that exceeding them is cheap.
MOST_RECORD_BYTES = 2_000
MOST_UNREAD_FIELDS = 6
ITEMS = ("lamp", "desk")
STORED = "an acknowledged record is stored once, and a rejected one never"
ACCEPTED = "valid records and retries are accepted, and oversized records are not"

Record = dict[str, Any]


@dataclass
class Sender:
    """A producer that numbers its requests, and may retry them or restart. `stored` has the acknowledged records."""

    stream: str
    rng: random.Random
    counts: Counter[str]
    stored: list[Record] = field(default_factory=list)
    _name: str = "app"
    _sequence: int = 0
    _last_acknowledged: pb.AppendRequest | None = None

    def send(self, append: Append, records: list[Record], *, is_valid: bool = True) -> bool:
        """Send records in one request, and return whether they were acknowledged."""
        has_restarted = self._sequence > 0 and self.rng.random() < 0.1
        if has_restarted:
            # It counts from 1 again, or from the number that it had saved before its last request.
            self._sequence = self.rng.choice([0, self._sequence - 1])
            self.counts["restarted senders"] += 1

        response = self._send_next(append, records)
        if response is None and has_restarted:
            self._name += "+"  # as the error advises
            self._sequence = 0
            response = self._send_next(append, records)

        if response is None and is_valid:
            raise InvariantError(ACCEPTED, f"{records} were rejected")
        if response is not None:
            self.stored += records
        return response is not None

    def retry(self, append: Append) -> None:
        """Repeat the last acknowledged request, as if its response had been lost."""
        if self._last_acknowledged is not None:
            response = append(self._last_acknowledged)
            self.counts["retries"] += 1
            # A stale impression is rejected before the service looks at its number.
            is_stale = b"wrong_clock" in self._last_acknowledged.json_lines
            if not (is_stale if response is None else response.is_repeated):
                raise InvariantError(ACCEPTED, f"a retry got the response {response}")

    def _send_next(self, append: Append, records: list[Record]) -> pb.AppendResponse | None:
        self._sequence += 1
        request = pb.AppendRequest(
            stream=self.stream,
            producer=self._name,
            sequence=self._sequence,
            json_lines="\n".join(map(json.dumps, records)).encode(),
        )
        response = append(request)
        if response is not None:
            self._last_acknowledged = request
        return response


class Application:
    """Sends one second of traffic at a time, and knows which label each impression must get.

    labels: The click label by (page, item), for the impressions with a right clock that were shown.
    next_clicked: For an impression that is corrected at once, the next page with its ID, if that has a click on the same
        item within the first one's window. A correction cannot wait for that page (docs/guides/joining.md#limits).
    """

    def __init__(self, rng: random.Random, counts: Counter[str], *, corrects_at_once: bool) -> None:
        self.impressions = Sender("impressions", rng, counts)
        self.actions = Sender("actions", rng, counts)
        self.labels: dict[tuple[int, str], int] = {}
        self.next_clicked: dict[tuple[int, str], int] = {}
        self._rng = rng
        self._counts = counts
        self._corrects_at_once = corrects_at_once
        self._pages = 0
        self._records = 0
        # When each session's ID was last the ID of a request.
        self._sessions_us: dict[str, int] = {}
        # The number and the time of the latest page with each request ID.
        self._pages_by_id: dict[str, tuple[int, int]] = {}
        # The records that are due in the next second, by stream.
        self._next: dict[str, list[Record]] = {"impressions": [], "actions": []}

    def send_second(self, append: Append, now_us: int, *, is_open: bool) -> None:
        """Send the records of this second. Unless the shop `is_open`, these are only the delayed ones."""
        due = self._next
        self._next = {"impressions": [], "actions": []}
        for _ in range(self._rng.randrange(4) * is_open):
            self._show_page(due, now_us - self._rng.randrange(SECOND_US // 10))

        senders = [self.impressions, self.actions]
        self._rng.shuffle(senders)
        for sender in senders:
            if due[sender.stream]:
                sender.send(append, due[sender.stream])
            if self._rng.random() < 0.15:
                sender.retry(append)
        if is_open and self._rng.random() < 0.4:
            self._send_doubtful_record(append, now_us)

    def _show_page(self, due: dict[str, list[Record]], shown_us: int) -> None:
        rng = self._rng
        self._pages += 1
        request_id = self._choose_request_id(shown_us)
        is_session = request_id in self._sessions_us
        previous_page, previous_us = self._pages_by_id.get(request_id, (0, 0))
        self._pages_by_id[request_id] = self._pages, shown_us
        may_be_delayed = not (is_session and self._corrects_at_once)
        queue = self._next if may_be_delayed and rng.random() < 0.3 else due

        for item in ITEMS:
            fields = {"page": self._pages, f"extra{rng.randrange(12)}": 1}
            queue["impressions"].append(self._record(request_id, item, shown_us, **fields))
            self.labels[self._pages, item] = 0
            if rng.random() < 0.15:
                retried_us = shown_us + rng.choice([0, SECOND_US // 20])
                queue["impressions"].append(self._record(request_id, item, retried_us, **fields))
            if rng.random() < 0.5:
                self.labels[self._pages, item] = 1
                if self._corrects_at_once and shown_us <= previous_us + CLICK_WINDOW_US:
                    self.next_clicked[previous_page, item] = self._pages
                self._click(due if may_be_delayed else self._next, request_id, item, shown_us)

    def _choose_request_id(self, shown_us: int) -> str:
        session = f"session{self._rng.randrange(4)}"
        previous_us = self._sessions_us.get(session, 0)
        if self._rng.random() < 0.4 or shown_us < previous_us + 1.5 * SECOND_US:
            return f"page{self._pages}"
        self._counts["reused request IDs"] += previous_us > 0
        self._sessions_us[session] = shown_us
        return session

    def _click(self, due: dict[str, list[Record]], request: str, item: str, shown_us: int) -> None:
        rng = self._rng
        error_us = 0
        if request not in self._sessions_us and rng.random() < 0.4:
            error_us = rng.choice([-5 * HOUR_US, -HOUR_US, -HOUR_US // 6, 120 * SECOND_US])
            self._counts["clicks with a wrong clock"] += 1

        queue = rng.choice([due, self._next])["actions"]
        for _ in range(rng.choice([1, 1, 2])):
            queue.append(self._record(request, item, shown_us + 1_000 + error_us, action="click"))

    def _send_doubtful_record(self, append: Append, now_us: int) -> None:
        """Send a record that is rejected, or that ends in another outcome than a label."""
        rng = self._rng
        old_page = f"page{rng.randrange(self._pages + 1)}"
        is_oversized = rng.random() < 0.25
        if is_oversized:
            wide = {f"wide{number}": 1 for number in range(MOST_UNREAD_FIELDS + 1)}
            fields = rng.choice([wide, {"user": "u" * MOST_RECORD_BYTES}])
            record = self._record("oversized", "lamp", now_us, action="click", **fields)
            self._counts["oversized records"] += 1
            if rng.choice([self.impressions, self.actions]).send(append, [record], is_valid=False):
                raise InvariantError(ACCEPTED, "an oversized record was acknowledged")
        elif rng.random() < 0.3:
            time_us = now_us + rng.choice([-5, 2]) * HOUR_US
            record = self._record(f"wrong_clock{self._records}", "lamp", time_us)
            self._counts["impressions with a wrong clock"] += 1
            self.impressions.send(append, [record], is_valid=False)
        else:
            record = rng.choice(
                [
                    self._record("unknown", "lamp", now_us, action="click"),
                    self._record("unknown", "lamp", now_us, action="unused"),
                    self._record(old_page, "lamp", now_us, action="click", value=0),
                    self._record(old_page, "lamp", now_us, action="scroll"),
                    self._record(old_page, "lamp", now_us, action="like"),
                ]
            )
            self.actions.send(append, [record])

    def _record(self, request_id: str, item: str, time_us: int, **fields: Any) -> Record:
        self._records += 1
        key = {"request_id": request_id, "item": item, "event_ts_us": time_us}
        return {**key, "serial": self._records, **fields}
