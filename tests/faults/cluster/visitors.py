"""A program that sends steady requests and clicks until its file `stop` appears. It prints a line of JSON for each request.

It is a process of its own, because gRPC's threads would stay in the network namespace where they were first started.
"""

from __future__ import annotations

import json
import os
import random
import sys
import time
from pathlib import Path

from trilith.base.rpc.tls import Tls
from trilith.cluster.admin.client import replicas_from_admin
from trilith.ingest.events_service.client import EventsClient
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError

ITEMS = 3
PAUSE_S = 0.1
# The client needs up to 3 s to notice a host that is cut off; the rest is for a busy machine.
TIMEOUT_S = 10.0


def main(admin: str, events: str, authority: str) -> None:
    token, rng = os.environ["TOKEN"], random.Random(1)  # noqa: S311
    replicas = replicas_from_admin(admin, token, tls=Tls(ca=Path(authority)))
    with (
        PredictClient(replicas, token=token, timeout_s=TIMEOUT_S) as predict,
        EventsClient(events, token=token) as feedback,
    ):
        while not Path("stop").exists():
            items, began_s = rng.sample(range(1, 50), ITEMS), time.time()
            visit: dict[str, object]
            try:
                response = predict.predict(
                    {"user_id": rng.randrange(50)}, [{"item_id": item} for item in items]
                )
            except PredictError as error:
                visit = {"error": f"{type(error).__name__}: {error}"}
            else:
                click = {"request_id": response.request_id, "item": items[0], "action": "click"}
                feedback.append("actions", click)
                visit = {"id": response.request_id, "staleness_s": response.staleness_s}
            print(
                json.dumps({**visit, "at_s": began_s, "took_s": time.time() - began_s}), flush=True
            )
            time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
