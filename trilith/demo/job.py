"""The demo's job file and the configuration built from it."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job import parse_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.demo.history import History
    from trilith.job.plan import Plan

# Large batches train faster, but a short history must still give the model enough steps.
_LARGEST_BATCH = 16_384
_LEAST_BATCHES = 50

JOB_TEXT = """\
job: demo

stages:                                          # first train on the site's past week
  history: {format: arrow, path: history.arrow}
  until: ${HISTORY_END}
source: {format: log, path: events/examples}     # then on the examples that the joiner writes
event_time: {column: event_ts_us, unit: us}
label: {column: click}

features:
  # A user gets an embedding at the second impression, and loses it after six idle days.
  - {name: user, kind: categorical, table: users, admission: {after: 2}, ttl: 6d}
  - {name: segment, kind: categorical}
  - {name: device, kind: categorical}
  - {name: item, kind: categorical, ttl: 6d}     # its views expire with it, and the audit reads them
  - {name: category, kind: categorical}
  - {name: price, kind: numeric}
  - {name: segment_x_category, kind: cross, of: [segment, category]}
  - {name: position, kind: categorical, in_requests: 0}    # corrects for position bias

tables: {users: {admission_window: 1d, remembered_fids: 262144}}

# Each item's views in the last hour and year. They are counted from the stream, so requests need not send them.
statistics: {of: [item], count: [views], windows: [1h, 365d], stacking: false}

model: {kind: fm, dim: 8}
slates: off                                      # the history does not say which items were shown together

train:
  batch_size: ${BATCH_SIZE}                      # live batches are smaller, and do not wait to fill up
  initial_bias: -2.8                             # about 6 % of the impressions are clicked
  metrics: {window: null, frozen: null}          # the demo makes its own comparisons

serve:
  replicas: 2
  listen: 127.0.0.1:0                            # any free ports
  impressions: {item: item}                      # requests say `places: 25`, so 25 of 50 candidates are logged
  uncertainty: true                              # slates explore items that the model is unsure about

events: {path: events, listen: "127.0.0.1:0"}

join:                                            # impressions + clicks -> examples
  labels: {click: {window: 2m}}
  lateness: 3m

store: {url: store, checkpoint_every: 2s}        # a killed shard is restored from here
"""

# On a cluster, both workers train, and the events service listens on a port that _free_port() has chosen. Only the
# address of that service is quoted in JOB_TEXT, so the replacement leaves serve.listen alone.
CLUSTER_JOB_TEXT = (
    JOB_TEXT.replace("train:\n", "train:\n  active_workers: all\n").replace(
        '"127.0.0.1:0"', '"127.0.0.1:${EVENTS_PORT}"'
    )
    + "\ncluster: {shards: 2, standbys: 0, workers: 2, start_timeout: 5m}\n"
)
_FILE_NAME = "the demo's job file"


def demo_plan(folder: Path, history: History) -> Plan:
    """Return the plan of a job in `folder`, which must already hold the history."""
    job = parse_job(JOB_TEXT, file=_FILE_NAME, folder=folder, environment=_variables(history))
    plan = resolve_plan(job, follow=True)
    # Served scores assume the first position. Like the oracle, the metrics must use the actual position.
    return replace(plan, examples=replace(plan.examples, served=None))


def demo_cluster_job(folder: Path, history: History) -> JobText:
    """Return the same job with two shards and two workers."""
    variables = (*_variables(history).items(), ("EVENTS_PORT", str(_free_port())))
    return JobText("demo", CLUSTER_JOB_TEXT, _FILE_NAME, str(folder), variables, serve=True)


def _free_port() -> int:
    """Return a free port below the range from which the system gives Ray its ports."""
    for port in range(20_000 + os.getpid() % 10_000, 32_000):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise RunError("no port on 127.0.0.1 is free for the demo's events service")


def _variables(history: History) -> dict[str, str]:
    return {
        "HISTORY_END": datetime.fromtimestamp(history.end_us / 1e6, UTC).isoformat(),
        "BATCH_SIZE": str(min(_LARGEST_BATCH, history.events // _LEAST_BATCHES)),
    }
