"""Decide how a job trains: per example or per batch, with which batch sizes, and in which precision.

The grain says whether the model updates per "example" or per "batch". With "auto", the deployment decides.
BatchSizeGrowth(after, most_doublings) first doubles a batch size after 2**after records, and again each time that the
number of records doubles.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from trilith.job.model_recipe import Decision, TrainingMode
from trilith.job.recipe.batch_scaling import BatchSizes, scale_batches
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.delay import resolve_delay
from trilith.job.recipe.negatives import resolve_negative_sampling
from trilith.job.schema.compatibility import has_traits
from trilith.job.tasks import task_of
from trilith.model.loss import LOGISTIC
from trilith.model.models.deepfm import DeepFmModel
from trilith.ps.admission import AdmitAll
from trilith.ps.optimizers import Kalman
from trilith.worker.learning.grain import trains_per_example
from trilith.worker.stream.batching import VALUES_AT_ONCE, BatchSizeGrowth

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.job.model_recipe import ModelRecipe, RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.table.spec import TableSpec
    from trilith.worker.learning.grain import Grain
    from trilith.worker.settings import TrainingSettings

# The default batch sizes. A model that updates after every example uses batches only to group its pushes, so they can
# be large. A model that takes one gradient step per batch needs small ones.
_PUSH_EXAMPLES = 1_024
_STEP_EXAMPLES = 64
# The batch size of multi-label models. They update only once per batch, so small batches keep their updates frequent.
_HEADS_EXAMPLES = 32
# The usual batch size of a model with hidden layers and statistics (counts and rates per ID). The statistics tell the
# model about a new ID before its embedding is trained, so large batches lose little quality.
_COUNTED_EXAMPLES = 512
# The longer a model has trained, the less each example changes it, and the larger its batches can be. The batches of a
# model with layers therefore start to double after 2**10 batches, and grow to at most 2**12 examples.
_LAYER_BATCHES_LOG2 = 10
_LAYER_EXAMPLES_LOG2 = 12
# A DeepFM with at least this many IDs per example is "wide". It trains per batch, which is faster than per-example
# updates and almost as accurate.
_WIDE_IDS = 128
# The batches of a wide DeepFM grow from 32 to 256 examples. They start small, because a new model changes quickly.
_WIDE_EXAMPLES = 32
_WIDE_GROWTH = BatchSizeGrowth(after=10, most_doublings=3)
_LARGEST_WIDE_BATCH = _WIDE_EXAMPLES << _WIDE_GROWTH.most_doublings
_WIDE_GRAIN = Decision["Grain"](
    "batch", "the default for a DeepFM with this many IDs", "train.grain"
)
# A model that is updated per example doubles its batch size twice, from 2**16 examples on. That gives most of the gain in
# speed. Larger batches would take more memory while they are prefetched (docs/design/tables.md#row-cache).
_PER_EXAMPLE_GROWTH = BatchSizeGrowth(after=16, most_doublings=2)
# The growth of batches for a model with pair counts (label counts per pair of features). The regression on those counts
# is updated only once per batch, so a new model needs frequent batches. Growth starts after 2**20 examples.
_PAIR_COUNTS_GROWTH = BatchSizeGrowth(after=20, most_doublings=2)
_LOCAL_ONLY = "per-example updates need one local shard"


def decide_training_mode(
    inputs: RecipeInputs,
    recipe: ModelRecipe,
    features: FeatureSpec,
    model: Model,
    shards: Sequence[ShardSpec],
    *,
    is_local: bool,
) -> TrainingMode:
    """Return the mode of a run on these shards. `is_local` means that the job runs in one process."""
    job = inputs.job
    settings = job.settings
    tables = shards[0].tables
    grain = decide_grain(job, recipe, features, tables)
    per_example = trains_per_example(grain.value, len(shards), is_local=is_local)
    updates = Decision("per example" if per_example else "per batch", grain.reason, grain.key)

    if settings.train.batch_size:
        sizes = BatchSizes(settings.train.batch_size, None, "the job sets it")
    else:
        usual = _usual_batches(inputs, recipe, features, tables, grain, per_example=per_example)
        sizes = _adapt_batches(usual, job, features, model)

    # A key with `after` counts transitions, from the item on which a user last acted to the item that is shown.
    counted = () if features.statistics is None else features.statistics.counted
    return TrainingMode(
        updates=updates,
        batch_size=_explain_batch_size(sizes),
        grain=grain.value,
        growth=sizes.growth,
        precision=_decide_precision(job, is_local=is_local),
        counts_transitions=any(key.after for key in counted),
    )


def _usual_batches(
    inputs: RecipeInputs,
    recipe: ModelRecipe,
    features: FeatureSpec,
    tables: Sequence[TableSpec],
    grain: Decision[Grain],
    *,
    per_example: bool,
) -> BatchSizes:
    """Return the default batch size and its growth for this kind of model."""
    job = inputs.job
    settings = job.settings
    first = initial_batch_size(job, recipe)
    growth = task_of(job).presets.growth
    reason = "the default for this model"
    if growth or task_of(job).heads():
        return BatchSizes(first, growth, reason)
    if grain == _WIDE_GRAIN:
        return BatchSizes(_WIDE_EXAMPLES, _WIDE_GROWTH, reason)

    # Large batches do little harm if embeddings are updated after every example. With a label delay, however,
    # the whole batch is predicted before any of those updates.
    has_fresh_embeddings = grain.value == "example" and resolve_delay(job) is None
    if settings.model.has_layers:
        has_slates = recipe.slates.value and features.slate_columns
        if has_fresh_embeddings or (settings.statistics and has_slates):
            values = features.layout.values_per_example
            growth = _layer_growth(
                first, values, is_fast=recipe.fast_layers and has_fresh_embeddings
            )
    elif per_example and _is_batch_size_invariant(inputs, features, tables):
        growth = _PER_EXAMPLE_GROWTH
    elif has_fresh_embeddings and features.pair_counts is not None:
        growth = _PAIR_COUNTS_GROWTH
    return BatchSizes(first, growth, reason)


def _adapt_batches(
    sizes: BatchSizes, job: LoadedJob, features: FeatureSpec, model: Model
) -> BatchSizes:
    """Adapt the default batch sizes to the size of the model's layers, and to a retrieval loss."""
    if job.settings.model.has_layers:
        # A task with its own batch size, such as a feed, needs that size to keep its counts fresh.
        matures = task_of(job).presets.batch_size is None
        sizes = scale_batches(sizes, model, features.layout, matures=matures)

    if features.stride:
        # Only a model with a retrieval loss has a stride. The size counts records, and that loss leaves most of them out.
        negatives_per_record = features.drawn[0] if features.drawn else 0
        records = sizes.size * features.stride * (1 + negatives_per_record)
        sizes = BatchSizes(records, None, sizes.reason)
    return sizes


def _explain_batch_size(sizes: BatchSizes) -> Decision[int]:
    reason = sizes.reason
    if sizes.growth and sizes.growth.largest_size(sizes.size) > sizes.size:
        streams = "long, dense streams" if sizes.growth.density else "long streams"
        reason += f", which grows in {streams}"
    return Decision(sizes.size, reason, "train.batch_size")


def _decide_precision(job: LoadedJob, *, is_local: bool) -> Decision[str]:
    """Return the precision of matrix products. On a cluster, each worker's CPU decides it."""
    precision = Defaults(job).precision
    wanted = precision.value
    if wanted == "float32":
        return precision

    from trilith.model.models import bfloat16

    here = "bfloat16" if bfloat16.is_bfloat16_selected(wanted) else "float32"
    reason = f"bfloat16 on {'AMD ' if wanted == 'auto' else ''}CPUs with AVX-512 BF16"
    return Decision(here if is_local else "per worker", reason, precision.key)


def _layer_growth(first: int, values: int, *, is_fast: bool) -> BatchSizeGrowth:
    """Return how the batches of a model with layers grow.

    first: The initial batch size.
    values: The number of IDs and numbers per example. A batch grows only while its values fit into VALUES_AT_ONCE.
    is_fast: Whether a batch that has grown, but is still below _PUSH_EXAMPLES, doubles once more if it fits.
    """
    # x.bit_length() - 1 is log2(x), rounded down.
    first_log2 = first.bit_length() - 1
    fitting_log2 = (VALUES_AT_ONCE // values).bit_length() - 1
    most_log2 = max(first_log2, min(_LAYER_EXAMPLES_LOG2, fitting_log2))
    doubled_below = min(_PUSH_EXAMPLES, 1 << most_log2) if is_fast else 0
    return BatchSizeGrowth(
        after=first_log2 + _LAYER_BATCHES_LOG2,
        most_doublings=most_log2 - first_log2,
        doubled_below=doubled_below,
    )


def decide_grain(
    job: LoadedJob, recipe: ModelRecipe, features: FeatureSpec, tables: Sequence[TableSpec]
) -> Decision[Grain]:
    """Decide whether a model with these tables updates per example or per batch.

    The result "auto" leaves the choice to the deployment, because per-example updates may need one local shard.
    """
    optimizers = [table.optimizer for table in tables if table.name in features.tables]
    has_fast_layers = recipe.fast_layers and isinstance(job.settings.model, DeepFmModel)
    is_wide = has_fast_layers and features.layout.ids_per_example >= _WIDE_IDS

    grain = _preferred_grain(job, recipe, optimizers, is_wide=is_wide)
    if grain.value != "batch" and has_traits(job.document, "dense step settings"):
        return Decision("batch", "clipping, weight decay and warm-up need batches", "dense")
    return grain


def _preferred_grain(
    job: LoadedJob, recipe: ModelRecipe, optimizers: Sequence[Optimizer], *, is_wide: bool
) -> Decision[Grain]:
    """Return the grain that suits the job and its embedding optimizers, regardless of its `dense` section."""
    settings = job.settings
    defaults = Defaults(job)
    sampling = resolve_negative_sampling(job, recipe)
    # The Kalman filter does not treat an example of weight 100 like 100 examples, so per-example updates would predict
    # several times too high.
    has_heavy_negatives = sampling is not None and sampling.negative_weight > 1
    has_kalman = any(isinstance(optimizer, Kalman) for optimizer in optimizers)

    if has_heavy_negatives and has_kalman and sampling and sampling.correction != "weight":
        reason = "the model was trained with more negatives, so the kept ones are weighted"
        return Decision("batch", reason, "negatives.keep")
    if settings.train.grain:
        return Decision(settings.train.grain, "the job sets it", "train.grain")
    if defaults.supports_per_example and task_of(job).is_feed:
        return Decision("batch", "a feed trains its model together with its counts", "candidates")
    if not defaults.supports_per_example or task_of(job).presets.grain == "batch":
        key = "labels" if settings.labels else "model.kind"
        return Decision("batch", "this model has no per-example updates", key)

    if len(optimizers) != 1:
        return Decision("batch", "per-example updates need exactly one table", "tables")
    if not isinstance(optimizers[0], Kalman):
        if not settings.model.is_linear or defaults.loss.of_numbers:
            return Decision("batch", "per-example updates need the kalman optimizer", "tables")
        return Decision("auto", f"{_LOCAL_ONLY} without kalman", "tables")
    if has_heavy_negatives:
        return Decision("batch", "the negatives are weighted", "negatives.correction")

    # A wide DeepFM trains per batch only if its batches are small, because large ones lose quality. With statistics,
    # small batches would save no time, because each batch must read and update the statistics.
    has_small_batches = (settings.train.batch_size or 0) <= _LARGEST_WIDE_BATCH
    if is_wide and has_small_batches and settings.statistics is None:
        return _WIDE_GRAIN

    if not recipe.rules.updates_shards_per_example:
        return Decision("auto", f"{_LOCAL_ONLY} in an older store", "train.grain")
    if job.document.value_at(("cluster", "staleness")):
        return Decision("auto", f"{_LOCAL_ONLY} with pipelining", "cluster.staleness")
    return Decision("example", "the default for this model", "train.grain")


def initial_batch_size(job: LoadedJob, recipe: ModelRecipe) -> int:
    """Return the batch size at the start of the stream, before scale_batches() adapts it."""
    settings = job.settings
    defaults = Defaults(job)
    train = settings.train
    model = settings.model

    size = train.batch_size or task_of(job).presets.batch_size
    if size:
        return size
    if defaults.loss.heads:
        return _HEADS_EXAMPLES
    if model.has_layers and settings.statistics is not None:
        is_plain = recipe.slates.value is None and defaults.loss.name == LOGISTIC.name
        return _PUSH_EXAMPLES if is_plain and model.by_example else _COUNTED_EXAMPLES

    # `by_example` means that the model supports per-example updates. These keys make it take one step per batch instead.
    asks_for_steps = has_traits(job.document, "train.grain: batch, dense step settings")
    takes_steps = model.has_layers or (asks_for_steps and model.by_example)
    return _STEP_EXAMPLES if takes_steps else _PUSH_EXAMPLES


def batch_size_schedule(train: TrainingSettings, shards: int) -> Callable[[int], int]:
    """Return the function that gives the batch size after a number of records."""
    # _PER_EXAMPLE_GROWTH suits only per-example updates. With the grain "auto", a job that was rescaled to several shards
    # updates per batch instead, so its batches must not grow.
    was_rescaled = train.growth == _PER_EXAMPLE_GROWTH and shards > 1 and train.grain == "auto"
    if train.growth is None or was_rescaled:
        return lambda _: train.batch_size
    return partial(train.growth.size_at, train.batch_size)


def _is_batch_size_invariant(
    inputs: RecipeInputs, features: FeatureSpec, tables: Sequence[TableSpec]
) -> bool:
    """Return whether per-example updates make the same predictions at any batch size."""
    settings = inputs.job.settings
    # Each of these settings adds a step that runs once per batch, which makes predictions depend on the batch size.
    per_batch = (
        settings.calibration,
        inputs.base,
        resolve_delay(inputs.job),
        settings.explode,
        settings.train.replay,
        settings.serve.recommend,
    )
    if any(setting is not None for setting in per_batch):
        return False
    if features.layout.dense_width or features.is_stateful or features.slate_columns:
        return False

    # Expiry and admission use the batch's event time or its random seed, and eviction runs after each batch.
    removes_rows = any(table.has_ttl or table.on_full == "evict" for table in tables)
    admits_all = all(
        isinstance(policy.admission, AdmitAll) for table in tables for policy in table.slots
    )
    return admits_all and not removes_rows
