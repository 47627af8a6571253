"""The demo's job file and its plan."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job import parse_job, resolve

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

JOB_TEXT = """\
# A site that learns from its own visitors. What it shows, and what they click on, comes back as events;
# the joiner makes examples of them, and the model learns from these while it answers.
job: demo

events: {path: events, listen: "127.0.0.1:0"}    # any free port

serve:
  replicas: 2
  listen: 127.0.0.1:0
  impressions: {item: item, top: 25}             # the best half of fifty candidates is shown

join:                                            # impressions + clicks -> examples
  labels: {click: {window: 2m}}
  lateness: 1m

source: {format: log, path: events/examples}
label: {column: click}

features:
  - {name: user, kind: categorical}
  - {name: segment, kind: categorical}
  - {name: device, kind: categorical}
  - {name: item, kind: categorical, ttl: 2h}     # a row goes when its item has not been seen for two hours
  - {name: category, kind: categorical}
  - {name: price, kind: numeric}
  - {name: hour, kind: hour_of_day}
  - {name: segment_x_category, kind: cross, of: [segment, category]}

# How often each item was shown in the last hour. Requests do not say that: the stream is counted.
statistics: {of: [item], count: [views], windows: [1h]}

model: {kind: fm}

train:
  # A copy of the model as it was an hour ago predicts half of the examples too.
  metrics: {window: 5m, keep_windows: 1000, frozen: 1h, frozen_share: 0.5}
"""


def demo_plan(folder: Path) -> Plan:
    return resolve(parse_job(JOB_TEXT, file="the demo's job file", folder=folder), follow=True)
