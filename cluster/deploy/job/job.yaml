# The job that all deployment templates run. It ranks items, logs impressions and trains on clicks.
# Replace it with your job, but keep the sections below `model`. This folder is copied into the image, so put no secrets here.
job: shop

source: {format: log, path: /var/lib/trilith/events/examples}
join:
  labels: {click: {window: 10m}}
  policy: fake_negatives    # train on a click at once, without waiting for its window to end
label: {column: click, loss: fake_negative_weighted}

features:
  - {name: user, kind: categorical, ttl: 30d}
  - {name: item, kind: categorical, ttl: 30d}
  - {name: device, kind: categorical}

model: {kind: fm, dim: 8}

store: {url: /var/lib/trilith/store}

events:
  path: /var/lib/trilith/events
  listen: 0.0.0.0:8600    # waiting processes forward events to the training process
  tokens: [{file: "${TRILITH_SECRETS:-/run/secrets/trilith}/events.token"}]

serve:
  listen: 0.0.0.0:8500
  http: 0.0.0.0:8080
  metrics: 0.0.0.0:9100    # Prometheus needs one of the tokens below
  tokens: [{file: "${TRILITH_SECRETS:-/run/secrets/trilith}/predict.token"}]
  impressions: {item: item}
  notice: 5s    # time for all load balancers to notice a shutdown
  grace: 5s

# This section applies only with --cluster. The template kubernetes/ray has enough capacity for it.
cluster:
  shards: 2
  workers: 1
  replicas: 2
  replicas_apart: required    # a lost replica waits for a new pod, instead of joining the other replica
  start_timeout: 10m    # pods may have to wait for a node
  resources:
    events: {num_cpus: 0.5}    # only this service and the coordinator then fit on the head
