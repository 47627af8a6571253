# The job of all recipes: it ranks items, writes what it showed, and learns from the clicks that come back.
# Put yours in its place, and keep what stands below `model`. This folder is copied into the image: no secrets here.
job: shop

source: {format: log, path: /var/lib/trilith/events/examples}
join:
  labels: {click: {window: 10m}}
  policy: fake_negatives    # a click is learned at once, not when its window ends
label: {column: click, loss: fake_negative_weighted}

features:
  - {name: user, kind: categorical, ttl: 30d}
  - {name: item, kind: categorical, ttl: 30d}
  - {name: device, kind: categorical}

model: {kind: fm, dim: 8}

store: {url: /var/lib/trilith/store}

events:
  path: /var/lib/trilith/events
  listen: 0.0.0.0:8600    # processes that wait pass events on to the one that learns
  tokens: [{file: "${TRILITH_SECRETS:-/run/secrets/trilith}/events.token"}]

serve:
  listen: 0.0.0.0:8500
  http: 0.0.0.0:8080
  metrics: 0.0.0.0:9100
  tokens: [{file: "${TRILITH_SECRETS:-/run/secrets/trilith}/predict.token"}]
  impressions: {item: item}
  notice: 5s    # until every load balancer has heard of a stop
  grace: 5s

# Read only with --cluster: kubernetes/ray has room for it.
cluster:
  shards: 2
  workers: 1
  replicas: 2
  start_timeout: 10m    # pods may wait for a machine
  resources:
    events: {num_cpus: 0.5}    # the head then has room for it and the coordinator, and for nothing else
