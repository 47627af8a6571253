"""The combinations of settings and uses that are rejected or warned about (docs/design/models.md#recipe).

Each table has the form {condition: {settings: "reason; remedy"}}. The default remedy is to leave the key out.
A condition joins terms with " and ". Terms that are joined with ", " are alternatives. A term is one of:

    train.replay, features.*.ttl     a key that the job sets, where * is any key, a|b either key, and !a|b any other
    model.kind: fm|dcn, passes > 1   a key with such a value
    label delay, Model               a name from TRAITS or USES
    no TERM                          the opposite of a term

"no" binds most tightly, and " and " least, so "no a, b and c" means ((not a) or b) and c. The settings use the same
notation. A rule applies if both its condition and its settings hold, and it is reported at the key of its settings.
"""

from collections.abc import Callable
from typing import Any

from trilith.job.schema.events import EVENT_TIMES
from trilith.job.schema.tables_alone import MODEL_JOB_KEYS
from trilith.model.loss import LOSSES
from trilith.model.models import MODELS

# Each of these lists losses or model kinds as alternatives, such as "poisson|squared".
_NUMERIC = "|".join(name for name, loss in LOSSES.items() if loss.of_numbers)
_FAKE = "fake_negative_weighted|fake_negative_calibration"
_HEADLESS = "|".join(name for name, kind in MODELS.items() if not kind.has_heads)
_MIXED_DIMS = "|".join(name for name, kind in MODELS.items() if kind.mixes_dims)
_BATCHED = "|".join(name for name, kind in MODELS.items() if not kind.by_example)

# A trait is a named fact that the job file shows. It is defined by other terms, or by a key and a test of its value.
TRAITS: dict[str, str | tuple[str, Callable[[Any], object]]] = {
    "tables alone": " and no ".join(["tables", *MODEL_JOB_KEYS]),
    # A job of tables alone rejects a new key at the top level or under `train`, unless it is listed here.
    "model or data sections": "!job|features|tables|train|serve|store|init_from|admin|status_page|tracing|guard|cluster",
    "settings of the training loop": "train.!shards|standbys|memory|on_full|seed",
    "settings of predictions": "serve.uncertainty|random_share|impressions|recommend|modules|value|split_by"
    "|layer_sync_interval",
    "guard settings": ("guard", lambda guard: isinstance(guard, dict)),
    "feature that is not categorical": ("features.*.kind", lambda kind: kind != "categorical"),
    "recommender": "model.kind: recommender, candidates",
    "feed": "label, labels and recommender",
    "single-label model": f"model.kind: {_HEADLESS} and no candidates",
    "batch-only model": f"model.kind: {_BATCHED}, candidates",
    "regression": f"label.loss: {_NUMERIC}",
    "numeric first label": ("labels", lambda labels: labels[0].get("loss") in _NUMERIC.split("|")),
    "fake negatives": ("label", lambda label: label.get("loss") in _FAKE.split("|")),
    "fake negatives in labels": (
        "labels",
        lambda labels: labels[0].get("loss") in _FAKE.split("|"),
    ),
    "only non-logistic labels": (
        "labels",
        lambda labels: all(label.get("loss", "logistic") != "logistic" for label in labels),
    ),
    "label delay": "label.delay, label.known_at, labels.*.delay, labels.*.known_at",
    "different delays": (
        "labels",
        lambda labels: len({label.get("delay") for label in labels}) > 1,
    ),
    "two known_at": (
        "labels",
        lambda labels: len({x.get("known_at") for x in labels} - {None}) > 1,
    ),
    "own label column": ("label.column", lambda column: column != "label"),
    "event time": "event_time, timestamps",
    "timestamps": f"event_time.column, source.format: {'|'.join(EVENT_TIMES)} and no event_time.records_per_s",
    "Kafka": "source.format: kafka, stages.history.format: kafka",
    "slates": "slates.column, train.metrics.impression, explode, negatives.draw, join",
    "empty slates": ("slates", lambda slates: slates == {}),
    "retrieval": "serve.recommend, recommender",
    "downsampling": ("negatives.keep", lambda keep: keep < 1),
    "stride": "model.stride > 1",
    "zero negatives": ("negatives.draw", lambda draw: draw.get("per_record") == 0),
    "history feature": ("features.*", lambda feature: feature.get("kind") == "history"),
    "stored attribute": ("features.*", lambda feature: feature.get("attribute_of")),
    "attribute with ttl": (
        "features.*",
        lambda feature: feature.get("attribute_of") and feature.get("ttl"),
    ),
    "attribute with slot": (
        "features.*",
        lambda feature: feature.get("attribute_of") and feature.get("slot"),
    ),
    "stateful feature": "history feature, stored attribute, statistics, serve.recommend.selection",
    "pair counts": ("pairs", lambda pairs: pairs != "off"),
    "stacking off": (
        "statistics",
        lambda statistics: statistics != "auto" and statistics.get("stacking") is False,
    ),
    # A key that is false counts as absent, so the first term locates the key and the second tells the two apart.
    "train.keep_adapting: false": "no train.keep_adapting and explicit keep_adapting",
    "explicit keep_adapting": ("train", lambda train: train.get("keep_adapting") is not None),
    "Kalman": ("tables.*.optimizer", lambda optimizer: optimizer["kind"] == "kalman"),
    "dense step settings": "dense.clip_norm|weight_decay|warm_up_steps > 0",
    "random initializer": (
        "tables.*.initializer",
        lambda initializer: initializer["kind"] != "zeros",
    ),
    "quantization": ("tables.*.served_as", lambda precision: precision != "float32"),
    "second table": ("features.*.table", lambda name: name != "default"),
    "guard alarms": ("guard", lambda guard: isinstance(guard, dict) and guard.keys() - {"columns"}),
    "reserved GPUs": "cluster.resources.worker.num_gpus > 0",
    "device index above 0": ("model.device", lambda name: name.partition(":")[2] not in ("", "0")),
    "several servers": "serve.replicas|parts|processes > 1",
    "file settings": "source.!lateness|unique|shuffle",
    "frozen baseline": "train.metrics.frozen, train.metrics.frozen_share",
}

# A use is a fact that only the caller knows, such as the entry point or a property of the resolved job.
USES = (
    *("score", "--predictions", "explain", "ONNX export", "compare or tune", "backtest"),
    *("Model", "Model.predict", "Model.embeddings", "Model.learn_one", "argument y"),
    *("DataFrame", "short DataFrame", "followed source", "Delta or Iceberg table", "object store"),
    *("--cluster", "--parts", "several tables", "batch updates"),
    *("shards without Kalman", "cluster without Kalman"),
    *("optimizer other than Kalman", "optimizer without confidence"),
    *("challenger", "host with Predict", "host with Recommend", "host with parts"),
    *("Job.train", "trilith.load", "base model", "trilith items", "trilith join"),
    *("run without a store", "--workers", "--max-examples"),
    *("loss with items", "loss without items"),
)

_ALONE = "a job without source and model consists of tables alone"
_OR_ADD_MODEL = "leave this key out, or add source and model"
_ADD_TIME = "add event_time: {column: ..., unit: s}"
_IN_ORDER = "its state depends on the order of events, so examples must not repeat"
_ONE_SHARD = "without kalman, per-example updates need a single shard in the same process"

# The first rule that matches gives the error.
REJECTED = {
    "tables alone": {
        "model or data sections, settings of the training loop, guard settings, init_from.resume, "
        "features.*.column|in_requests|attribute_of": f"{_ALONE}, and reads no records; {_OR_ADD_MODEL}",
        "cluster.workers|max_workers|staleness, cluster.resources.worker": f"{_ALONE}, and has no workers; "
        f"{_OR_ADD_MODEL}",
        "settings of predictions": f"{_ALONE}, and makes no predictions; {_OR_ADD_MODEL}",
        "feature that is not categorical": f"{_ALONE}, and your loop computes and pools the IDs; use "
        "categorical, or add source and model",
        "features.*.learning_rate": f"{_ALONE}, and your loop's optimizer sets the learning rate; {_OR_ADD_MODEL}",
        "Kalman": f"{_ALONE}, and kalman needs a built-in model; use the kind of your loop's optimizer",
        "run without a store": f"{_ALONE}, and your loop finds and restores them through a store; add store: "
        "{url: ...}, or give --store URL",
        "--workers, --max-examples": f"{_ALONE}, which has no workers and runs until it is stopped; leave out "
        "--workers and --max-examples",
        "trilith join": f"{_ALONE}, and reads no records; join the labels in your own pipeline",
        "Job.train": f"{_ALONE}, which has no stream to train on; run your loop inside `with job.serve()`",
        "score, --predictions, explain, ONNX export, compare or tune, backtest, trilith.load, challenger, "
        "base model, trilith items": f"{_ALONE}, so it has no model for this; read its embeddings with Lookup or "
        "`ps-admin export --format parquet`",
    },
    "bandit": {
        "model.kind: fm|deepfm, batch-only model": "a bandit has its own model; leave the model out, or to explore "
        "with this one, replace bandit with serve: {uncertainty: true}",
        "labels": "a bandit has one label",
        "base": "a bandit cannot train on top of a base model",
        "dense.optimizer, train.initial_bias, tables.*.optimizer, tables.*.initializer, "
        "features.*.learning_rate, "
        "train.keep_adapting": "a bandit derives its step sizes and initial values from its uncertainty",
        "train.grain": "a bandit always trains on one example at a time",
        "train.replay, train.passes > 1, stages.passes > 1": "repeated examples would make a bandit overconfident",
        "regression": "a bandit needs a label that is 0 or 1; use positive_if instead",
        "quantization": "a bandit's rows need float32",
        "cluster.staleness > 0": "a bandit's worker must read its own latest updates",
        "second table": "a bandit has its own tables",
        "ONNX export": "a bandit does not support ONNX export; export it with --format parquet",
        "Model.embeddings": "a bandit has no embeddings; use predict or choose",
    },
    "recommender": {
        "negatives, explode, calibration": "a recommender trains on positive events, and on one record for each "
        "impression",
        "join.policy: fake_negatives|two_windows": "a recommender counts clicks at once, and trains on final labels",
        "serve.uncertainty": "a recommender explores only as a feed, which has its own uncertainty",
        "train.replay, train.passes > 1, stages.passes > 1": "a recommender counts each event once",
        "train.max_drift": "workers that drift apart would read counts from an event's future",
        "slates.column, train.metrics.impression": "a recommender's metrics cover all items, not a slate",
        "serve.parts > 1, --parts": "a recommender needs all its state in each server; serve it without parts",
        "no event time": "a recommender needs the time of each event; add event_time: {column: ...}, or "
        "{records_per_s: 1} if the records only have an order",
        "score, --predictions": "a recommender scores no given rows; get its top items with `trilith recommend`",
        "explain": "a recommender scores no given rows; `trilith recommend` gives a reason for each item",
        "ONNX export": "a recommender needs its candidate sources; serve it with `trilith serve`",
        "compare or tune, backtest": "a recommender scores no given rows; run `trilith train`, which reports its metrics",
        "Model.predict": "a recommender scores no given rows; call recommend or similar instead",
    },
    "bandit, recommender, base": {
        "features.*.kind: sequence, features.*.weights": "bandits, recommenders and base models support no sequences or "
        "weights; use a history, or multi_valued without weights",
    },
    "model.kind: recommender": {
        "statistics": "a recommender keeps its own counts; leave statistics out, or use deepfm with `candidates`",
        "dense.optimizer, tables.*.optimizer, tables.*.initializer, train.initial_bias, "
        "features.*.learning_rate, train.keep_adapting": "a recommender has no embeddings or layers to configure",
    },
    "bandit, model.kind: recommender|counting": {
        "init_from.embeddings": "this model has none",
        "serve.lookup": "this model has no embeddings to look up",
    },
    "label delay, Model": {
        "init_from.resume": "only a job without a label delay can resume another job's store",
    },
    "no model.kind: torch": {"init_from.state_dict": "only a PyTorch module has a state_dict"},
    "candidates": {
        "model.kind: recommender|counting": "this kind cannot rescore candidates; use fm, deepfm or torch, or leave candidates out",
        "statistics.mean": "a feed averages its labels itself; list the column in labels instead",
    },
    "recommender and no feed": {
        "join, serve.impressions, serve.random_share, serve.recommend.selection": "a recommender without a label "
        "does not know what it has shown; add label: {column: click}, or leave this key out",
        "train.metrics.user": "the AUC within each user needs a label, and this recommender has none",
        "train.metrics.group_by": "top-k metrics cannot be grouped, and this recommender has no label",
        "argument y": "this recommender trains on positive events and has no label; omit y, or pass label to Model",
    },
    "feed": {
        "regression, numeric first label": "a feed's first label is the click, which is 0 or 1; list the amount after it "
        "in labels, and set serve.recommend.value",
        f"fake negatives, labels.*.loss: {_FAKE}": "a feed trains on final labels",
        "label delay": "a recommender cannot replay delayed labels, because its choices would differ from the log's",
        "features.*.admission": "a feed would never show an item that is not admitted, and so never admit it",
    },
    "serve.recommend.selection": {
        "negatives.draw": "selection rules count real impressions, not drawn negatives; use the model kind "
        "recommender with a label, or leave one of them out",
    },
    "base": {
        "model.kind: deepfm, batch-only model": "a model on top of a base model must be logistic or fm, without `candidates`; put "
        "layers into the base",
        "labels": "base supports only one label; leave out labels or base",
        "train.initial_bias": "the base model gives the initial prediction",
        "serve.processes > 1, serve.parts > 1": "with a base model, each server has one process and all "
        "embeddings; leave it out, and raise replicas",
        "ONNX export": "a model on top of a base model does not support ONNX export; use --format parquet",
    },
    "model.kind: fm and features.*.kind: vector|text, features.*.pooling: attention": {
        "base": "a model on top of a base model cannot have layers, which fm needs for vectors and attention; "
        "use logistic, or leave those features out",
    },
    "labels": {
        "negatives": "a negative for one label may be a positive for another",
        "label": "this section is for jobs with one label, but the job also sets `labels`; keep one of them",
        "Kalman": "kalman supports only one label; leave it out, or choose another optimizer",
        "single-label model": "this model kind supports only one label; use deepfm for several labels",
        "train.grain: example": "models with several labels train on batches",
    },
    f"no model.kind: {_MIXED_DIMS} and no tables alone": {
        "tables.*.dim": "fm and deepfm multiply embeddings, which needs one size, and linear models have none; "
        "set model.dim instead, or use dcn or torch",
    },
    "model.raw_logits": {
        "train.initial_bias, train.floor, calibration, pair counts, statistics.stacking": "it would change the "
        "module's logits; remove it or model.raw_logits",
    },
    "labels, regression and no model.kind: torch": {
        "train.initial_bias": "with these labels, predictions begin at the mean of the labels so far",
    },
    "labels, regression": {
        "serve.uncertainty": "uncertainty needs a single label that is 0 or 1",
    },
    "regression, fake negatives, model.kind: counting": {
        "downsampling": "only predictions with the logistic loss can be corrected for dropped negatives",
    },
    "regression, fake negatives, only non-logistic labels": {
        "calibration": "calibration needs a label with the logistic loss"
    },
    "fake negatives, only non-logistic labels, bandit, recommender, model.kind: counting": {
        "pair counts": "pair counts need one numeric label or a label with the logistic loss, and a model that is "
        "no bandit",
    },
    "stacking off": {
        "pair counts": "pair counts need stacking; remove pairs or statistics.stacking"
    },
    "model.kind: dcn, optimizer without confidence": {
        "serve.uncertainty": "uncertainty needs a linear weight for each ID, and an optimizer that tracks its "
        "confidence; use logistic, fm or deepfm with kalman, ftrl, adagrad or split_adagrad",
    },
    "negatives.draw": {
        "statistics, pair counts": "statistics count real impressions, not drawn negatives; leave negatives.draw out",
        "Model.learn_one": "negatives.draw takes negatives from a whole table; use partial_fit",
    },
    "loss with items": {
        "candidates": "a feed's ranker gets no sampled items; remove the argument `items` from the module's loss()",
        "no serve.recommend": "the module's loss() takes items; name them with serve: {recommend: {item: FEATURE}}",
    },
    "loss without items": {
        "model.stride > 1": "a stride needs a module whose loss() takes `items`",
        "zero negatives": "per_record: 0 needs a PyTorch module whose loss() takes `items`; set it to at least 1",
    },
    "--predictions": {"stride": "examples that are left out would have no prediction"},
    "explode": {"negatives.draw": "explode already yields negatives; keep one of them"},
    "negatives.draw, explode.positive_in|positive_at|label_after": {
        "own label column": "negatives.draw or explode gives the column label; leave label out",
    },
    "labels.*.given": {
        "join.policy: fake_negatives|two_windows": "a follow-up example does not show whether a label's condition "
        "was met; use the policy wait or drop",
    },
    "two known_at": {"label delay": "labels are trained together; give them one known_at column"},
    "no timestamps": {
        "stages, label delay, features.*.kind: hour_of_day|day_of_week, "
        "guard alarms": f"this needs timestamps, but events have no time of day; {_ADD_TIME}, or leave it out",
    },
    "no event time and no tables alone": {
        "stateful feature, features.*.ttl, tables.*.admission_window, source.unique.within": "this needs event "
        f"time, but events have no time; {_ADD_TIME}, or {{records_per_s: 1000}} to count records",
    },
    "stages": {
        "stages.history.shuffle": "a history is read in time order",
        "train.passes > 1": "a live stream has no end; set stages.passes to repeat the history",
        "stages.history.follow": "the history must be finite",
        "stages.history.from: end, source.from: end": "this would lose the events from before the job starts",
        "stages.history.unique": "deduplication applies to the whole stream; set it in source instead",
    },
    "stages and --cluster, stages.history.format: kafka|log": {
        "no stages.until": "the history may grow while the job runs; set the time at which it ends",
    },
    "Kafka": {
        "train.replay": "replay needs a second reader, which a Kafka source lacks; train on a log (join, or "
        "`trilith events append`), or leave replay out",
    },
    "join, stages, train.replay": {
        "label delay": "a label delay is for a finite log that is read in order, so it cannot be combined with "
        "join, stages or train.replay; remove one of them",
    },
    "train.passes > 1": {"stateful feature": f"{_IN_ORDER}; remove train.passes or this setting"},
    "train.replay": {"stateful feature": f"{_IN_ORDER}; remove train.replay or this setting"},
    "stateful feature, pair counts, label delay": {
        "train.max_drift": "workers that drift apart would read statistics, histories or labels from the future",
    },
    "bandit, model.kind: recommender|counting, train.grain: example": {
        "dense step settings": "clipping, weight decay and warm-up need a dense optimizer that trains on batches",
    },
    "batch-only model": {
        "train.grain: example": "per-example updates need a model of kind logistic, fm or deepfm, and no `candidates`",
    },
    "train.grain: example": {
        "cluster without Kalman": f"{_ONE_SHARD}; set grain: batch, or run without --cluster",
        "shards without Kalman": f"{_ONE_SHARD}; set shards: 1, or grain: batch",
        "several tables": "per-example updates need all features in one table; put them into one, or set grain: batch",
    },
    "train.grain: example and --cluster": {
        "cluster.staleness > 0": "per-example updates are not pipelined; leave staleness out",
    },
    "train.grain: example and optimizer other than Kalman": {
        "regression, model.kind: fm|deepfm": "per-example updates of this model need kalman; leave the optimizer "
        "out, or set train.grain: batch",
        "random initializer": "per-example updates start from zeros; leave it out, or set train.grain: batch",
    },
    "serve.parts > 1": {
        "serve.recommend": "retrieval needs all embeddings in each server; remove serve.parts",
    },
    "serve.parts > 1, --parts": {
        "serve.processes > 1": "with parts, each server has one process; leave it out, and raise serve.replicas",
    },
    "no store": {
        "guard.on_alarm: roll_back": "roll_back goes back to a checkpoint; add store: {url: ...}, or set it to hold",
    },
    "events and no events.tokens and no events.tls.client_ca": {
        "serve.tokens, admin.tokens, status_page.tokens": "callers without a token could still send events, change "
        "items and delete users; set events.tokens too",
    },
    "serve.origins and no serve.anonymous": {
        "events.tokens, admin.tokens, status_page.tokens": "in a job with tokens, predictions need one too; replace "
        "serve.origins with serve.tokens, or set serve.anonymous: true",
    },
    "no events and no join.kafka": {
        "serve.impressions": "logging impressions needs a place to write the stream; add events: {path: events}, "
        "or join.kafka for a topic",
    },
    "followed source and no source.format: kafka": {
        "source.order_by": "a followed source cannot be sorted; remove order_by, or set source.follow: false",
        "train.passes > 1": "a followed source has no end; set train.passes: 1, or source.follow: false",
    },
    "event_time.records_per_s and no recommender": {
        "source.shuffle": "the order of the records is their time",
    },
    "source.follow": {"source.shuffle": "only a finite source can be shuffled"},
    "source.format: avazu, source.order_by and no event_time.column": {
        "source.shuffle": "an ordered source is shuffled only among equal values of event_time.column",
    },
    "Delta or Iceberg table": {
        "source.follow": "a Delta or Iceberg table is read as it is when the run starts; leave follow out, and "
        "train again when it has grown",
    },
    "object store": {
        "label delay": "a label delay keeps waiting examples in the store, which must be a folder; set store.url "
        "to a folder that every machine reaches",
    },
    "backtest": {
        "no event time": f"a backtest needs the time of each example; {_ADD_TIME}",
        "base": "the base model may have trained on the labels that a backtest scores; leave base out, or "
        "backtest the base model's job",
        "join": "a backtest cannot replay the join's label windows, so the online model would get its labels too "
        "early; backtest a copy of the job that has label.delay instead of join",
        "fake negatives, fake negatives in labels": "the log has each positive as a negative too; backtest a log "
        "with one final label per example, and set label.known_at",
    },
    "Model": {
        "events, join, stages, store, admin, status_page, tracing": "this key concerns a running job, not its "
        "model; call save(), and add the key to the job file that it writes",
        "source.follow": "a Model reads files to their end; remove source.follow",
    },
    "challenger": {
        "computed.*": "running servers cannot load new code for computed columns; compute the values in the "
        "client, and read them as plain columns",
    },
    "host with parts": {
        "recommender, serve.recommend, base": "this model needs all its embeddings in each server; serve it as a "
        "separate job",
    },
    "--cluster and reserved GPUs": {
        "device index above 0": "each worker sees only its own GPU; leave the index out",
    },
}

# These settings have no effect. They are not rejected, because earlier releases accepted them.
IGNORED = {
    "model.kind: recommender": {
        "serve.recommend.shortlist": "a recommender ranks all its candidates",
        "features.*.pooling": "a recommender has no embeddings to pool",
        "quantization": "a recommender has no embeddings to quantize",
        "train.keep_adapting: false": "a recommender's counts and ranker always follow recent events",
    },
    "recommender and no feed": {
        "features.*.transform|mean|scale|missing": "a recommender without a label uses numbers only in filters",
    },
    "model.kind: logistic": {
        "random initializer, tables.*.optimizer.interaction": "logistic regression has no embedding vectors",
    },
    "recommender": {
        "weight.counts": "a recommender trains once on each record",
        "empty slates": "a recommender compares no items within a slate",
        "cluster.staleness > 0": "a recommender's worker always reads its own latest updates",
    },
    "bandit": {
        "serve.uncertainty": "a bandit always has its own uncertainty",
        "train.keep_adapting: false": "a bandit derives its step sizes from its uncertainty",
    },
    "no model.kind: deepfm|dcn": {
        "train.precision: bfloat16": "only the layers of deepfm and dcn can train in bfloat16",
    },
    "batch updates": {"tables.*.optimizer.gain_rate > 0": "it needs per-example updates"},
    "recommender, regression, label delay, no timestamps, --cluster": {
        "frozen baseline": "the frozen model needs a stream with timestamps and immediate binary labels, in one process",
    },
    "no timestamps": {"source.lateness, train.max_jump": f"events have no timestamps; {_ADD_TIME}"},
    "no slates and no retrieval": {"train.metrics.ndcg_at": "the job ranks no slates"},
    "no train.metrics.group_by": {"train.metrics.group_capacity": "it needs group_by"},
    "regression": {"train.metrics.user": "the AUC within each user needs a label that is 0 or 1"},
    "no statistics, statistics.of": {"slates.items": "only automatic statistics use it"},
    "regression, fake negatives, only non-logistic labels, bandit, candidates": {
        "statistics.stacking": "stacking needs the logistic loss, and no bandit or feed",
    },
    "regression, fake negatives, only non-logistic labels, bandit, recommender": {
        "train.floor": "the floor needs the logistic loss, and no bandit, recommender or feed",
    },
    "no downsampling": {"negatives.correction": "all negatives are kept"},
    "no stored attribute": {"features.*.max_values|truncate": "it needs attribute_of"},
    "no features.*.admission.after": {
        "tables.*.remembered_fids, tables.*.admission_window": "no feature counts occurrences for admission",
    },
    "no explode.positive_at and no explode.position": {"explode.first_place": "no key uses it"},
    "no join": {"events.other_actions": "only a job with join checks actions"},
    "no train.workers > 1 and no cluster and no --cluster": {
        "train.max_drift, train.max_wait": "the job has only one worker",
    },
    "followed source": {
        "label delay, train.passes > 1": "it applies only to a replay of a finite log, but this source is followed",
    },
    "--cluster and no cluster.workers": {
        "train.workers > 1": "a cluster has worker processes instead of threads; set cluster.workers",
    },
    "compare or tune, backtest": {
        "stages.since, stages.until, stages.passes > 1": "models are compared on one pass over the whole history",
        "init_from": "all models train from scratch",
        "train.metrics.group_by, train.metrics.user, train.quarantine": "it applies to `trilith train` and `trilith serve`",
        "train.workers > 1, quantization": "each model is trained and scored by one worker, in float32",
    },
    "Model": {
        "train.workers > 1, train.standbys > 0, cluster, guard.window|warm_up|on_alarm|webhook, "
        "quantization, several servers": "it applies to the job that save() writes, not to the Model",
    },
    "Model and DataFrame": {
        "file settings": "it applies only to files; to sort a table, pass `time`"
    },
    "short DataFrame": {"train.replay": "replay begins after about 4,000 rows of each table"},
    "Model.learn_one": {
        "label delay": "learn_one trains at once, so the metrics are unreliable; pass a table to partial_fit",
        "train.replay, train.passes > 1, train.max_examples, weight.counts, "
        "train.batch_size > 1": "learn_one trains once on every record; use fit or partial_fit",
        "train.quarantine, train.max_unusable": "learn_one raises RecordsError for an invalid record",
    },
}

# These settings work, but with a limit that would surprise.
LIMITED = {
    "no model.kind: torch, model.device: cpu": {
        "reserved GPUs": "this model trains on the CPU, so the GPUs stay idle; leave num_gpus out",
    },
    "model.kind: recommender": {
        "attribute with slot": "a recommender has no embeddings for an attribute to share; leave slot out",
        "attribute with ttl": "an attribute expires with its item; set the item's ttl instead",
    },
    "join": {
        "explode, negatives.draw": "the metrics score new predictions, not those that were served",
        "statistics.mean": "with means, statistics count an impression only once it is joined",
    },
    "feed and no model.kind: deepfm|torch": {
        "labels.*.weight": "each label of a feed has its own regression; to weight the ranking, set serve.recommend.value"
    },
    "labels": {
        "different delays": "all labels of an example wait for the longest delay",
        "backtest": "only the first label is scored",
    },
    "stages": {"compare or tune, backtest": "only stages.history is read, not the live stream"},
    "label delay, compare or tune": {"train.passes > 1": "these passes do not stop early"},
    "backtest": {
        "train.passes > 1": "the online model trains in one pass, and retraining does not stop early",
        "train.replay": "only the online model replays examples",
    },
    "host with Predict": {
        "recommender": "this challenger cannot answer Predict, so the job's own model gets its share",
    },
    "host with Recommend": {
        "no retrieval": "this challenger cannot answer Recommend, so the job's own model gets its share",
    },
}
