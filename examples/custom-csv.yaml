# Train on your own CSV file without writing Python. This file has custom column names, a multi-valued column
# and ISO timestamps. The data is synthetic: each row says whether a reader cooked a recipe that was shown.
#
#   trilith job validate examples/custom-csv.yaml
#   trilith train examples/custom-csv.yaml
#   trilith serve examples/custom-csv.yaml
#   trilith predict -t 127.0.0.1:8500 -x reader=anna,device=phone -c "recipe=r01,diets=vegan|low-carb,minutes=20"
job: recipes

source:
  format: csv
  path: data/recipes.csv    # relative to this file; can also be a folder or a glob
  order_by: shown_at        # omit this if the file is already sorted by time

event_time: {column: shown_at, unit: iso}

label: {column: cooked}     # 0 or 1; for other numbers, add a rule such as positive_if: ">= 4"

features:
  - {name: reader, kind: categorical, ttl: 90d}
  - {name: recipe, kind: categorical}
  - {name: diets, kind: multi_valued, separator: ";", pooling: mean}
  - {name: device, kind: categorical}
  - {name: quick, kind: bucketised, column: minutes, boundaries: [15, 30, 60]}
  - {name: minutes, kind: numeric}
  - {name: reader_x_diet, kind: cross, of: [reader, diets], pooling: sum}
  - {name: hour, kind: hour_of_day, utc_offset_hours: 1}
  - {name: weekday, kind: day_of_week, utc_offset_hours: 1}

model: {kind: fm, dim: 4}

train:
  passes: 3
  metrics: {window: 1d, group_by: [device]}

serve:
  listen: 127.0.0.1:8500
  sync_interval: 250ms

# Save checkpoints, so that the next run resumes from them (see synthetic.yaml):
# store: {url: ../runs/custom-csv-store}
# Allow ps-admin to control the job from other machines:
# admin:
#   listen: 0.0.0.0:8600
#   tokens: [{env: TRILITH_ADMIN_TOKEN}]
#   tls: {cert: admin.crt, key: admin.key}
