"""A closed-loop job for the demo's simulated site. It has no history, so it is live at once."""

JOB_TEXT = """\
job: demo
events: {path: events, listen: "127.0.0.1:0"}
serve:
  replicas: 2
  listen: 127.0.0.1:0
  impressions: {item: item}
  uncertainty: true
join:
  labels: {click: {window: 2m}}
  lateness: 1m
source: {format: log, path: events/examples}
label: {column: click}
features:
  - {name: user, kind: categorical, table: users, admission: {after: 75}, ttl: 5m}
  - {name: segment, kind: categorical}
  - {name: device, kind: categorical}
  - {name: item, kind: categorical, ttl: 2h}
  - {name: category, kind: categorical}
  - {name: price, kind: numeric}
  - {name: hour, kind: hour_of_day}
  - {name: segment_x_category, kind: cross, of: [segment, category]}
  - {name: position, kind: categorical, in_requests: 0}
tables: {users: {admission_window: 30m}}
statistics: {of: [item], count: [views], windows: [1h, 365d]}
store: {url: store, checkpoint_every: 1s}
model: {kind: fm}
train:
  metrics: {window: 5m, keep_windows: 1000, frozen: 1h, frozen_share: 0.5}
"""
