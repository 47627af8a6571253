"""Whether a feature reads what it is to predict."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.job.data_notes.glance import Glance
    from trilith.model.assemble import ExampleSpec


def check(glance: Glance) -> Iterator[str]:
    """Features, and computed columns that features read, of which no request can know the value."""
    spec, told = glance.examples, _label_columns(glance.examples)
    computed = {one.name: tuple(one.of) for one in spec.features.computed}
    for feature in spec.features.features:
        for column in feature.columns:
            for raw in computed.get(column, (column,)):
                label = next((name for name in told if _holds(raw, name)), None)
                if label is not None:
                    by_way = f"{column}, which is computed of {raw}" if column in computed else raw
                    yield (
                        f"feature {feature.name} reads {by_way}, {told[label]}, which no request can know: leave it out"
                    )


def _label_columns(spec: ExampleSpec) -> Mapping[str, str]:
    """The columns that tell what came of an example, and what each is."""
    found = dict.fromkeys(spec.label.columns, "the label")
    explode = spec.explode
    if explode is not None:
        items = next(iter(explode.lists.values()))
        marks = [explode.positive_in, explode.positive_at, explode.label_after and items]
        marks += [explode.lists.get(name) for name in spec.label.columns]
        for name in marks:
            # A list of that name hides it: examples have one value each, without what came of it.
            if name and name not in explode.lists:
                found.setdefault(name, "of which the label is made")
    return found


def _holds(column: str, label: str) -> bool:
    """Whether a column is that of the label, or an object in which it lies."""
    return label == column or label.startswith(f"{column}.")
