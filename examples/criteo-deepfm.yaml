# DeepFM on the data of the Criteo Display Advertising Challenge.
#
# Data: train.txt as published (label, 13 integers, 26 hashed categories), plain or gzip.
#   trilith train examples/criteo-deepfm.yaml
job: criteo-deepfm

source:
  format: criteo
  path: ${TRILITH_DATA:-../../shared/data}/criteo-10k/train.txt.gz

# The log has no timestamps, so event times are derived from the record order.
event_time: {records_per_s: 500}

features:
  - {name: "I{1..13}", kind: numeric, transform: signed_log1p, missing: 0}
  - {name: "C{1..26}", kind: categorical}

model: {kind: deepfm, dim: 16, hidden: [256, 128]}

tables:
  default:
    optimizer: {kind: rowwise_adagrad, learning_rate: 0.05}
    initializer: {kind: normal, scale: 0.01}
    capacity_rows: 50_000_000
    on_full: evict    # evict the least valuable IDs first

dense:
  optimizer: {kind: adagrad, learning_rate: 0.02}

train:
  batch_size: 256    # use 4096 for the full log of 45 million records
  metrics: {window: 1s}    # 500 records
