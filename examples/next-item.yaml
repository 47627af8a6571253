# A next-item Transformer (in next_item.py) on a log of users, items and times. It needs the extra `torch`. Generate the log first:
#   python examples/purchases.py && trilith train examples/next-item.yaml
job: next-item

source: {format: csv, path: data/purchases.csv}
event_time: {column: time}

features:
  - {name: user, kind: categorical, column: customer, table: unused}
  - {name: item, kind: categorical, column: product}
  - {name: history, kind: history, of: item, by: user, last: 10}

# Every record is a positive, and adds one more item to the negatives that its batch shares.
negatives: {draw: {per_record: 1, columns: [product]}}

# An example trains on its whole history, so one in two is enough. Raise `stride` for longer histories.
model: {kind: torch, module: "next_item:NextItem", dim: 64, stride: 2}
tables:
  unused: {dim: 1}  # the module knows a user only by the history
dense: {optimizer: {kind: adam}}
serve: {recommend: {item: item}}
