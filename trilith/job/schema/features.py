"""The job file's features section, which maps raw columns to ID features and dense inputs."""

from dataclasses import fields
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, get_type_hints

from pydantic import Discriminator, create_model

from trilith.base.section import Duration, Name, Text, bounded, key, section
from trilith.job.schema.section import PydanticSection
from trilith.model.features import KINDS, Feature, FidFeature, ValueFeature


def _column_field() -> Any:
    return key(
        "Input column of the feature. If null, the column with the feature's name is used.",
        "user_country",
        min_length=1,
        default=None,
    )


def _keep_names_field() -> Any:
    return key(
        "Whether to store each ID's original string (up to 8,303 bytes), so that explain, inspect and "
        "export can show it. A short string takes about 80 bytes, also in each replica.",
        True,
        default=False,
    )


# A range that fits into float32.
_Number = Annotated[float, bounded(ge=-1e30, le=1e30)]


def _in_requests_field() -> Any:
    return key(
        "Fixed value to use for this feature at inference time, whatever the request contains. Use it "
        "to remove position bias: train on the logged position, and score all candidates at the same "
        "one. If null, the request's value is used.",
        1,
        "top",
        default=None,
    )


@section
class Admission:
    """The rule for when a new ID gets its own embedding. Set exactly one of the two keys."""

    after: int | None = key(
        "Occurrences needed for an embedding.", 3, ge=1, le=65_535, default=None
    )
    probability: float | None = key(
        "Chance of admission per occurrence.", 0.1, gt=0, le=1, default=None
    )


class FeatureSection(PydanticSection):
    """Keys shared by all features. Each kind adds the settings of its class in trilith.model.features."""

    # Whether another setting adds the feature, so that the job file does not list it.
    is_added: ClassVar[bool] = False

    name: Name = key("Feature name, which identifies it in checkpoints.", "country")

    if TYPE_CHECKING:
        kind: str

    def to_feature(self, slot: int = 0, *, is_unscaled: bool = False) -> Feature:
        """Build the feature from this section. Set `is_unscaled` if the model was trained on raw values."""
        feature_type = KINDS[self.kind]
        settings = {
            name: getattr(self, name)
            for name in _fields_by_name(feature_type)
            if name in type(self).model_fields
        }
        if "column" in settings:
            settings["column"] = settings["column"] or self.name
        if "slot" in settings:
            settings["slot"] = slot
        return feature_type.from_settings(settings, is_unscaled=is_unscaled)


class FidFeatureSection(FeatureSection):
    """Keys shared by all features that have embeddings."""

    slot: int | None = key(
        "Number of the feature's ID namespace. Features with the same slot share embeddings, ttl, "
        "admission and learning_rate; set those on only one of them. If null, the feature's position "
        "in the list (from 1) is used, and the store remembers it.",
        7,
        ge=0,
        le=65_535,
        default=None,
    )
    table: Name = key("Embedding table of this feature.", "users", default="default")
    ttl: Duration | None = key(
        "How long an ID may go unseen, in event time, before its embedding expires. At least 1s. If "
        "null, embeddings never expire.",
        "90d",
        default=None,
    )
    admission: Admission | None = key(
        "When a new ID gets an embedding. If null, at once.", {"after": 3}, default=None
    )
    learning_rate: float | None = key(
        "Learning rate for this feature (alpha for ftrl). If null, the rate of the table's optimizer "
        "is used. 0 freezes the feature's embeddings and linear weights.",
        0.01,
        ge=0,
        le=1e6,
        default=None,
    )


@section
class ComputedSection:
    """A column that a Python function computes from other columns, identically in training and serving."""

    function: str = key(
        "Python function, as MODULE:NAME. The module may be next to the job file. The function takes "
        "whole columns and returns one column.",
        "shop_features:price_band",
        pattern=r"^[\w.]+:[\w.]+$",
    )
    of: dict[str, Literal["number", "text", "numbers", "texts"]] = key(
        "Input columns and their types, in argument order. number is passed as a NumPy float array "
        "(NaN if missing, times as Unix seconds), and text as a list of strings (None if missing). "
        "numbers and texts are passed as one list per record.",
        {"price": "number", "category": "text"},
        min_length=1,
    )


def _fields_by_name(feature: type[Feature]) -> dict[str, Any]:
    feature_type: Any = feature
    return {field.name: field for field in fields(feature_type)}


def make_feature_section(feature: type[Feature]) -> type[FeatureSection]:
    """Generate the job file section for a feature class from its settings."""
    hints = get_type_hints(feature, include_extras=True)
    # create_model() takes each key as (type, field), where `...` makes the key required.
    keys: dict[str, Any] = {"kind": (Literal[feature.kind], ...)}
    for name, setting in _fields_by_name(feature).items():
        if name == "column":
            keys[name] = (str | None, _column_field())
            keys["in_requests"] = (_Number | Text | None, _in_requests_field())
            if issubclass(feature, ValueFeature):
                keys["keep_names"] = (bool, _keep_names_field())
        elif setting.metadata:  # the field was declared with key()
            keys[name] = (hints[name], setting)

    has_slot = issubclass(feature, FidFeature) and feature.has_own_rows
    return create_model(
        f"{feature.__name__}Feature",
        __base__=FidFeatureSection if has_slot else FeatureSection,
        __doc__=feature.__doc__,
        __module__=__name__,
        **keys,
    )


_SECTIONS = [make_feature_section(feature) for feature in KINDS.values()]
# Pickle looks up these generated classes by name.
globals().update({section.__name__: section for section in _SECTIONS})
if TYPE_CHECKING:
    AnyFeature = FeatureSection
else:
    # This is the union of all sections, of which `kind` selects one.
    AnyFeature = Annotated[reduce(or_, _SECTIONS), Discriminator("kind")]
