"""The application of a team: it ranks videos through a job, reports a click for each response, and logs every request.

    python -m tests.e2e.ray_up.application run FOLDER EVENTS SERVER...
    python -m tests.e2e.ray_up.application probe SERVER...

It is a process of its own, because gRPC's threads in the process of a test do not follow it into another network.
"""

from __future__ import annotations

import json
import os
import sys
import threading
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path

from trilith import Client, PredictClient
from trilith.base.errors import TrilithError
from trilith.serving.requests import row_wise_request

TOKEN_VARIABLE = "VIDEOS_TOKEN"  # noqa: S105  # a name
VIDEOS = ("v0", "v1", "v2", "v3")
CLICKED = VIDEOS[0]
_CONTEXT = {"device": "tv", "watched": ["v1", "v7"]}
_PAUSE_S = 0.2
# Long enough for a busy machine. A request fails if no server answers in this time, or if one rejects it.
_TIMEOUT_S = 30.0


@dataclass(frozen=True)
class Request:
    """A line of the log. trained_until_us: The newest event that the answering model was trained on."""

    request_id: str = ""
    model: str = ""
    trained_until_us: int = 0
    error: str | None = None


class Controls:
    """The files through which a test steers and observes the application."""

    def __init__(self, folder: Path) -> None:
        self.log = folder / "requests.jsonl"
        self.sends_country = folder / "sends-country"
        self.stop = folder / "stop"

    def requests(self) -> list[Request]:
        text = self.log.read_text() if self.log.exists() else ""
        *complete, _ = text.split("\n")
        return [Request(**json.loads(line)) for line in complete]


def run(controls: Controls, events: str, servers: list[str]) -> None:
    token = os.environ[TOKEN_VARIABLE]
    candidates = [{"video": video} for video in VIDEOS]
    with (
        Client(servers, events, token=token, timeout_s=_TIMEOUT_S) as client,
        controls.log.open("w", buffering=1) as log,
    ):
        for number in count():
            if controls.stop.exists():
                return
            country = {"country": f"c{number % 5}"} if controls.sends_country.exists() else {}
            try:
                response = client.predict(_CONTEXT | country, candidates)
                client.feedback(response, CLICKED)
                version = response.version
                request = Request(response.request_id, version.model, version.newest_event_ts_us)
            except TrilithError as error:
                request = Request(error=f"{type(error).__name__}: {error}")
            print(json.dumps(asdict(request)), file=log)
            threading.Event().wait(_PAUSE_S)


def probe(servers: list[str]) -> None:
    """Get a response from each server, without logging an impression."""
    request = row_wise_request(_CONTEXT, [{"video": CLICKED}])
    request.dry_run = True
    for server in servers:
        with PredictClient(
            server, token=os.environ[TOKEN_VARIABLE], timeout_s=_TIMEOUT_S
        ) as client:
            client.send(request)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["run", folder, events, *servers]:
            run(Controls(Path(folder)), events, servers)
        case ["probe", *servers]:
            probe(servers)
        case _:
            sys.exit(__doc__)
