"""Resolve the labels that a job sets or implies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.schema.problems import did_you_mean
from trilith.model.assembly.explode import LABEL
from trilith.model.labeling.heads import Head, HeadLabels
from trilith.model.labeling.labels import LabelSpec
from trilith.model.loss import LOSSES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.schema.job_file import LoadedJob

# The default label column by source format. Ratings have none, because the job must define positives.
_LABELS: Mapping[str, str] = {
    "criteo": "label",
    "avazu": "click",
    "synthetic": "click",
    "synthetic-wide": "click",
}


def model_heads(job: LoadedJob) -> tuple[Head, ...]:
    """Return the heads of a multi-label model, or () for a single label. Raises JobFileError."""
    sections = job.settings.labels or ()
    names = [section.name or section.column for section in sections]
    binary = [
        name for index, name in enumerate(names) if not LOSSES[sections[index].loss].of_numbers
    ]

    heads = []
    for place, section in enumerate(sections):
        is_repeated = names[place] in names[:place]
        if is_repeated:
            problem = f"found {names[place]} twice; give every label a name of its own"
            job.reject(("labels", place, "name"), problem)

        # Follow `given` from this label to one that has no condition. `chain` has the indices of these labels.
        chain = [place]
        while (condition := sections[chain[-1]].given) is not None:
            path = ("labels", chain[-1], "given")
            if condition not in binary:
                hint = f"{did_you_mean(condition, binary)}; allowed: {', '.join(binary) or 'none'}"
                job.reject(path, f"found {condition}, which is not a binary label{hint}")
            if names.index(condition) in chain:
                cycle = " given ".join([*(names[index] for index in chain), condition])
                job.reject(path, f"the conditions form a cycle ({cycle}); remove one of them")
            chain.append(names.index(condition))
        conditions = tuple(chain[1:])
        heads.append(Head(names[place], LOSSES[section.loss], section.weight, conditions))

    if heads and heads[0].conditions:
        root = names[heads[0].conditions[-1]]
        job.reject(
            ("labels", 0, "given"), f"the first label cannot have a condition; list {root} first"
        )
    return tuple(heads)


def resolve_label(job: LoadedJob) -> LabelSpec | HeadLabels:
    """Return the labels set by the job or implied by its source format. Raises JobFileError if none."""
    if job.settings.labels is not None:
        return _head_labels(job)
    section = job.settings.label
    if section is not None:
        return LabelSpec(section.column, section.positive_if, LOSSES[section.loss])

    explode = job.settings.explode
    explode_makes_label = explode is not None and (
        explode.positive_in or explode.positive_at or explode.label_after
    )
    if explode_makes_label or job.settings.drawn_negatives:
        return LabelSpec(LABEL)

    column = _LABELS.get(job.settings.source.format)
    if column is None:
        job.reject(
            ("label",),
            "is missing; name a column that holds 0 and 1 (label: {column: clicked}), or a numeric "
            'column and a rule (label: {column: rating, positive_if: ">= 4"}). If every record is '
            "a positive, set negatives: {draw: {columns: [ITEM]}} instead",
        )
    return LabelSpec(column)


def _head_labels(job: LoadedJob) -> HeadLabels:
    settings = job.settings
    heads = model_heads(job)
    specs = []
    for place, section in enumerate(settings.labels or ()):
        with job.located_at("labels", place):
            specs.append(LabelSpec(section.column, section.positive_if, heads[place].loss))
    return HeadLabels(heads, specs)
