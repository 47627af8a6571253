"""The sections of a job file about the model: model, tables, dense, base, calibration."""

import difflib
import inspect
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    Discriminator,
    PlainValidator,
    WithJsonSchema,
)
from pydantic_core import PydanticCustomError

from trilith.base.errors import SpecError
from trilith.base.section import Duration, Text, bounded, key, section
from trilith.job.section import Section
from trilith.model.models import MODELS
from trilith.ps.optimizers import OPTIMIZERS, Optimizer, optimizer_from_mapping, settings_of
from trilith.ps.table.spec import ServedAs

if TYPE_CHECKING:
    from trilith.model.models.options import ModelOptions

    ModelSection = ModelOptions
else:
    ModelSection = Annotated[reduce(or_, MODELS.values()), Discriminator("kind")]

# What each setting of an optimizer means, whichever has it, and an example.
_OPTIMIZER_SETTINGS: dict[str, tuple[str, float | bool]] = {
    "variance": (
        "How much log-odds vary before anything is known, over all features: the higher, the larger steps.",
        1.0,
    ),
    "interaction": ("The same for what pairs of features add.", 1.0),
    "forgetting": ("How much an occurrence makes a weight unsure again; 0: nothing does.", 0.1),
    "redundancy": ("How much faster weights become sure for each further feature.", 0.0),
    "gain_rate": ("How fast the gain of each feature adapts, learning by example; 0: not.", 1e-3),
    "learning_rate": ("Size of a step.", 0.1),
    "initial_accumulator": (
        "What the sum of squared gradients starts at; the higher, the smaller the first steps.",
        1.0,
    ),
    "epsilon": ("Added to what a step is divided by.", 1e-6),
    "beta1": ("Share of the mean gradient that stays at each update.", 0.8),
    "beta2": ("Share of the mean squared gradient that stays at each update.", 0.99),
    "momentum": ("Share of the last step that is added to the next.", 0.5),
    "nesterov": ("Whether the gradient is taken where momentum leads.", True),
    "alpha": ("Size of a step: the learning rate.", 0.1),
    "beta": ("The higher, the smaller the first steps.", 0.5),
    "l1": ("L1 penalty; weights that matter little become 0.", 0.5),
    "l2": ("L2 penalty; weights stay smaller.", 0.1),
    "group_l21": ("Penalty on whole rows; those that matter little become 0.", 0.01),
}


def _setting_schema(name: str, default: object) -> dict[str, Any]:
    description, example = _OPTIMIZER_SETTINGS[name]
    return {
        "type": "boolean" if isinstance(default, bool) else "number",
        "default": default,
        "description": description,
        "examples": [example],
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
                        name: _setting_schema(name, default)
                        for name, default in settings_of(optimizer).items()
                    },
                },
                "required": ["kind"],
                "additionalProperties": False,
            }
            for optimizer in OPTIMIZERS.values()
        ]
    }


def _read_optimizer(value: Any) -> Optimizer:
    """An optimizer from its mapping. The PydanticCustomError it raises names the wrong key."""
    if not isinstance(value, dict):
        raise PydanticCustomError(
            "optimizer", "it should be a mapping such as {{kind: adagrad, learning_rate: 0.05}}"
        )
    try:
        return optimizer_from_mapping(value)
    except SpecError as error:
        text = str(error)
        wrong_key = next((key for key in value if f" {key} " in text or f"'{key}'" in text), None)
        kind = str(value.get("kind"))
        is_known = kind in OPTIMIZERS
        known = settings_of(OPTIMIZERS[kind]) if is_known else OPTIMIZERS
        wrong = wrong_key if is_known else kind
        nearest = difflib.get_close_matches(str(wrong), [*known], 1)
        hint = f"; did you mean {nearest[0]!r}?" if nearest and nearest[0] != wrong else ""
        raise PydanticCustomError(
            "whole_message", "{text}{hint}", {"text": text, "hint": hint, "key": wrong_key}
        ) from error


OptimizerSetting = Annotated[
    Optimizer, PlainValidator(_read_optimizer), WithJsonSchema(_optimizer_schema())
]


@section
class InitializerSection:
    """The weights of a new row."""

    kind: Literal["normal", "uniform", "zeros"] = key("How they are drawn.", "uniform")
    scale: float | None = key(
        "Standard deviation of normal, largest weight of uniform. null: only with zeros.",
        0.05,
        gt=0,
        le=1_000,
        default=None,
    )


def _optimizer_key() -> Any:
    return key(
        "How weights move. null: ftrl with alpha 0.1 for logistic regression, else adagrad.",
        {"kind": "adagrad", "learning_rate": 0.1},
        default=None,
    )


@section
class TableSection:
    """Rows with one optimizer and one initializer."""

    optimizer: OptimizerSetting | None = _optimizer_key()
    initializer: InitializerSection | None = key(
        "The weights of a new row. null: zeros for logistic regression, else normal with scale 0.01.",
        {"kind": "normal", "scale": 0.05},
        default=None,
    )
    capacity_rows: int | None = key(
        "Rows of the whole table, over all shards. null: no limit but memory.",
        50_000_000,
        ge=1,
        le=1 << 38,
        default=None,
    )
    on_full: Literal["error", "evict"] = key(
        "At capacity_rows: stop with an error, or free the rows that were not seen for longest.",
        "evict",
        default="error",
    )
    remembered_fids: int | None = key(
        "Ids without a row that admission counts at once, at 32 bytes each. null: about a million.",
        10_000_000,
        ge=1,
        le=1 << 30,
        default=None,
    )
    admission_window_s: Duration | None = key(
        "Event time after which admission forgets an occurrence; at least 2s. null: never by time.",
        "7d",
        name="admission_window",
        default=None,
    )
    served_as: ServedAs = key(
        "How replicas keep the weights of a row. int8 takes about a third of the memory, with a scale for each row; float16 "
        "and q2.13 half. q2.13 rounds at random and holds weights between -4 and 4. Weights take 4 bytes at least. Training "
        "keeps float32.",
        "int8",
        default="float32",
    )


@section
class DenseSection:
    """The dense variables: biases, weights of numeric features, layers."""

    optimizer: OptimizerSetting | None = _optimizer_key()


class BaseSection(Section):
    """A model that another job learns, in batches say. The newest snapshot of its store is used as it is, and replaced when there is
    a newer one; this job learns what is to be added to it.
    """

    job: Text = key(
        "The other job's file, relative to this one. This job has all of its features, and may have more.",
        "weekly.yaml",
    )
    store: Text | None = key(
        "Its store, instead of the one in its file.", "s3://bucket/weekly", default=None, repr=False
    )
    look_every: Duration = key("How often a newer snapshot is looked for.", "1m", default=10.0)


class CalibrationSection(Section):
    """Platt scaling, learned online: an offset and a slope for the log-odds of each segment."""

    by: Text | None = key(
        "Categorical feature whose values are the segments. null: all predictions are one segment.",
        "device",
        default=None,
    )
    values: tuple[str | Annotated[int, bounded(ge=-(1 << 63), lt=1 << 64)], ...] = key(
        "Its values that are calibrated by themselves; all others share a segment.",
        ["phone", "tablet", "web"],
        max_length=10_000,
        default=(),
    )
    memory: float = key(
        "Positives of a segment after which the past fades: fewer follow a shift faster, and are less exact.",
        5_000,
        ge=100,
        le=1_000_000,
        default=500.0,
    )
