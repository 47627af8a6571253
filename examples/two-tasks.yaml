# Gated experts (in rankers.py) that predict clicks and likes, with their own loss. A server encodes the watched videos
# once per request. The job needs the extra `torch`. Generate the log first:
#   python examples/views.py && trilith train examples/two-tasks.yaml
job: two-tasks

source: {format: jsonl, path: data/views.jsonl}
event_time: {column: time, unit: s}
labels: [{column: click}, {column: like}]
slates: {column: page}

features:
  - {name: device, kind: categorical}
  - {name: video, kind: categorical}
  - {name: watched, kind: sequence, of: video, last: 20}

model: {kind: torch, module: "rankers:TwoTasks", arguments: {item: video, sequence: watched}}
dense: {optimizer: {kind: adam, learning_rate: 0.003}, clip_norm: 1.0, weight_decay: 0.01, warm_up_steps: 20}
train: {batch_size: 100}
