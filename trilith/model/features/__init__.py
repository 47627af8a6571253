"""Convert raw columns to feature IDs and dense inputs, identically in training and serving.

Interface: `FeatureSpec`, `FeatureLayout`, `enricher.Enricher`, and the registries `KINDS` and `ENRICHERS`.
"""

from typing import TYPE_CHECKING

from trilith.model.features.attribute_lists import AttributeLists
from trilith.model.features.attributes import Attributes
from trilith.model.features.categorical import Categorical, IdSequence, MultiValued
from trilith.model.features.clock import DayOfWeek, HourOfDay
from trilith.model.features.cross import Cross
from trilith.model.features.feature import (
    DenseFeature,
    Feature,
    FidFeature,
    ValueFeature,
)
from trilith.model.features.history import Histories, History
from trilith.model.features.layout import FeatureLayout, FidField
from trilith.model.features.numeric import Bucketised, Numeric
from trilith.model.features.spec import (
    FeatureSpec,
    describe_features,
)
from trilith.model.features.vector import EncodedText, StoredVectors, Vector

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.model.features.enricher import Enricher

__all__ = [
    "ENRICHERS",
    "KINDS",
    "Bucketised",
    "Categorical",
    "Cross",
    "DayOfWeek",
    "DenseFeature",
    "Feature",
    "FeatureLayout",
    "FeatureSpec",
    "FidFeature",
    "FidField",
    "Histories",
    "History",
    "HourOfDay",
    "IdSequence",
    "MultiValued",
    "Numeric",
    "ValueFeature",
    "describe_features",
]

# By name, in the order of docs/reference/job-file.md.
KINDS: Mapping[str, type[Feature]] = {
    cls.kind: cls
    for cls in (
        Categorical,
        MultiValued,
        IdSequence,
        Bucketised,
        Cross,
        History,
        HourOfDay,
        DayOfWeek,
        Numeric,
        Vector,
        EncodedText,
    )
}

# Each creates an enricher from (spec, expires=...), which is used if it has features. They run in this order.
# Attributes come first, because the others may use them as keys.
ENRICHERS: tuple[Callable[..., Enricher], ...] = (
    Attributes.from_spec,
    AttributeLists.from_spec,
    StoredVectors.from_spec,
    Histories.from_spec,
)
