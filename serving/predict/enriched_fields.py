"""Find the fields that the fast path exchanges with enrichers, which fill in a model's stateful features."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.model.features.counted import CountingEnricher

if TYPE_CHECKING:
    from trilith.model.features import FeatureSpec


class EnrichedFields(NamedTuple):
    """The fields that enrichers read and write, by their indices in the model's layout.

    keys: The fields that are read only by counting enrichers. An ID of the context is passed once.
    repeated: The fields that the other enrichers (histories and attributes) read, the filled fields, and the fields
        that those are computed from. They need a time and their IDs for each candidate.
    filled: The fields whose IDs an enricher writes, with their names.
    """

    keys: list[int]
    repeated: list[int]
    filled: dict[int, str]


def find_enriched_fields(spec: FeatureSpec) -> EnrichedFields:
    keys: set[str] = set()
    repeated: set[str] = set()
    filled: set[str] = set()
    for enricher in spec.enrichers:
        filled.update(enricher.id_columns)
        if isinstance(enricher, CountingEnricher):
            keys.update(enricher.key_features)
        else:
            repeated.update(enricher.key_features)

    repeated |= filled
    for feature in spec.features:
        if feature.name in filled:
            repeated.update(feature.member_names)
    keys -= repeated

    names = spec.layout.field_names
    return EnrichedFields(
        keys=[index for index, name in enumerate(names) if name in keys],
        repeated=[index for index, name in enumerate(names) if name in repeated],
        filled={index: name for index, name in enumerate(names) if name in filled},
    )
