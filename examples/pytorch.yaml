# A custom PyTorch module (in rankers.py) that attends to each reader's cooking history, with top-k retrieval
# over all recipes. It needs the extra `torch`. The data is synthetic.
#
#   trilith serve examples/pytorch.yaml
#   trilith recommend -t 127.0.0.1:8500 -x reader=anna,device=phone -k 3 -w "minutes<=30"
job: recipes-pytorch

source: {format: csv, path: data/recipes.csv, order_by: shown_at}
event_time: {column: shown_at, unit: iso}
label: {column: cooked}

features:
  - {name: reader, kind: categorical}
  - {name: device, kind: categorical}
  - {name: recipe, kind: categorical}
  - {name: minutes, kind: numeric, attribute_of: recipe}
  - {name: cooked_before, kind: history, of: recipe, by: reader, last: 5}

model: {kind: torch, module: "rankers:Ranker", dim: 8, arguments: {item: recipe}}

serve:
  listen: 127.0.0.1:8500
  recommend: {item: recipe}
