# A Deep Interest Network (in rankers.py) on logged sequences. It needs the extra `torch`. Generate the log first:
#   python examples/views.py && trilith train examples/din.yaml
job: din

source: {format: jsonl, path: data/views.jsonl}
event_time: {column: time, unit: s}
label: {column: click}
slates: {column: page}

features:
  - {name: device, kind: categorical, table: small}
  - {name: video, kind: categorical}
  # The watched videos share the embeddings of `video`. `shares` says how much of each was watched.
  - {name: watched, kind: sequence, of: video, last: 20, weights: shares}

model: {kind: torch, module: "rankers:Din", dim: 16, arguments: {item: video, sequence: watched}}
tables: {small: {dim: 2}}
