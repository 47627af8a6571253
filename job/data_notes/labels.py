"""Warn about features that read the label."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.recommender.events import EventWeights

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.job.data_notes.preview import DataPreview
    from trilith.model.assemble import ExampleSpec


def check(poll: DataPreview) -> Iterator[str]:
    """Yield a warning for each feature that reads a label, directly or through a computed column."""
    if isinstance(poll.examples.label, EventWeights):
        return  # a recommender has no label, and reads the user and the item in its place
    spec, reported = poll.examples, _label_columns(poll.examples)
    computed = {one.name: tuple(one.of) for one in spec.features.computed}
    for feature in spec.features.features:
        for column in feature.columns:
            for raw in computed.get(column, (column,)):
                label = next((name for name in reported if _holds(raw, name)), None)
                if label is not None:
                    by_way = f"{column}, computed from {raw}" if column in computed else raw
                    yield (
                        f"feature {feature.name} reads {by_way}, {reported[label]}, which is unknown at "
                        "request time: leave it out"
                    )


def _label_columns(spec: ExampleSpec) -> Mapping[str, str]:
    found = dict.fromkeys(spec.label.columns, "the label")
    explode = spec.explode
    if explode is not None:
        items = next(iter(explode.lists.values()))
        marks = [explode.positive_in, explode.positive_at, explode.label_after and items]
        marks += [explode.lists.get(name) for name in spec.label.columns]
        for name in marks:
            # An exploded list of the same name hides the column, so examples see only the item's value.
            if name and name not in explode.lists:
                found.setdefault(name, "the source of the label")
    return found


def _holds(column: str, label: str) -> bool:
    return label == column or label.startswith(f"{column}.")
