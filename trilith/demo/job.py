"""The demo's job file and the configuration built from it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job import parse_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

JOB_TEXT = """\
# A site whose model trains on its own traffic. Impressions and clicks are logged as events,
# the joiner turns them into examples, and the model trains on those while it serves.
job: demo

events: {path: events, listen: "127.0.0.1:0"}    # any free port

serve:
  replicas: 2
  listen: 127.0.0.1:0
  impressions: {item: item}                      # requests say `places: 25`, so only 25 of 50 candidates are logged
  uncertainty: true                              # slates explore items that the model is unsure about

join:                                            # impressions + clicks -> examples
  labels: {click: {window: 2m}}
  lateness: 1m

source: {format: log, path: events/examples}
label: {column: click}

features:
  # A visit shows 25 items, so a user gets an embedding at the third visit. It expires after five idle minutes.
  - {name: user, kind: categorical, table: users, admission: {after: 75}, ttl: 5m}
  - {name: segment, kind: categorical}
  - {name: device, kind: categorical}
  - {name: item, kind: categorical, ttl: 2h}     # an item's embedding expires after two hours unseen
  - {name: category, kind: categorical}
  - {name: price, kind: numeric}
  - {name: hour, kind: hour_of_day}
  - {name: segment_x_category, kind: cross, of: [segment, category]}
  - {name: position, kind: categorical, in_requests: 0}    # corrects for position bias

tables: {users: {admission_window: 30m}}         # older visits do not count toward admission

# Each item's views in the last hour and year. They are counted from the stream, so requests need not send them.
statistics: {of: [item], count: [views], windows: [1h, 365d]}

store: {url: store, checkpoint_every: 1s}        # a killed shard is restored from here

model: {kind: fm}

train:
  # To measure freshness, a one-hour-old copy of the model also predicts half of the examples.
  metrics: {window: 5m, keep_windows: 1000, frozen: 1h, frozen_share: 0.5}
"""


def demo_plan(folder: Path) -> Plan:
    plan = resolve_plan(parse_job(JOB_TEXT, file="the demo's job file", folder=folder), follow=True)
    # Served scores assume the first position. Like the oracle, the metrics must use the actual position.
    return replace(plan, examples=replace(plan.examples, served=None))
