"""The job file sections model, tables, dense, base and calibration."""

import difflib
import inspect
from dataclasses import Field
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Discriminator, PlainValidator, WithJsonSchema
from pydantic_core import PydanticCustomError

from trilith.base.errors import OptimizerSettingError, SpecError
from trilith.base.section import Duration, Text, bounded, key, section
from trilith.job.schema.section import PydanticSection
from trilith.model.models import MODELS
from trilith.ps.optimizers import OPTIMIZERS, Optimizer, configurable_fields, optimizer_from_mapping
from trilith.ps.table.spec import ServedAs

if TYPE_CHECKING:
    from trilith.model.models.options import ModelOptions

    ModelSection = ModelOptions
else:
    ModelSection = Annotated[reduce(or_, MODELS.values()), Discriminator("kind")]


def _setting_schema(setting: Field[Any]) -> dict[str, Any]:
    return {
        "type": "boolean" if isinstance(setting.default, bool) else "number",
        "default": setting.default,
        "description": setting.metadata["description"],
        "examples": setting.metadata["examples"],
    }


def _optimizer_schema() -> dict[str, Any]:
    return {
        "oneOf": [
            {
                "type": "object",
                "title": optimizer.name,
                "description": inspect.getdoc(optimizer),
                "properties": {
                    "kind": {"const": optimizer.name},
                    **{
                        name: _setting_schema(key)
                        for name, key in configurable_fields(optimizer).items()
                    },
                },
                "required": ["kind"],
                "additionalProperties": False,
            }
            for optimizer in OPTIMIZERS.values()
        ]
    }


def _optimizer_hint(kind: str, wrong_key: str | None) -> str:
    """Suggest the nearest key, or the nearest kind if the kind is unknown. Return "" if none is close.

    If the unknown word resembles a key of the `dense` section, that key is suggested instead.
    """
    is_known_kind = kind in OPTIMIZERS
    allowed = configurable_fields(OPTIMIZERS[kind]) if is_known_kind else OPTIMIZERS
    word = wrong_key if is_known_kind else kind

    dense_keys = difflib.get_close_matches(str(word), configurable_fields(DenseSection), n=1)
    if dense_keys and word not in allowed:
        return f"; for the dense weights, set dense.{dense_keys[0]}"

    nearest = difflib.get_close_matches(str(word), [*allowed], n=1)
    return f"; did you mean {nearest[0]!r}?" if nearest and nearest[0] != word else ""


def _read_optimizer(value: Any) -> Optimizer:
    """Build an optimizer from a mapping. Raises PydanticCustomError with the offending key."""
    if not isinstance(value, dict):
        raise PydanticCustomError(
            "optimizer", "it should be a mapping such as {{kind: adagrad, learning_rate: 0.05}}"
        )
    try:
        return optimizer_from_mapping(value)
    except SpecError as error:
        text = str(error)
        keys = error.keys if isinstance(error, OptimizerSettingError) else ()
        wrong_key = next((key for key in value if key in keys), None)
        hint = _optimizer_hint(str(value.get("kind")), wrong_key)
        raise PydanticCustomError(
            "whole_message", "{text}{hint}", {"text": text, "hint": hint, "key": wrong_key}
        ) from error


OptimizerSetting = Annotated[
    Optimizer, PlainValidator(_read_optimizer), WithJsonSchema(_optimizer_schema())
]


@section
class InitializerSection:
    """The initial weights of a new embedding."""

    kind: Literal["normal", "uniform", "zeros"] = key("Initial distribution.", "uniform")
    scale: float | None = key(
        "Standard deviation for normal, or maximum absolute value for uniform. It may be null only for "
        "zeros.",
        0.05,
        gt=0,
        le=1_000,
        default=None,
    )


def _optimizer_field() -> Any:
    return key(
        "Optimizer and its settings. If null, embeddings of single-label logistic, fm and deepfm "
        "models use kalman, those of a new PyTorch module use split_adagrad, the layers of a new deepfm with one "
        "binary label use adam unless the job has a label delay or `join`, and all other weights use adagrad.",
        {"kind": "adagrad", "learning_rate": 0.1},
        default=None,
    )


@section
class TableSection:
    """An embedding table, whose embeddings share one size, optimizer and initializer."""

    optimizer: OptimizerSetting | None = _optimizer_field()
    initializer: InitializerSection | None = key(
        "Initial weights of a new embedding. If null, they are zeros for logistic regression, and "
        "otherwise normal with scale 0.01.",
        {"kind": "normal", "scale": 0.05},
        default=None,
    )
    capacity_rows: int | None = key(
        "Maximum number of embeddings in the table, over all shards. If null, only memory limits it.",
        50_000_000,
        ge=1,
        le=1 << 38,
        default=None,
    )
    on_full: Literal["error", "evict"] | None = key(
        "What to do when the table reaches capacity_rows: stop with an error, or evict the least "
        "valuable embeddings. evict also applies at the memory limit of a shard. null: evict, unless "
        "`train.on_full` is refuse or an earlier release created the model.",
        "error",
        default=None,
    )
    remembered_fids: int | None = key(
        "Number of not yet admitted IDs whose occurrences can be counted at once, at 32 bytes each. If "
        "null, the filter starts at 131,072 IDs and grows to about a million as it rejects more.",
        10_000_000,
        ge=1,
        le=1 << 30,
        default=None,
    )
    admission_window_s: Duration | None = key(
        "How long an occurrence counts toward an ID's admission, in event time. At least 2s. If null, "
        "occurrences do not expire.",
        "7d",
        name="admission_window",
        default=None,
    )
    served_as: ServedAs = key(
        "Precision of the embeddings in serving replicas; training always uses float32. int8 has one "
        "scale per embedding and takes about a third of the memory. float16 and q2.13 take half. q2.13 "
        "rounds stochastically and is limited to -4 to 4. An embedding takes at least 4 bytes.",
        "int8",
        default="float32",
    )
    dim: int | None = key(
        "Size of this table's embeddings, for the model kinds dcn and torch. If null, it is `model.dim`. "
        "A job of tables alone must set it.",
        64,
        ge=1,
        le=4_096,
        default=None,
    )


@section
class DenseSection:
    """Settings for the dense weights: biases, weights of numeric features, and layers."""

    optimizer: OptimizerSetting | None = _optimizer_field()
    clip_norm: float | None = key(
        "Maximum global L2 norm of a batch's dense gradients.", 1.0, gt=0, le=1e15, default=None
    )
    weight_decay: float = key("Weight decay, as in AdamW.", 0.01, ge=0, le=1_000, default=0.0)
    warm_up_steps: int = key(
        "Batches over which the learning rate rises linearly.", 100, ge=0, le=1_000_000, default=0
    )


class BaseSection(PydanticSection):
    """A frozen base model trained by another job, such as a batch job. This job adds its own logits to those
    of the base model's newest snapshot, and switches to newer snapshots as they appear.
    """

    job: Text = key(
        "Job file of the base model, relative to this file. This job must have all of the base model's "
        "features, and may add more.",
        "weekly.yaml",
    )
    store: Text | None = key(
        "Checkpoint store of the base model. If null, the store in its job file is used.",
        "s3://bucket/weekly",
        default=None,
        repr=False,
    )
    look_every: Duration = key("Interval between checks for a new snapshot.", "1m", default=10.0)


class CalibrationSection(PydanticSection):
    """Online Platt scaling, which fits an offset and a slope to the log-odds of each segment."""

    by: Text | None = key(
        "Categorical feature whose values define the calibration segments. If null, there is a single "
        "segment.",
        "device",
        default=None,
    )
    values: tuple[str | Annotated[int, bounded(ge=-(1 << 63), lt=1 << 64)], ...] = key(
        "Values of `by` that each get their own segment. All other values share one segment.",
        ["phone", "tablet", "web"],
        max_length=10_000,
        default=(),
    )
    memory: float = key(
        "Number of recent positives per segment that calibration is based on. Smaller values follow "
        "shifts faster, but are noisier.",
        5_000,
        ge=100,
        le=1_000_000,
        default=500.0,
    )
