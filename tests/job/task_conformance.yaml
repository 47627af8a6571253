# The inputs of test_task_conformance.py. A pattern matches a key and all keys within it. A case is named "KEY KIND".
plain:
  job: small
  source: {format: parquet, path: rows}
  event_time: {column: ts, unit: s}
  label: {column: label}
  features: {user: {kind: categorical}, item: {kind: categorical}}
tasks:
  Task: {model: {kind: fm}}
  Bandit: {bandit: {item: item, context_size: 8}}
  NextItem: {model: &recommender {kind: recommender, user: user, item: item}, label: null}
  Feed: {model: *recommender}
  ScoredFeed: {model: {kind: fm}, candidates: {user: user, item: item}}

# These keys are read only when files, connections or other models are opened.
untested:
  - source\.(?!lateness|unique).*
  - .*\.(tls|tokens|kafka|webhook)
  - stages
  - base
  - init_from\.state_dict
  - join\.(path|partitions|on_lost|lateness|idle|max_ahead|commit_every|memory|impressions|actions|examples)
  - .* (text|torch)
  - cluster\.resources\.worker\.num_gpus  # it needs a PyTorch module; see tests/e2e/pytorch/test_gpus.py
  - bandit$|candidates$|label$  # they choose the task
# These keys do not concern training, or not that on the test's records. They must change the resolved job.
not trained:
  - events|join|store|init_from|admin|status_page|tracing|guard(?!\.columns)|cluster|explode|event_time\..*
  - serve(?!\.recommend\.selection$)
  - train\.(metrics|quarantine|workers|standbys|active_workers|max_drift|max_wait|prefetch_batches)
  - labels?(\.x)?\.(delay|known_at)
  - features\.x\.(date_format|number_format|ignore_invalid|separator|in_requests)
  - features\.x\.ttl|source\.unique\.within  # only a running job expires rows
  - slates(\.column)?$  # without statistics, they change only the metrics
  - tables\.default\.on_full  # without it, a full table stops training
  - train\.seed  # a bandit draws only to shuffle, admit or downsample
# These keys change the ModelSpec, but only for one run, so the stored definition omits them.
not stored:
  - train\.quarantine
  - cluster\.staleness  # pipelined workers train per batch
  - join$  # it adds the metrics of a closed loop
  - serve\.impressions\.item  # it names the feature that identifies a request's candidates
# The fields that only hold the job file, or a key whose decision is stored elsewhere.
unresolved: [TrainingSettings.floor, TrainingSettings.precision, task, builder, definition, warnings, make_shards, open_join, open_topic, follow_model]

# Values for the keys whose examples do not suit the records, or equal the plain job's values.
values:
  source.unique: page
  dense.clip_norm: 0.001
  events.listen: 127.0.0.1:8601
  serve: {threads: 3}
  serve.listen: 127.0.0.1:8501
  serve.http: 127.0.0.1:8502
  event_time: {column: null, unit: null, records_per_s: 5}
  join: &join {labels: {label: {window: 10m}}}
  explode: &explode {columns: {item: tags}}
  explode.positive_in: x
  label.positive_if: "== 0"
  negatives.draw: &draw {columns: [item]}
  labels: &labels {first: {column: click}, x: {column: purchase}}
  labels.x.name: order
  labels.x.positive_if: "== 0"
  weight: {column: x}
  computed: {x: {function: "numpy:sign", of: {price: number}}}
  slates: {column: page}
  slates.column: page
  slates.items: [user]
  statistics.of: [item]
  statistics.count: [views]
  statistics.mean: [price]
  pairs.of: [[user, item]]
  pairs.boundaries: {x: [5, 20]}
  missing: [cart]
  calibration: {}
  calibration.by: item
  calibration.values: ["3"]
  features.x.column: user
  features.x.ttl: 1h
  features.x.last: 2
  features.x.max_values: 2
  features.x.missing: 5
  model.guest: x
  candidates.guest: x
  candidates.weights: {view: 1, cart: 9}
  model.weights: {view: 1, cart: 9}
  bandit.attributes: [x]
  tables.default.capacity_rows: 58
  train: {batch_size: 100}
  train.grain: example
  train.batch_size: 100
  train.keep_adapting: false
  train.max_examples: 100
  train.metrics: {window: 1d}
  serve.impressions: {item: item}
  serve.impressions.stream: shown
  serve.impressions.item: user
  serve.recommend: {item: item, exact_up_to: 5}
  serve.recommend.available: x
  serve.recommend.selection: {demotion: 1}
  guard.columns: {price: {max: 29}}
  guard.columns.x.min: 1
  guard.columns.x.max: 2
  statistics.stacking: true
  train.floor: true
  train.precision: bfloat16
  tables.default.optimizer.epsilon: 0.001
  cluster.staleness: 3

# The other keys that a key needs.
needs:
  features.x.of sequence: {features: {video: {kind: categorical, column: item}}}
  features.x.aligned_with: {features: {watched: {kind: sequence, column: x}}}
  source\.unique\..*: {source: {unique: {column: page}}}
  event_time\.(format|zone): {event_time: {unit: null}}
  event_time\.records_per_s: {event_time: {unit: null, column: null}}
  events\..*|serve\.impressions|join: {events: {}}
  join\..*|events\.other_actions: {join: *join}
  join\.labels: {join: {labels: {x: {window: 1h}}}}
  join\.policy: {join: {first_window: 1m}}
  join\.first_window: {join: {policy: two_windows}}
  explode\..*: {explode: *explode}
  explode\.first_place: {explode: {position: place}}
  negatives\.correction: {negatives: {keep: 0.5}}
  negatives\.draw\..*: {negatives: {draw: *draw}, serve: {recommend: {item: item}}}
  labels\..*|.*\.value$(?<!x\.value)|model\.experts: {labels: *labels}
  weight\..*: {weight: {column: x}}
  computed|(model|candidates)\.guest|bandit\.attributes|pairs\.of|features\.x\.admission: {features: {x: {kind: categorical}}}
  missing: {features: {x: {kind: categorical, column: action}}}
  slates\.items: {slates: {column: page}, statistics: auto}
  statistics\..*: {statistics: {}}
  pairs\..*: {pairs: {}}
  pairs\.boundaries: {features: {x: {kind: numeric, column: price}}}
  calibration\..*: {calibration: {by: user, values: ["1"]}}
  .* multi_valued: {features: {x: {column: tags}}}
  features\.x\.(max_values|truncate): {features: {x: {attribute_of: item, truncate: true}}}
  features\.x\.truncate: {features: {x: {truncate: null}}}
  .* (numeric|bucketised): {features: {x: {column: price}}}
  features\.x\.name bucketised: {features: {x: {buckets: log2}}}
  .* cross: {features: {x: {of: [user, item]}}}
  .* history: {features: {x: {of: item, by: user}}}
  .* vector: {features: {x: {column: tags, size: 3}}}
  features\.x\.table: {tables: {users: {}}}
  candidates\..*: {candidates: {user: user, item: item}}
  candidates\.event: {candidates: {weights: {view: 1, cart: 3}}}
  candidates\.weights: {candidates: {event: action}}
  model\.event: {model: {weights: {view: 1, cart: 3}}}
  model\.weights: {model: {event: action}}
  tables\.default\.optimizer\.(decay|momentum): {train: {batch_size: 100}}  # they need several steps
  tables\.default\.initializer\..*: {tables: {default: {initializer: {kind: normal, scale: 0.1}}}}
  tables\.default\.(remembered_fids|admission_window): {features: {item: {admission: {after: 2}}}}
  tables\.default\.on_full: {tables: {default: {capacity_rows: 16}}}
  tables\.default\.dim: {model: {kind: dcn}}
  train\.on_full: {train: {memory: 1GiB}}
  train\.(max_drift|max_wait): {train: {workers: 2}}
  train\.metrics\.group_capacity: {train: {metrics: {group_by: [user]}}}
  serve\.impressions\..*: {serve: {impressions: {item: item}}}
  serve\.impressions\.item: {features: {item: {column: x}}, serve: {impressions: {item: x}}}
  serve\.recommend\..*: {serve: {recommend: {item: item}}}
  serve\.recommend\.(un)?available: {features: {x: {kind: categorical, attribute_of: item}}}
  serve\.recommend\.unavailable: {serve: {recommend: {available: x}}}
  serve\.recommend\.selection\..*: {serve: {recommend: {selection: {}}}}
  serve\.recommend\.selection\.user: {features: {x: {kind: categorical}}}
  store\..*|init_from|guard\.on_alarm: {store: {url: store}}
  init_from\.(store|checkpoint|resume): {init_from: {store: other}}
  guard\.columns: {train: {max_unusable: 0.5}}
  statistics\.stacking: {statistics: {stacking: false}}
  train\.floor: {train: {floor: false}}
  train\.grain: {train: {grain: batch}}
  tables\.default\.capacity_rows: {tables: {default: {on_full: evict, capacity_rows: 1000}}}
  labels\.x\.delay: {labels: {first: {delay: 1h}, x: {delay: 2h}}}
  join\.late_window: {serve: {impressions: {item: item}, recommend: {item: item, selection: {}}}}
  tracing\..*: {tracing: {endpoint: "http://127.0.0.1:4317"}}
# The supervised task needs this model for these keys.
need deepfm: ['labels', '.*\.value$(?<!x\.value)', 'train\.precision']
