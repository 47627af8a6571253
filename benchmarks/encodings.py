"""Measure the memory and prediction quality of quantized serving weights.

    python -m benchmarks.encodings [--quick] [--json FILE]     (needs TRILITH_DATA)

The jobs in examples/ train on the first 90% of MovieLens 1M. Replicas predict the rest with float32, float16, int8 and q2.13
weights. weight_bytes is the size of a row's weights, and row_bytes adds its key and index entry. --quick trains on 10%.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import tempfile
from dataclasses import replace
from typing import TYPE_CHECKING, get_args

import numpy as np

from benchmarks.harness import finish, notify, parse_options
from benchmarks.quality import plan_of
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.ps.store.settings import StoreSection
from trilith.ps.table.spec import ServedAs
from trilith.serving.replica.row_store import ServingTable
from trilith.worker.metrics.auc import exact_auc

if TYPE_CHECKING:
    from collections.abc import Iterator

    from benchmarks.harness import Figures
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch

MODELS = ("lr", "fm", "deepfm")
RECORDS = 487_650
LEARNED = RECORDS * 9 // 10
_ENTRY_BYTES = 8 * 4 / 3  # three of four are in use


def holdout_batches(plan: Plan, learned: int) -> Iterator[Batch]:
    """The examples after those learned from, as many as a tenth of the whole."""
    [partition] = plan.source.partitions()
    end = learned + RECORDS - LEARNED
    for chunk in plan.source.read(partition, learned):
        if chunk.span.begin >= end:
            return
        columns = chunk.columns
        yield plan.examples.assemble(columns, np.zeros(columns.num_rows, dtype=np.int64)).batch


def with_encoding(plan: Plan, encoding: ServedAs) -> Plan:
    """The plan with all tables served in one encoding."""
    shards = tuple(
        replace(shard, tables=tuple(replace(table, served_as=encoding) for table in shard.tables))
        for shard in plan.shards
    )
    return replace(plan, shards=shards, builder=None)


def run(model: str, learned: int, metrics: Figures) -> None:
    """Train once, then predict with every encoding."""
    clock = SystemClock()
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder:
        plan = replace(plan_of(model, learned), store=StoreSection(folder))
        with LocalRun(plan, clock=clock, serve=False) as trained:
            trained.run()
        plan = replace(plan, **vars(open_checkpoint(plan, folder, None, notify).spec))
        batches = list(holdout_batches(plan, learned))
        labels = np.concatenate([batch.labels for batch in batches if batch.labels is not None])
        for encoding in get_args(ServedAs):
            variant = with_encoding(plan, encoding)
            predictor = open_checkpoint(variant, folder, None, notify).predictor(clock)
            found = np.concatenate(
                [predictor.predict_batch(batch).probabilities for batch in batches]
            )
            likely = np.clip(np.where(labels == 1, found, 1 - found).astype(np.float64), 1e-15, 1)
            table = ServingTable(variant.shards[0].tables[0], 0)
            name = f"{model}_{encoding.replace('.', '_')}"
            metrics[f"{name}_weight_bytes"] = 4 * table.encoding.word_count(table.spec.width)
            metrics[f"{name}_row_bytes"] = 4 * table.row_format.stride + _ENTRY_BYTES
            metrics[f"{name}_auc"] = exact_auc(found, labels == 1) or float("nan")
            metrics[f"{name}_log_loss"] = float(-np.log(likely).mean())
            notify(
                f"{model:7} {encoding:8} {metrics[f'{name}_weight_bytes']:4.0f} bytes of weights, "
                f"{metrics[f'{name}_row_bytes']:4.0f} per row   AUC {metrics[f'{name}_auc']:.5f}   "
                f"log loss {metrics[f'{name}_log_loss']:.5f}"
            )
    for encoding in get_args(ServedAs)[1:]:
        name = f"{model}_{encoding.replace('.', '_')}"
        metrics[f"{name}_auc_loss"] = metrics[f"{model}_float32_auc"] - metrics[f"{name}_auc"]
        metrics[f"{name}_bytes_ratio"] = (
            metrics[f"{name}_weight_bytes"] / metrics[f"{model}_float32_weight_bytes"]
        )


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0])
    metrics: Figures = {}
    for model in MODELS:
        run(model, LEARNED // 10 if options.quick else LEARNED, metrics)
    finish(options, metrics)


if __name__ == "__main__":
    main()
