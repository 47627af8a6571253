# A job of tables alone. The loop in train.py trains them, and the job's replica returns their embeddings.
#
#   trilith serve examples/own_loop/job.yaml
#   python examples/own_loop/train.py

job: own-loop

features:
  - {name: reader, kind: categorical, admission: {after: 2}}
  - {name: recipe, kind: categorical}

tables:
  default:
    dim: 8
    optimizer: {kind: adagrad}  # the loop's optimizer sets the learning rate
    initializer: {kind: normal, scale: 0.1}

train:
  shards: 2
  standbys: 1  # with a standby, the loop continues exactly after a shard is killed

store:
  url: ../../runs/own-loop/store

serve:
  listen: 127.0.0.1:8500
  lookup: [reader, recipe]
