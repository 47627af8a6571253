# DeepFM on a synthetic click log, on a Ray cluster: two shards with one standby each, two workers and two replicas.
#
# The job generates its data. Run it on a private Ray cluster, and stop it with Ctrl-C:
#   trilith serve examples/synthetic-cluster.yaml --cluster local
# Without --cluster, the job runs in one process and ignores the `cluster` section.
job: synthetic-cluster

source:
  format: synthetic
  records: 50_000_000
  partitions: 4          # one worker reads each partition
  records_per_s: 1000    # the rate in event time

features:
  # New users appear constantly. Admit an ID on its second occurrence, and expire it after an hour without events.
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
  listen: 127.0.0.1:8500    # the second replica uses 8501; for remote clients, use 0.0.0.0 and tokens
  sync_interval: 250ms

# Every machine must reach the store. On several machines, use a shared folder or --store s3://bucket/folder.
store:
  url: ../runs/synthetic-cluster/store
  keep: {checkpoints: null, age: 1h, bytes: 20GiB}

admin:
  listen: 127.0.0.1:8600    # a fixed port, so that clients can discover the replicas

cluster:
  shards: 2
  standbys: 1
  workers: 2
  replicas: 2
  start_timeout: 10m        # an autoscaler takes minutes to start a machine
  resources:                # reserved for each process; 4.1 CPUs in total
    shard: {num_cpus: 0.5}
    worker: {num_cpus: 0.5}
    replica: {num_cpus: 0.5}
