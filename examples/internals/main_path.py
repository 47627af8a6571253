"""Follow Trilith's main path in one thread: pull, compute gradients, push, seal and serve.

    python examples/internals/main_path.py

A job runs the same classes in several threads or processes (docs/architecture.md). They are internal, so use
`trilith.Model` or `trilith.Job` in your own programs.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pyarrow as pa

from trilith.base.clock import SystemClock
from trilith.job.opening.stream import open_stream
from trilith.job.plan import Plan
from trilith.job.planner import resolve_plan
from trilith.job.schema.job_file import parse_job
from trilith.model.model import Model
from trilith.ps.client import RoutingClient
from trilith.ps.shard.shard import Shard
from trilith.serving.predict.predictor import Predictor
from trilith.serving.predict.query import Query
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.served_blocks import build_replica
from trilith.worker.learning.learners import Ready, batches_with_lookups
from trilith.worker.learning.step import compute_step
from trilith.worker.stream.reader import StreamRequest

JOB = """
job: recipes
source: {format: csv, path: data/recipes.csv}
event_time: {column: shown_at, unit: iso}
label: {column: cooked}
features:
  - {name: reader, kind: categorical}
  - {name: recipe, kind: categorical}
model: {kind: fm, dim: 4}
train: {shards: 2, grain: batch, batch_size: 40, passes: 1}
"""
CLOCK = SystemClock()


def read(plan: Plan, shards: Sequence[Shard]) -> Iterator[Ready]:
    """Yield the batches that the shards have not applied. The shards hold the offsets, so a worker can restart."""
    offsets = [shard.positions() for shard in shards]
    request = StreamRequest(plan.source.partitions(), offsets)
    for _, batches in open_stream(plan, request):
        yield from batches_with_lookups(batches, plan.examples.features.layout, lookups=True)


def train(model: Model, client: RoutingClient, batch: Ready) -> None:
    """Take one training step. The model only computes, and the shards hold the weights and run the optimizer."""
    # Pull the dense variables, and one embedding for each distinct feature ID of the batch.
    feature_ids = {table: lookup.fids for table, lookup in batch.lookups.items()}
    weights = client.begin_pull(feature_ids, dense=True).result()

    # Run the model forward and backward.
    step = compute_step(model, batch.inputs(weights))

    # Push the gradients with the batch's offsets. A shard ignores offsets that it has applied, so a retry is safe.
    client.push(step.to_push(generation=0, prepared=batch.prepared, state=batch.state))


def publish(shards: Sequence[Shard], replica: Replica) -> None:
    """Create a model version. Each shard seals its changed rows into a block, and the replica applies it."""
    for shard in shards:
        block = shard.seal(CLOCK.now_us())
        replica.apply(block)


def serve(predictor: Predictor, reader: str, recipe: str) -> float:
    """Return the probability that a reader cooks a recipe. The predictor reads the replica, and never a shard."""
    query = Query(
        context=pa.record_batch({"reader": [reader]}),
        candidates=pa.record_batch({"recipe": [recipe]}),
        event_ts_us=CLOCK.now_us(),
    )
    return float(predictor.predict(query).probabilities[0])


def main() -> None:
    """Train on a small log, and serve a new model version after each batch."""
    plan = resolve_plan(parse_job(JOB, folder=Path(__file__).parents[1]))

    # The parameter server. Each shard owns a part of the feature IDs.
    shards = [Shard(spec) for spec in plan.shards]

    # A worker. Its client routes each feature ID to the shard that owns it.
    model = plan.make_model()
    client = RoutingClient(shards)

    # A server. Its replica is a copy of the weights, without the optimizer's state.
    replica = build_replica(plan.shards, CLOCK)
    predictor = plan.predictor(replica, CLOCK)

    for version, batch in enumerate(read(plan, shards), start=1):
        train(model, client, batch)
        publish(shards, replica)
        probability = serve(predictor, reader="anna", recipe="r01")
        print(f"version {version}: anna cooks r01 with probability {probability:.4f}")  # noqa: T201


if __name__ == "__main__":
    main()
