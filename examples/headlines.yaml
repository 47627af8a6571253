# Rank the headlines of a slate by click probability. The synthetic log has one line per slate, with lists of
# the headlines shown. The data is included: trilith train examples/headlines.yaml

job: headlines

source:
  format: jsonl                 # csv and tsv need explode.separator; parquet and arrow have list columns
  path: data/headlines.jsonl

event_time: {column: at, unit: iso}

# Make one example per headline. Features and requests use the names `headline` and `section`.
explode:
  columns: {headline: shown, section: sections}
  positive_in: clicked          # the list of clicked headlines; use positive_at for their positions
  position: position

features:
  - {name: reader, kind: categorical, ttl: 90d}
  - {name: headline, kind: categorical, ttl: 7d}
  - {name: section, kind: categorical}
  - {name: position, kind: categorical}
  - {name: reader_x_section, kind: cross, of: [reader, section]}

model: {kind: logistic}

train:
  batch_size: 32                # counted in examples; a slate is never split
  metrics: {window: 1d, group_by: [section]}    # GAUC, NDCG@10 and MRR are also computed per slate
