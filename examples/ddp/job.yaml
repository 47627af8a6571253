# Serve a model that was trained with DistributedDataParallel (in train.py). It needs the extra `torch`.
#
#   torchrun --nproc-per-node 2 --master-addr 127.0.0.1 examples/ddp/train.py
#   trilith train examples/ddp/job.yaml --max-examples 0
#   trilith serve examples/ddp/job.yaml --frozen
#   trilith predict -t 127.0.0.1:8500 -x reader=anna -c recipe=r01
#
# The job imports the weights only once. Delete runs/ddp before you train again.
job: ddp

source: {format: csv, path: ../data/recipes.csv}
label: {column: cooked}

features:
  - {name: reader, kind: categorical}
  - {name: recipe, kind: categorical}

model: {kind: torch, module: "ddp_ranker:Ranker", dim: 8, raw_logits: true}

init_from:
  embeddings: {reader: ../../runs/ddp/reader.parquet, recipe: ../../runs/ddp/recipe.parquet}
  state_dict: ../../runs/ddp/layers.pt

store: {url: ../../runs/ddp/store}
serve: {listen: 127.0.0.1:8500}
