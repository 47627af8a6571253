"""The features section of a job file: how raw columns become slots and dense inputs."""

from dataclasses import fields
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_type_hints

from pydantic import Discriminator, create_model

from trilith.base.section import Duration, Name, Text, bounded, key, section
from trilith.job.section import Section
from trilith.model.features import KINDS, Feature, FidFeature, ValueFeature


def _column_key() -> Any:
    return key(
        "Column that it reads. null: the one with the feature's name.",
        "user_country",
        min_length=1,
        default=None,
    )


def _keep_names_key() -> Any:
    return key(
        "Keep the text of each id as long as its row, up to 8,303 bytes, so that explain, inspect and "
        "export can name it. A short one takes about 80 bytes, in replicas as well.",
        True,
        default=False,
    )


# What float32 can hold.
_Number = Annotated[float, bounded(ge=-1e30, le=1e30)]


def _in_requests_key() -> Any:
    return key(
        "Value that all candidates of a request have, whatever it carries: for what was true of the moment alone, such as the position "
        "at which an item was shown. The model learns what the position does, and its own order is not that of the page. null: what "
        "the request carries.",
        1,
        "top",
        default=None,
    )


@section
class Admission:
    """Which new ids get a row. Give one of the two keys."""

    after: int | None = key(
        "At its so many-th occurrence, an id does.", 3, ge=1, le=65_535, default=None
    )
    probability: float | None = key(
        "At each occurrence, with this probability.", 0.1, gt=0, le=1, default=None
    )


class FeatureSection(Section):
    """Keys of all features; the others are those of their classes in trilith.model.features."""

    name: Name = key("Name of the feature, by which a store remembers it.", "country")

    if TYPE_CHECKING:
        kind: str

    def feature(self, slot: int = 0, *, is_unscaled: bool = False) -> Feature:
        """The feature in a slot. is_unscaled: a store has learned its numbers as they are. Raises FeatureError."""
        made = KINDS[self.kind]
        given = {
            one: getattr(self, one) for one in _settings(made) if one in type(self).model_fields
        }
        if "column" in given:
            given["column"] = given["column"] or self.name
        if "slot" in given:
            given["slot"] = slot
        return made.of_job(given, is_unscaled=is_unscaled)


class FidFeatureSection(FeatureSection):
    """Keys of all features that have rows."""

    slot: int | None = key(
        "Number of the feature in its ids. Features with the same slot share rows, ttl, "
        "admission and learning_rate, which are set in one of them. null: its place in the list, from 1; "
        "a store remembers it.",
        7,
        ge=0,
        le=65_535,
        default=None,
    )
    table: Name = key("Table that its rows are in.", "users", default="default")
    ttl: Duration | None = key(
        "Event time after which an unseen id loses its row; at least 1s. null: never.",
        "90d",
        default=None,
    )
    admission: Admission | None = key(
        "Which new ids get a row. null: all.", {"after": 3}, default=None
    )
    learning_rate: float | None = key(
        "Instead of the learning_rate of the table's optimizer (alpha of ftrl). null: the table's.",
        0.01,
        ge=1e-9,
        le=1e6,
        default=None,
    )


@section
class ComputedSection:
    """A column that a Python function computes of others, the same in training and in serving."""

    function: str = key(
        "MODULE:NAME of a function, which may lie beside the job file. It is given whole columns and returns one.",
        "shop_features:price_band",
        pattern=r"^[\w.]+:[\w.]+$",
    )
    of: dict[str, Literal["number", "text", "numbers", "texts"]] = key(
        "The columns it is given, in order: a number as a NumPy array of floats, NaN where there is none, a time as seconds "
        "since 1970; a text as a list, with None; numbers and texts as a list for each record, for columns that hold several.",
        {"price": "number", "category": "text"},
        min_length=1,
    )


def _settings(feature: type[Feature]) -> dict[str, Any]:
    """The fields of a kind of feature, by name."""
    made: Any = feature
    return {one.name: one for one in fields(made)}


def section_of(feature: type[Feature]) -> type[FeatureSection]:
    """The section of a kind of feature, whose keys are its settings."""
    hints = get_type_hints(feature, include_extras=True)
    keys: dict[str, Any] = {"kind": (Literal[feature.kind], ...)}
    for name, setting in _settings(feature).items():
        if name == "column":
            keys[name] = (str | None, _column_key())
            keys["in_requests"] = (_Number | Text | None, _in_requests_key())
            if issubclass(feature, ValueFeature):
                keys["keep_names"] = (bool, _keep_names_key())
        elif setting.metadata:
            keys[name] = (hints[name], setting)
    has_slot = issubclass(feature, FidFeature) and feature.has_own_rows
    return create_model(
        f"{feature.__name__}Feature",
        __base__=FidFeatureSection if has_slot else FeatureSection,
        __doc__=feature.__doc__,
        __module__=__name__,
        **keys,
    )


_SECTIONS = [section_of(feature) for feature in KINDS.values()]
# Jobs are pickled, with their classes by name.
globals().update({section.__name__: section for section in _SECTIONS})
if TYPE_CHECKING:
    AnyFeature = FeatureSection
else:
    AnyFeature = Annotated[reduce(or_, _SECTIONS), Discriminator("kind")]
