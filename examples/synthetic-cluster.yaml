# The same made-up click log on a Ray cluster: two shards with a hot copy each, two workers, two replicas.
#
# Data: none. Start a cluster on this machine as in docs/cluster.md#a-cluster; then
#   trilith serve examples/synthetic-cluster.yaml --cluster auto
#   trilith stop examples/synthetic-cluster.yaml
# Without --cluster it runs in one process. What the cluster section says: docs/cluster.md.
job: synthetic-cluster

source:
  format: synthetic
  records: 50_000_000
  partitions: 4          # each is read by one worker
  records_per_s: 1000    # of event time

features:
  # An id of which there is a new one every moment: a row at the second sight, until unseen for an hour.
  - {name: user, kind: categorical, column: user_id, admission: {after: 2}, ttl: 1h}
  - {name: item, kind: categorical, column: item_id, ttl: 1h}
  - {name: segment, kind: categorical, column: user_segment}
  - {name: device, kind: categorical}
  - {name: category, kind: categorical, column: item_category}
  - {name: position, kind: categorical}
  - {name: tags, kind: multi_valued, column: item_tags, pooling: mean}
  - {name: interests, kind: multi_valued, column: user_interests, pooling: mean}
  - {name: hour, kind: hour_of_day}
  - {name: segment_x_category, kind: cross, of: [segment, category]}
  - {name: age, kind: numeric, column: user_age, mean: 38, scale: 12}
  - {name: price, kind: numeric, column: item_price, transform: log1p, mean: 2, scale: 0.8}

model: {kind: deepfm, dim: 8, hidden: [32, 16]}

tables:
  default:
    optimizer: {kind: adagrad, learning_rate: 0.05}
    initializer: {kind: normal, scale: 0.01}

train:
  batch_size: 1024
  metrics: {window: 5m, group_by: [device]}

serve:
  replicas: 2
  listen: 127.0.0.1:8500    # and 8501; 0.0.0.0:8500 lets others reach them
  sync_interval: 250ms

# Every machine must reach it: a folder they share, or s3://bucket/folder.
store:
  url: ../runs/synthetic-cluster/store
  keep: {checkpoints: null, age: 1h, bytes: 20GiB}

admin:
  listen: 127.0.0.1:8600    # a port that stays, for clients that ask the job where replicas are

cluster:
  shards: 2
  standbys: 1
  workers: 2
  replicas: 2
  resources:                # of the machines, for each process; 4.1 cores in all
    shard: {num_cpus: 0.5}
    worker: {num_cpus: 0.5}
    replica: {num_cpus: 0.5}
