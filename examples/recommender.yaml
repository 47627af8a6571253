# Recommend products from purchases alone. Generate the log first:
#   python examples/purchases.py && trilith train examples/recommender.yaml

job: recommender

source: {format: csv, path: data/purchases.csv}
event_time: {column: time}

features:
  - {name: customer, kind: categorical, ttl: 365d}
  - {name: product, kind: categorical}
  - {name: category, kind: categorical, attribute_of: product}   # finds new products, and filters
  - {name: price, kind: numeric, attribute_of: product}          # only filters

model:
  kind: recommender
  user: customer
  item: product
  repeats: false                # never recommend a product that the customer has bought

train: {metrics: {window: 7d}}
serve: {listen: 127.0.0.1:8500, http: 127.0.0.1:8080}
