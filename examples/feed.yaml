# A feed. The job starts from a catalog alone, picks articles for each user, and learns from the ones that they
# click and ignore. `trilith init CATALOG --online` writes such a job for your items.
#
#   trilith serve examples/feed.yaml
#   curl 127.0.0.1:8080/v1/recommend -d '{"request_id": "r1", "context": {"user": "ada"}, "k": 12}'
#   curl 127.0.0.1:8080/v1/feedback -d '{"request_id": "r1", "item": "curry"}'
job: feed

stages:                                     # load the catalog first
  history: {format: csv, path: data/articles.csv}
  catalog: true
  until: '2026-03-01'                       # the catalog's date
source: {format: log, path: ../runs/feed/events/examples}    # then train on the joined examples
event_time: {column: event_ts_us, unit: us}
label: {column: click}                      # a recommender with a label is a feed

features:
  - {name: user, kind: categorical, ttl: 365d}
  - {name: article, kind: categorical}
  - {name: topic, kind: categorical, attribute_of: article, keep_names: true}

model:
  kind: recommender
  user: user
  item: article
  repeats: false                            # never show a clicked article again
  catalog_only: true                        # an event does not add an unlisted article

serve:
  listen: 127.0.0.1:8500                    # gRPC
  http: 127.0.0.1:8080
  impressions: {}                           # log every returned article

events: {path: ../runs/feed/events, listen: 127.0.0.1:8600}

join:
  labels: {click: {window: 1m}}             # short, so that you see the update; real clicks take longer
  late_window: 1d

store: {url: ../runs/feed/store}
