"""Send a labeled log through a closed loop: a gRPC server, the events service, the joiner and a worker.

Each record is one request, and its label is sent as an action after it becomes known. The loop starts without any data.
"""

from __future__ import annotations

import sys
import tempfile
import time
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.api.job import Job
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Mapping

    import pyarrow as pa

    from trilith.base.arrays import F64

_US = 1_000_000
# The log runs thousands of times faster than real time, so the client pauses at this interval of event time. It sends
# the labels that have become known, and waits for the server's model.
SYNC_EVERY_S = 900
_TIMEOUT_S = 120.0


def served_predictions(model: Mapping[str, Any], log: pa.Table, delay_s: int) -> F64:
    """Return the probability that the server responded with for each record.

    model: The job's keys that describe the model.
    log: The features, `label`, and the time `ts` in seconds, in time order.
    """
    times_s, labels = log["ts"].to_numpy(), log["label"].to_numpy()
    columns = [
        feature["name"] for feature in model["features"] if feature["name"] in log.column_names
    ]
    known_before = np.searchsorted(times_s + delay_s, times_s, side="right")
    predictions, sent = np.empty(len(log)), 0
    with (
        tempfile.TemporaryDirectory(prefix="trilith-served-") as folder,
        Job({**model, **_deployment(folder, delay_s)}).serve() as loop,
        PredictClient(loop.address, timeout_s=_TIMEOUT_S, receipts=False) as client,
    ):
        for at, record in enumerate(log.select(columns).to_pylist()):
            if at and times_s[at] // SYNC_EVERY_S > times_s[at - 1] // SYNC_EVERY_S:
                for known in range(sent, known_before[at]):
                    # Negatives set no label, but they advance the event time of the actions stream.
                    action = "label" if labels[known] else "negative"
                    known_us = int(times_s[known] + delay_s) * _US
                    loop.feedback(str(known), 0, action, event_ts_us=known_us)
                sent = known_before[at]
                loop.flush()
                _wait_for_model(client, int(times_s[at - 1]) * _US)
            candidate = {name: value for name, value in record.items() if value is not None}
            [predictions[at]] = client.predict(
                {}, [candidate], request_id=str(at), event_ts_us=int(times_s[at]) * _US
            ).probabilities
            if at % 10_000 == 0:
                print(f"  {at:,} of {len(log):,} requests", file=sys.stderr, flush=True)
    return predictions


def _deployment(folder: str, delay_s: int) -> dict[str, Any]:
    return {
        "source": {"format": "log", "path": f"{folder}/examples"},
        "label": {"column": "label"},
        # A backtest has no guard, which would stop publishing whenever a column is often missing.
        "guard": "off",
        # In real time, the system clock would confirm the first event times after a night.
        "train": {"max_jump": None, "metrics": {"window": "7d"}},
        "events": {"path": folder, "listen": "127.0.0.1:0", "other_actions": ["negative"]},
        "serve": {"listen": "127.0.0.1:0", "impressions": {}, "sync_interval": "60ms"},
        "join": {"labels": {"label": {"window": f"{delay_s + 1}s"}}, "commit_every": "60ms"},
    }


def _wait_for_model(client: PredictClient, event_ts_us: int) -> None:
    deadline_s = time.monotonic() + _TIMEOUT_S
    while client.get_model().newest_event_ts_us < event_ts_us:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the server's model did not reach the event time {event_ts_us}")
        time.sleep(0.02)
