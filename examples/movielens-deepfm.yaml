# DeepFM: a factorization machine and an MLP that share their embeddings.
#
# Data: MovieLens 1M (ratings.dat, users.dat, movies.dat), read in time order.
#   trilith train examples/movielens-deepfm.yaml
job: movielens-deepfm

source:
  format: movielens
  path: ${TRILITH_DATA:-../../shared/data}/movielens-1m-half/ratings.dat.gz

label: {column: rating, positive_if: ">= 4"}

features:
  - {name: user, kind: categorical, column: user_id}
  - {name: movie, kind: categorical, column: movie_id}
  - {name: gender, kind: categorical}
  - {name: age, kind: categorical}
  - {name: occupation, kind: categorical}
  - {name: year, kind: categorical}
  - {name: genres, kind: multi_valued, pooling: mean}

model: {kind: deepfm, dim: 16, hidden: [128, 64]}

tables:
  default:
    optimizer: {kind: adagrad, learning_rate: 0.1}
    initializer: {kind: normal, scale: 0.05}

dense:
  optimizer: {kind: adam, learning_rate: 0.001}

train:
  batch_size: 8    # small batches: users rate many movies in a row, and each rating helps to predict the next
  metrics: {window: 7d, group_by: [gender]}
