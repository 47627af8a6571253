# DeepFM on a synthetic click log with drift: IDs appear and disappear, and user preferences change.
#
# The job generates its data.
#   trilith train examples/synthetic.yaml --max-examples 1000000
#   trilith serve examples/synthetic.yaml
job: synthetic

source:
  format: synthetic
  records: 5_000_000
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
  listen: 127.0.0.1:8500    # the second replica uses 8501
  sync_interval: 250ms

# Uncomment this section to save a checkpoint every second and keep an hour of them. The next run then
# resumes from the newest checkpoint. ps-admin lists checkpoints and rolls back to them.
# store:
#   url: ../runs/synthetic-store    # or s3://bucket/folder
#   keep: {checkpoints: null, age: 1h, bytes: 20GiB}
