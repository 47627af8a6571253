"""Every rule of the compatibility table applies at its real entry point, and other pairs of settings resolve."""

import itertools
import json
import warnings
from functools import reduce
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

import trilith
from trilith.base.errors import SpecError
from trilith.cli.app import app
from trilith.cluster.admin.offline.onnx_export import build_onnx_files
from trilith.ingest.errors import SourceSpecError
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.job.schema.compatibility import require_compatible, setting_warnings
from trilith.job.schema.compatibility_table import IGNORED, LIMITED, REJECTED
from trilith.ps.store.records.serving_record import ModelSource
from trilith.tools.backtest.run import backtest_plan
from trilith.tools.compare.configurations import JobVariant, trial_configs

FILE = Path("job.yaml")
ROWS = [
    {"user": n % 3, "item": n % 5, "ts": 1_700_000_000 + n, "label": n % 2, "z": 1}
    for n in range(8)
]
# Features are keyed by name here, so that examples can be merged.
PLAIN = yaml.safe_load("""
job: small
source: {format: jsonl, path: rows.jsonl}
event_time: {column: ts, unit: s}
label: {column: label}
features: {user: {kind: categorical}, item: {kind: categorical}}
model: {kind: logistic}
""")
# A value for each key that the table names. Other keys get 2.
VALUES = yaml.safe_load("""
bandit: {item: item}
base: {job: other.yaml}
calibration: {}
candidates: {user: user, item: item}
cluster: {shards: 2}
computed.*: {function: "numpy:abs", of: {z: number}}
dense.optimizer: {kind: sgd}
event_time: {column: ts, unit: s}
events: {}
events.other_actions: [like]
explode: {columns: [item]}
features.*.table: own
init_from: {store: other}
join: {labels: {label: {window: 1m}}}
label: {column: label}
negatives: {}
negatives.correction: weight
negatives.draw: {columns: [item]}
serve.impressions: {item: item}
serve.lookup: [item]
serve.random_share: 0.1
serve.recommend: {item: item}
serve.recommend.selection: {}
serve.origins: ["https://shop.example"]
serve.tokens: &tokens [{file: shop.token}]
admin.tokens: *tokens
events.tokens: *tokens
status_page.tokens: *tokens
serve.uncertainty: true
slates: {column: user}
source.follow: true
source.order_by: ts
source.shuffle: true
source.unique: {column: ts}
stages: {history: {format: jsonl, path: rows.jsonl}}
stages.history.follow: true
stages.history.shuffle: true
stages.history.unique: ts
stages.since: "2020-01-01"
stages.until: "2030-01-01"
slates.column: user
slates.items: [item]
statistics: {}
statistics.stacking: true
statistics.of: [item]
statistics.mean: [z]
tables.*.initializer: {kind: zeros}
tables.*.optimizer: {kind: kalman}
train.floor: true
train.grain: batch
train.keep_adapting: true
train.max_unusable: 0.5
train.metrics.group_by: [user]
train.metrics.impression: user
train.metrics.user: user
train.quarantine: invalid.txt
train.replay: 0.2
weight: {column: z}
weight.counts: true
""")
# The changes to the plain job that make any other term true.
EXAMPLES = yaml.safe_load("""
tables alone: {source: null, model: null, label: null, event_time: null, tables: {default: {dim: 4}}, store: {url: store}}
model or data sections: {missing: ["-"]}
settings of the training loop: {train: {batch_size: 8}}
settings of predictions: {serve: {uncertainty: true}}
guard settings: {guard: {window: 5m}}
feature that is not categorical: {features: {z: {kind: numeric}}}
features.*.column|in_requests|attribute_of: {features: {user: {column: z}}}
cluster.workers|max_workers|staleness: {cluster: {workers: 2}}
cluster.resources.worker: {cluster: {resources: {worker: {num_cpus: 2}}}}
run without a store: {store: null}
recommender: {model: {kind: recommender, user: user, item: item}, label: null}
"model.kind: recommender": {model: {kind: recommender, user: user, item: item}}
"model.kind: recommender": &sources {model: {kind: recommender, user: user, item: item}}
"model.kind: recommender|counting": *sources
feed: {model: {kind: recommender, user: user, item: item}}
features.*.admission: {features: {item: {admission: {after: 2}}}}
labels: &two {labels: [{column: label}, {column: z}], label: null, model: {kind: deepfm}}
empty slates: {slates: {}}
different delays: {labels: [{column: label, delay: 1h}, {column: z}]}
labels.*.given: {<<: *two, labels: [{column: label}, {column: z, given: label}]}
two known_at: {<<: *two, labels: [{column: label, known_at: a}, {column: z, known_at: b}]}
fake negatives in labels: {<<: *two, labels: [{column: label, loss: fake_negative_weighted}, {column: z}]}
only non-logistic labels: {<<: *two, labels: [{column: label, loss: poisson}, {column: z, loss: squared}]}
numeric first label: {label: null, labels: [{column: z, loss: poisson}, {column: label}]}
"labels.*.loss: fake_negative_weighted|fake_negative_calibration": {label: null, labels: [{column: label}, {column: z, loss: fake_negative_weighted}]}
labels.*.weight: {label: null, labels: [{column: label}, {column: z, weight: 2}]}
single-label model: {model: {kind: fm}}
batch-only model: {model: {kind: dcn}}
regression: {label: {loss: squared}}
fake negatives: {label: {loss: fake_negative_weighted}}
own label column: {label: {column: z}}
label delay: {label: {delay: 1h}}
event_time.column: {event_time: {column: ts}}
event_time.records_per_s: {event_time: {column: null, unit: null, records_per_s: 1}}
no event time: {event_time: null}
no event_time.column: {event_time: null}
no timestamps: {event_time: {column: null, unit: null, records_per_s: 1}}
Kafka: {source: &kafka {format: kafka, path: null, servers: "127.0.0.1:1", topic: rows}}
"stages.history.format: kafka|log": {stages: {history: *kafka}}
"stages.history.from: end": {stages: {history: {format: log, from: end}}}
"source.from: end": {source: {format: log, from: end}}
attribute with ttl: {features: {z: {kind: categorical, attribute_of: item, ttl: 1h}}}
attribute with slot: {features: {z: {kind: categorical, attribute_of: item, slot: 9}}}
pair counts: {pairs: auto}
init_from.embeddings: {init_from: {embeddings: {item: items.parquet}}}
init_from.state_dict: {init_from: {state_dict: module.pt}}
init_from.resume: {init_from: {store: other, resume: true}}
"train.keep_adapting: false": {train: {keep_adapting: false}}
stacking off: {statistics: {stacking: false}}
downsampling: {negatives: {keep: 0.5}}
stateful feature: {features: {seen: {kind: history, of: item, by: user}}}
"features.*.pooling: attention": {features: {seen: {kind: history, of: item, by: user, pooling: attention}}}
"features.*.kind: vector|text": {features: {z: {kind: vector, size: 2}}}
"features.*.kind: sequence": {features: {z: {kind: sequence}}}
features.*.weights: {features: {z: {kind: multi_valued, weights: z}}}
model.raw_logits: {model: {kind: torch, module: "ranker:Ranker", raw_logits: true}}
retrieval: {serve: {recommend: {item: item}}}
features.*.pooling: {features: {z: {kind: multi_valued, attribute_of: item, pooling: mean}}}
features.*.transform|mean|scale|missing: {features: {z: {kind: numeric, attribute_of: item, transform: log1p}}}
features.*.max_values|truncate: {features: {z: {kind: multi_valued, max_values: 2}}}
explode.positive_in|positive_at|label_after: {explode: {columns: [item], positive_in: z}}
explode.first_place: {explode: {columns: [item], first_place: 1}}
Kalman: {tables: {default: {optimizer: {kind: kalman}}}}
dense step settings: {dense: {weight_decay: 0.1}}
optimizer other than Kalman: &sgd {tables: {default: {optimizer: {kind: sgd}}}}
optimizer without confidence: *sgd
cluster without Kalman: *sgd
shards without Kalman: {<<: *sgd, train: {shards: 2}}
random initializer: {tables: {default: {initializer: {kind: normal, scale: 0.1}}}}
quantization: {tables: {default: {served_as: int8}}}
second table: &tables {features: {user: {table: own}}, tables: {own: {}}}
several tables: *tables
several shards: {train: {shards: 2}}
batch updates: {train: {grain: batch}}
guard alarms: {guard: {on_alarm: hold}}
guard.window|warm_up|on_alarm|webhook: {guard: {on_alarm: hold}}
frozen baseline: {train: {metrics: {frozen: 2h}}}
reserved GPUs: {cluster: {resources: {worker: {num_gpus: 1}}}}
device index above 0: {model: {kind: torch, module: "tests.model.modules:Does", arguments: {what: branch}, device: "cuda:1"}}
"model.device: cpu": {model: {kind: torch, module: "tests.model.modules:Does", arguments: {what: branch}, device: cpu}}
loss with items: {model: {kind: torch, module: "tests.model.retrieval_modules:Dot"}}
loss without items: {}
model.stride > 1: {model: {kind: torch, module: "tests.model.modules:Does", arguments: {what: branch}, stride: 2}}
stride: {model: {kind: torch, module: "tests.model.retrieval_modules:Dot", stride: 2}, serve: {recommend: {item: item}}}
zero negatives: {negatives: {draw: {per_record: 0, columns: [item]}}}
several servers: {serve: {replicas: 2}}
file settings: {source: {order_by: z}}
followed source: {source: {follow: true}}
object store: {store: {url: "s3://models/small"}}
""")


def merged(keys, changes):
    if not isinstance(changes, dict):
        return changes
    keys = keys if isinstance(keys, dict) else {}
    keys = keys | {key: merged(keys.get(key), value) for key, value in changes.items()}
    return {key: value for key, value in keys.items() if value is not None}


def example(term):
    if term in EXAMPLES or term in ENTRY_POINTS or term.startswith("no "):
        return EXAMPLES.get(term, {})
    key, _, choices = term.partition(": ")
    key, _, bound = key.partition(" > ")
    value = int(bound) + 1 if bound else choices.split("|")[0] or VALUES.get(key, 2)
    while key:
        key, _, last = key.rpartition(".")
        name = last.replace("*", "user" if key == "features" else "default")
        value = merged(VALUES.get(key), {name: value})
    return value


def keys_with(*terms):
    keys = reduce(merged, map(example, terms), PLAIN)
    if terms[1:] == ("labels",):  # keep the model of the first term
        keys["model"] = keys_with(terms[0])["model"]
    if "label" in keys and "column" not in keys["label"]:  # another term has replaced this section
        label = keys.pop("label")
        if "labels" in keys:
            keys["labels"] = [entry | label for entry in keys["labels"]]
    return keys | {
        "features": [{"name": name, **feature} for name, feature in keys["features"].items()]
    }


def model(keys):
    source = {key: value for key, value in keys["source"].items() if key not in PLAIN["source"]}
    return trilith.Model(keys["model"], **keys | {"source": source})


def command(*arguments):
    result = CliRunner().invoke(app, [*arguments[0].split(), str(FILE), *arguments[1:]])
    assert result.exit_code == 2, result.output
    raise JobFileError([" ".join(result.output.replace("│", "").split())])


def challenge(keys, *host):
    plan = resolve_job_config(parse_job(json.dumps(keys_with(*host))))
    if keys.keys().isdisjoint(("computed", "base")) and "model" in keys:
        model(keys).fit(ROWS).save("saved")
    plan.follow_model(ModelSource("", FILE.read_text(), str(FILE), ".", "saved/store"))


def use_as_base_model(_):
    resolve_job_config(parse_job(json.dumps(keys_with() | {"base": {"job": str(FILE)}})))


def read_delta_table(keys):
    import deltalake
    import pyarrow as pa

    deltalake.write_deltalake("lake", pa.Table.from_pylist(ROWS))
    resolve_plan(
        parse_job(json.dumps(merged(keys, {"source": {"format": "parquet", "path": "lake"}})))
    )


ENTRY_POINTS = {
    "score": lambda _: command("score", "rows.jsonl", "--out", "out.csv"),
    "--predictions": lambda _: command("train", "--predictions", "out.csv"),
    "explain": lambda _: command("explain", "--slot", "item"),
    "--parts": lambda _: command("serve", "--frozen", "--part", "1/2"),
    "ONNX export": lambda _: build_onnx_files(FILE, None, None),
    "compare or tune": lambda _: trial_configs(
        [JobVariant(FILE, "")], max_examples=None, keep_going=False
    ),
    "backtest": lambda _: backtest_plan(FILE)[1],
    "--cluster": lambda _: (
        resolve_plan(load_job(FILE), spread=ProcessCounts(), store="store").warnings
    ),
    "--workers": lambda _: resolve_job_config(load_job(FILE), spread=ProcessCounts(workers=2)),
    "--max-examples": lambda _: command("train", "--max-examples", "10"),
    "trilith items": lambda _: command("items get", "lamp"),
    "trilith join": lambda _: command("join"),
    "Job.train": lambda _: trilith.Job(FILE).train(),
    "trilith.load": lambda _: trilith.load(FILE),
    "base model": use_as_base_model,
    "Delta or Iceberg table": read_delta_table,
    "DataFrame": lambda keys: model(keys).fit(ROWS),
    "short DataFrame": lambda keys: model(keys).fit(ROWS),
    "Model": lambda keys: model(keys).fit("rows.jsonl"),
    "Model.predict": lambda keys: model(keys).predict(ROWS),
    "Model.embeddings": lambda keys: model(keys).fit(ROWS).embeddings("item"),
    "Model.learn_one": lambda keys: model(keys).learn_one(ROWS[0]),
    "argument y": lambda keys: model(keys).learn_one(ROWS[0], 1),
    "challenger": challenge,
    "host with Predict": challenge,
    "host with Recommend": lambda keys: challenge(keys, "serve.recommend"),
    "host with parts": lambda keys: challenge(keys, "serve.parts > 1"),
}
# These cases fork, or need a broker.
UNTESTED = [("--parts", "serve.processes > 1"), ("followed source", "train.passes > 1")]


def cases(*tables):
    """Yield the terms and the text of each rule, once for each choice among its alternatives."""
    for condition, rules in itertools.chain(*(table.items() for table in tables)):
        for settings, text in rules.items():
            choices = [clause.split(", ") for clause in (*condition.split(" and "), settings)]
            for terms in itertools.product(*choices):
                if terms not in UNTESTED:
                    marks = [pytest.mark.system] if ENTRY_POINTS.keys() & terms else []
                    yield pytest.param(terms, text, id=" + ".join(terms), marks=marks)


ENTRY_POINTS["cluster without Kalman"] = ENTRY_POINTS["--cluster"]


def run(terms):
    keys = keys_with(*terms)
    FILE.write_text(json.dumps(keys))
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    for use, entry_point in ENTRY_POINTS.items():
        if use in terms:
            return entry_point(keys)
    return (resolve_plan if "followed source" in terms else resolve_job_config)(
        load_job(FILE)
    ).warnings


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("terms", "text"), [*cases(REJECTED)])
def test_rejected_combination_raises_an_error_with_its_reason(terms, text):
    is_api = any(
        term.startswith(("Model", "argument", "challenger", "host", "ONNX")) for term in terms
    )
    with (
        warnings.catch_warnings(action="ignore"),
        pytest.raises((SpecError, SourceSpecError) if is_api else JobFileError) as caught,
    ):
        run(terms)
    assert text in str(caught.value)


@pytest.mark.parametrize(("terms", "text"), [*cases(IGNORED, LIMITED)])
def test_an_ignored_or_limited_setting_causes_one_warning(terms, text, caplog):
    with warnings.catch_warnings(record=True, action="always") as caught:
        returned = run(terms)
    notes = returned if isinstance(returned, list | tuple) else ()
    reported = [*notes, *caplog.messages, *(str(warning.message) for warning in caught)]
    assert sum(isinstance(message, str) and text in message for message in reported) == 1


PAIRED = [
    *(
        "model.kind: fm",
        "model.kind: deepfm",
        "batch-only model",
        "labels",
        "recommender",
        "bandit",
    ),
    *(
        "regression",
        "fake negatives",
        "label delay",
        "downsampling",
        "negatives.draw",
        "explode",
        "weight",
    ),
    *(
        "statistics",
        "calibration",
        "join",
        "stages",
        "train.replay",
        "train.passes > 1",
        "train.max_drift",
    ),
    *(
        "train.metrics.impression",
        "several shards",
        "serve.uncertainty",
        "serve.recommend",
        "no event time",
    ),
]


def test_setting_pairs_without_an_incompatibility_rule_are_accepted():
    resolved = 0
    for pair in itertools.combinations(PAIRED, 2):
        try:
            job = parse_job(json.dumps(keys_with(*pair)))
            require_compatible(job.document)
        except JobFileError:
            continue
        resolve_job_config(job)
        resolved += 1
    assert resolved > 200


@pytest.mark.parametrize(
    "file", sorted(Path(__file__).parents[2].glob("examples/*.yaml")), ids=lambda file: file.name
)
def test_example_job_files_have_no_ignored_settings(file):
    assert setting_warnings(load_job(file).document) == []


def test_no_op_value_causes_no_warning():
    keys = keys_with() | {
        "train": {"workers": 1, "standbys": 0, "passes": 1, "replay": None},
        "guard": "off",
    }
    assert setting_warnings(parse_job(json.dumps(keys)).document, "Model", "Model.learn_one") == []
