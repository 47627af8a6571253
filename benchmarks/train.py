"""Compare training speed: logistic regression with Vowpal Wabbit (VW) and River, and DeepFM by batch size.

    python -m benchmarks.train [--quick] [--json FILE]      (needs the bench extra)

The data is a synthetic click log with 26 categorical and 13 integer fields, stored as an Arrow file and as VW's binary cache.
Both commands read on one thread, train on another, and use progressive validation. Rounds alternate.

lr_vs_vw: examples/s of `trilith train` in batches of 8,192, relative to the faster of VW at 18 and 22 bits. Both use the same
FTRL-Proximal settings, and startup is excluded. lr_process_vs_vw includes startup, lr_default_batch_vs_vw uses the default
batch size, and lr_one_thread_vs_vw reads and trains on one thread.
fm_example_vs_vw, fm_example_one_thread_vs_vw: the same for a per-example factorization machine of dimension 8, relative to
VW's fastest equivalent (--rank 8 over all field pairs). Each uses its default optimizer.
deepfm_batch64_vs_batch4096: DeepFM's speed at batch size 64, relative to 4,096.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from benchmarks.commands import Train, VowpalWabbit, write_for_vw
from benchmarks.harness import finish, medians, notify, parse_options
from trilith.base.clock import SystemClock
from trilith.ingest.sources.datasets.synthetic import WideStreamSpec, WideSyntheticClicks
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.formats.columnar import ArrowReader
from trilith.job.warmup import warm_up_learner
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features import Categorical, FeatureSpec, Numeric
from trilith.model.labeling.labels import LabelSpec
from trilith.model.loss import LOGISTIC
from trilith.model.models import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import BASE_RATE, GAINS, AdaGrad, Adam, FtrlProximal, Kalman, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec
from trilith.worker.accounting.ledger import Ledger
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.learning.example_learners import ExampleLearner
from trilith.worker.learning.learners import BatchLearner, batches_with_lookups
from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.stream.batching import batches_per_read
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.worker.learning.learners import Learner

CATEGORIES = [f"C{i}" for i in range(1, 27)]
NUMBERS = [f"I{i}" for i in range(1, 14)]
ALPHA, BETA = 0.1, 1.0
# Vowpal Wabbit's own default of 18 bits is its fastest; more bits collide less and miss more caches.
VW_BITS = (18, 22)
FM_DIM = 8
BATCH = 8_192
# Of DeepFM: the vectors of its embeddings, and its MLP.
DIM, HIDDEN = 16, (256, 128)
_IN_BATCHES = {"grain": "example", "batch_size": BATCH}


def write_log(path: Path, records: int) -> pa.Table:
    """So many records, which are also in an Arrow file."""
    source = WideSyntheticClicks(WideStreamSpec(records=records))
    chunks = source.read(source.partitions()[0], 0)
    log = pa.Table.from_batches([with_integer_columns(chunk.columns) for chunk in chunks])
    with pa.ipc.new_file(str(path), log.schema) as writer:
        writer.write_table(log)
    return log


def with_integer_columns(columns: pa.RecordBatch) -> pa.RecordBatch:
    """The I columns as the integers they are, so that their values can be ids."""
    for name in NUMBERS:
        at = columns.schema.get_field_index(name)
        columns = columns.set_column(at, name, columns.column(at).cast(pa.int64()))
    return columns


def logistic_learner() -> tuple[ExampleSpec, Learner]:
    """Per-example FTRL-Proximal over all 39 fields as ids."""
    spec = FeatureSpec(
        tuple(
            Categorical(name, name, slot=slot, table="t")
            for slot, name in enumerate(CATEGORIES + NUMBERS, start=1)
        )
    )
    optimizer = FtrlProximal(alpha=ALPHA, beta=BETA, l1=0.0, l2=0.0)
    table = TableSpec("t", 1, optimizer)
    dense = (DenseSpec("linear", (1,), optimizer),)
    shard = Shard(ShardSpec("bench", (table,), dense))
    return _examples(spec), ExampleLearner(
        spec.layout, RoutingClient([shard]), 0, StageTimer(SystemClock())
    )


def factorisation_learner() -> tuple[ExampleSpec, Learner]:
    """A factorisation machine by example, at the defaults of job files, over all 39 fields as ids."""
    names = CATEGORIES + NUMBERS
    spec = FeatureSpec(
        tuple(Categorical(name, name, slot=slot, table="t") for slot, name in enumerate(names, 1))
    )
    table = TableSpec(
        "t", 1 + FM_DIM, Kalman(fields=len(names)), Initializer("normal", 0.01, leading_zeros=1)
    )
    dense = [
        DenseSpec("linear", (1,), AdaGrad(initial_accumulator=1.0)),
        DenseSpec(GAINS, (1 + len(names), 2), Sgd()),
    ]
    rate = LOGISTIC.label_stats_shape()
    if rate.optimizer is not None:
        dense.append(DenseSpec(BASE_RATE, rate.shape, rate.optimizer))
    shard = Shard(ShardSpec("bench", (table,), tuple(dense)))
    return _examples(spec), ExampleLearner(
        spec.layout, RoutingClient([shard]), 0, StageTimer(SystemClock())
    )


def compare_logistic(folder: Path, arrow: Path, log: pa.Table, rounds: int) -> Figures:
    """Logistic regression, ours and Vowpal Wabbit's in turn: a noisy neighbour spoils both sides of a round, or neither."""
    names, records = CATEGORIES + NUMBERS, log.num_rows
    text = write_for_vw(folder / "log.vw", log, names, spaces=False)
    ftrl = "--ftrl", "--ftrl_alpha", str(ALPHA), "--ftrl_beta", str(BETA)
    others = {bits: VowpalWabbit(text, bits, *ftrl) for bits in VW_BITS}
    optimizer = {"kind": "ftrl", "alpha": ALPHA, "beta": BETA, "l1": 0.0, "l2": 0.0}
    job = {"model": {"kind": "logistic"}, "tables": {"default": {"optimizer": optimizer}}}
    command = Train(folder / "lr.yaml", arrow, names, **job, train=_IN_BATCHES)
    by_default = Train(folder / "default.yaml", arrow, names, **job, train={"grain": "example"})
    found = []
    for number in range(rounds):
        alone_s = run_trilith(arrow, logistic_learner(), records)[0]
        default, ours = by_default.run(), command.run()
        theirs = {bits: other.run() for bits, other in others.items()}
        fastest, loss = min(theirs.values()), min(result.log_loss for result in theirs.values())
        found.append(
            {
                "lr_examples_per_s": records / ours.learning_s,
                "vw_examples_per_s": records / fastest.learning_s,
                "lr_vs_vw": fastest.learning_s / ours.learning_s,
                **{f"lr_vs_vw_{b}_bits": theirs[b].learning_s / ours.learning_s for b in theirs},
                "lr_process_vs_vw": fastest.process_s / ours.process_s,
                "lr_default_batch_vs_vw": fastest.learning_s / default.learning_s,
                "lr_one_thread_vs_vw": fastest.learning_s / alone_s,
                "lr_log_loss": ours.log_loss,
                "vw_log_loss": loss,
                "log_loss_vs_vw": ours.log_loss / loss,
            }
        )
        notify(
            f"logistic, round {number + 1}: {ours.learning_s:.2f} s, vw {fastest.learning_s:.2f} s"
        )
    return medians(found)


def compare_factorisation(folder: Path, records: int, rounds: int) -> Figures:
    """Factorisation machines by example, in the same way."""
    names, arrow = CATEGORIES + NUMBERS, folder / "short.arrow"
    text = write_for_vw(folder / "fields.vw", write_log(arrow, records), names, spaces=True)
    other = VowpalWabbit(text, 22, "--rank", str(FM_DIM), "-q", "::")
    model = {"kind": "fm", "dim": FM_DIM}
    command = Train(folder / "fm.yaml", arrow, names, model=model, train=_IN_BATCHES)
    found = []
    for number in range(rounds):
        alone_s = run_trilith(arrow, factorisation_learner(), records)[0]
        ours, theirs = command.run(), other.run()
        found.append(
            {
                "fm_example_examples_per_s": records / ours.learning_s,
                "fm_example_vs_vw": theirs.learning_s / ours.learning_s,
                "fm_example_one_thread_vs_vw": theirs.learning_s / alone_s,
                "fm_example_log_loss_vs_vw": ours.log_loss / theirs.log_loss,
            }
        )
        notify(f"fm, round {number + 1}: {ours.learning_s:.2f} s, vw {theirs.learning_s:.2f} s")
    return medians(found)


def deepfm_learner() -> tuple[ExampleSpec, Learner]:
    """DeepFM: 26 categories of dim 16, 13 numbers, MLP 256-128, AdaGrad rows."""
    categories = tuple(
        Categorical(name, name, slot=slot, table="t")
        for slot, name in enumerate(CATEGORIES, start=1)
    )
    numbers = tuple(Numeric(name, name, transform="log1p") for name in NUMBERS)
    spec = FeatureSpec(categories + numbers)
    model = build_model("deepfm", spec.layout, {"dim": DIM, "hidden": [*HIDDEN]})
    initializer = Initializer("normal", 0.01, model.leading_zeros)
    table = TableSpec("t", model.row_width, AdaGrad(learning_rate=0.05), initializer)
    dense = tuple(
        DenseSpec(name, shape.shape, Adam(learning_rate=1e-3), shape.init_scale)
        for name, shape in model.dense_shapes().items()
    )
    shard = Shard(ShardSpec("bench", (table,), dense))
    return _examples(spec), BatchLearner(
        model, RoutingClient([shard]), 0, StageTimer(SystemClock())
    )


def _examples(spec: FeatureSpec) -> ExampleSpec:
    return ExampleSpec(spec, LabelSpec("click"), EventTimeSpec("event_ts_us", "us"))


def run_trilith(
    arrow: Path, made: tuple[ExampleSpec, Learner], records: int, batch_size: int = BATCH
) -> tuple[float, ProgressiveMetrics]:
    """(seconds, metrics) of one pass in this thread: read, extract, predict, validate, learn."""
    examples, learner = made
    source = FileSource(find_files(str(arrow)), ArrowReader())
    ledger = Ledger(ProgressiveMetrics(MetricsSpec(window_s=None, frozen_s=None)), Quarantine())
    reader = StreamReader(
        source,
        examples.event_time,
        columns=examples.columns,
        batch_size=batch_size,
        at_once=batches_per_read(batch_size),
    )
    begin = time.perf_counter()
    stream = reader.read(source.partitions(), (), stop=records)
    prepared = prepare_batches(stream, examples, lambda _: batch_size)
    by_example = isinstance(learner, ExampleLearner)
    layout = examples.features.layout
    for ready in batches_with_lookups(prepared, layout, lookups=not by_example):
        learner.enqueue(ready)
        learner.train_next()
        for outcome in learner.collect():
            ledger.record_outcome(*outcome)
    metrics = ledger.metrics
    return time.perf_counter() - begin, metrics


def compare_deepfm(arrow: Path, records: int, rounds: int) -> Figures:
    """Measure DeepFM in batches of 4,096 and of 64, in alternating rounds."""
    found = []
    for number in range(rounds):
        figures: Figures = {}
        rates = {}
        for size, examples in ((4_096, records), (64, records // 4)):
            elapsed_s, metrics = run_trilith(arrow, deepfm_learner(), examples, size)
            rates[size], totals = examples / elapsed_s, metrics.totals()
            figures[f"deepfm_auc_batch{size}"] = totals.auc or float("nan")
            figures[f"deepfm_log_loss_batch{size}"] = totals.log_loss or float("nan")
        notify(f"deepfm, round {number + 1}: {rates[4_096]:,.0f} and {rates[64]:,.0f} examples/s")
        figures["deepfm_examples_per_s"] = rates[4_096]
        found.append(figures | {"deepfm_batch64_vs_batch4096": rates[64] / rates[4_096]})
    return medians(found)


def run_river(arrow: Path, records: int) -> tuple[float, float]:
    """(examples/s, log loss) of River's FTRL-Proximal on the first records."""
    from river import linear_model, metrics, optim

    with pa.memory_map(str(arrow)) as file:
        rows = pa.ipc.open_file(file).read_all().slice(0, records).to_pylist()
    events = [
        ({f"{name}={row[name]}": 1.0 for name in CATEGORIES + NUMBERS}, bool(row["click"]))
        for row in rows
    ]
    model: Any = linear_model.LogisticRegression(
        optimizer=optim.FTRLProximal(alpha=ALPHA, beta=BETA, l1=0.0, l2=0.0)
    )
    loss: Any = _untyped(metrics).LogLoss()
    begin = time.perf_counter()
    for features, label in events:
        loss.update(label, model.predict_proba_one(features))
        model.learn_one(features, label)
    return records / (time.perf_counter() - begin), float(loss.get())


def _untyped(module: object) -> Any:
    return module


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], needs=("vowpalwabbit", "river"))
    records = 100_000 if options.quick else 1_000_000
    rounds = 1 if options.quick else 5
    figures: Figures = {"examples": records}
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder:
        notify(f"writing {records:,} examples of 39 fields")
        arrow = Path(folder) / "log.arrow"
        log = write_log(arrow, records)
        notify("compiling kernels")
        for make in (logistic_learner, factorisation_learner, deepfm_learner):
            examples, learner = make()
            warm_up_learner(learner, examples.features.layout)
        figures |= compare_logistic(Path(folder), arrow, log, rounds)

        river_records = 2_000 if options.quick else 20_000
        figures["river_examples_per_s"], river_loss = run_river(arrow, river_records)
        notify(f"river: log loss {river_loss:.4f} over its {river_records:,} examples")

        figures |= compare_factorisation(Path(folder), records // 5, rounds)
        figures |= compare_deepfm(arrow, 50_000 if options.quick else 300_000, rounds)
    finish(options, figures)


if __name__ == "__main__":
    main()
