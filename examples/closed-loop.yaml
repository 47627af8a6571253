# A complete closed loop. The job trains on a log of past events, chooses items, logs what it showed, joins
# that with your feedback, and trains on the result. `trilith init FILE --online` writes such a job for your data.
#
#   trilith serve examples/closed-loop.yaml
#   curl 127.0.0.1:8080/v1/predict -d '{"request_id": "r1", "context": {"reader": "kai", "device": "phone"},
#       "candidates": [{"recipe": "r12", "minutes": 45}, {"recipe": "r14", "minutes": 30}], "places": 2}'
#   curl 127.0.0.1:8080/v1/feedback -d '{"request_id": "r1", "item": "r12", "action": "cooked"}'
job: closed-loop

stages:                                     # train on the past first
  history: {format: csv, path: data/recipes.csv, order_by: shown_at}
  until: '2026-03-06'                       # the history ends before this day
source: {format: log, path: ../runs/closed-loop/events/examples}    # then on the joined examples
event_time: {column: shown_at}
label: {column: cooked}

features:
  - {name: reader, kind: categorical, ttl: 365d}
  - {name: recipe, kind: categorical}
  - {name: device, kind: categorical}
  - {name: minutes, kind: numeric}
  - {name: position, kind: categorical, in_requests: 0}    # logged by the server; corrects for position bias

bandit: {item: recipe, attributes: [minutes]}    # requests with `places` explore

serve:
  listen: 127.0.0.1:8500                    # gRPC
  http: 127.0.0.1:8080
  impressions: {item: recipe, top: 2}       # log the shown recipes: `places` of a request, or else `top`

events: {path: ../runs/closed-loop/events, listen: 127.0.0.1:8600}

join:
  labels: {cooked: {window: 10s}}           # short, so that you see the update; real feedback takes longer

store: {url: ../runs/closed-loop/store}
