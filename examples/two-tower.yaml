# A two-tower model (in two_tower.py) on a log of users, items and times. It needs the extra `torch`. Generate the log first:
#   python examples/purchases.py && trilith train examples/two-tower.yaml
job: two-tower

source: {format: csv, path: data/purchases.csv}
event_time: {column: time}

features:
  - {name: user, kind: categorical, column: customer, table: unused}
  - {name: item, kind: categorical, column: product}
  - {name: history, kind: history, of: item, by: user, last: 20}

# Every record is a positive, and the other items of its batch are its negatives.
negatives: {draw: {per_record: 0, columns: [product]}}

model: {kind: torch, module: "two_tower:TwoTower", dim: 64}
tables:
  unused: {dim: 1}  # the module knows a user only by the history
dense: {optimizer: {kind: adam}}
train: {batch_size: 512}
serve: {recommend: {item: item}}
