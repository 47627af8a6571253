# Logistic regression with FTRL-Proximal, trained one example at a time (McMahan et al. 2013).
#
# Data: MovieLens 1M (ratings.dat, users.dat, movies.dat), read in time order.
#   trilith train examples/movielens-lr.yaml
job: movielens-lr

source:
  format: movielens
  path: ${TRILITH_DATA:-../../shared/data}/movielens-1m-half/ratings.dat.gz

label: {column: rating, positive_if: ">= 4"}

features:
  - {name: user, kind: categorical, column: user_id}
  - {name: movie, kind: categorical, column: movie_id}

model: {kind: logistic}

tables:
  default:
    optimizer: {kind: ftrl, alpha: 0.7, beta: 0.5}

train:
  grain: example
  batch_size: 1024    # records per push to the shard; the weights still change after each example
  metrics: {window: 7d}
