# A factorization machine over users and movies, with default settings.
#
# Data: MovieLens 1M (ratings.dat), read in time order.
#   trilith train examples/movielens-fm.yaml
#   trilith serve examples/movielens-fm.yaml
job: movielens-fm

source:
  format: movielens
  path: ${TRILITH_DATA:-../../shared/data}/movielens-1m-half/ratings.dat.gz

label: {column: rating, positive_if: ">= 4"}

features:
  - {name: user, kind: categorical, column: user_id}
  - {name: movie, kind: categorical, column: movie_id}

model: {kind: fm, dim: 16}

# The model trains on one rating at a time. Users rate many movies in a row, and each rating helps to predict the next.
train:
  metrics: {window: 7d}
