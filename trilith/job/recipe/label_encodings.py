"""Decide how each binary label column spells its two classes, such as 0/1, -1/1 or 1/2."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import islice
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.errors import JobFileError
from trilith.job.model_recipe import Decision
from trilith.job.schema.event_source import FilesSource
from trilith.model.features.rows import InputRows
from trilith.model.labeling.labels import FROM_ONE, STANDARD, USUAL_ENCODING, infer_label_encoding
from trilith.model.loss import LOSSES

if TYPE_CHECKING:
    from trilith.job.model_recipe import RecipeInputs
    from trilith.model.features import FeatureSpec

# The most chunks that are read to confirm the encoding 1/2. A chunk has about 8,000 records.
_CHUNKS = 128
_CHUNKS_PER_FILE = 32


def decide_label_encodings(
    inputs: RecipeInputs, features: FeatureSpec
) -> Decision[dict[str, str] | None]:
    """Return the stored encodings of the binary labels, or for a new model those of its first records."""
    stored: dict[str, str] = {}
    if inputs.stored is not None:
        stored = inputs.stored.labels.value or {}

    encodings: dict[str, str] = {}
    for label in inputs.job.settings.label_sections:
        if label.positive_if or LOSSES[label.loss].of_numbers:
            continue
        encodings |= _choose_encoding(inputs, features, label.column, stored.get(label.column))

    are_usual = all(encoding == USUAL_ENCODING for encoding in encodings.values())
    reason = "" if are_usual else "negative/positive, as first read"
    return Decision(encodings or None, reason, "label.positive_if")


def _choose_encoding(
    inputs: RecipeInputs, features: FeatureSpec, name: str, stored: str | None
) -> dict[str, str]:
    """Return {name: encoding} for a label column, or {} if it is undecided. `stored` is its stored encoding, if any."""
    is_resumed = not inputs.is_new
    if is_resumed:
        return {} if stored is None else {name: stored}

    inferred = _infer_encoding(inputs, features, name)
    if stored is None:
        return inferred

    # This is a warm start: a new model that starts from a stored one, but has its own data, which decides. If that data
    # shows no encoding, an unusual stored one stays, but 0/1 and -1/1 (STANDARD) both remain possible.
    fallback = {} if stored in STANDARD else {name: stored}
    return fallback | inferred


def _infer_encoding(inputs: RecipeInputs, features: FeatureSpec, name: str) -> dict[str, str]:
    """Return {name: encoding} for a label column, or {} if the encoding cannot be seen yet."""
    settings = inputs.job.settings
    joined = settings.join.labels.get(name) if settings.join else None
    if joined and joined.value in ("occurred", "ignored") and not settings.stages:
        return {name: USUAL_ENCODING}

    # Reading the first records of a remote stream would delay every start.
    is_cheap = isinstance(settings.source, FilesSource) and not settings.stages
    is_raw_column = not settings.explode and name not in (settings.computed or ())
    if not (inputs.data and is_cheap and is_raw_column):
        return {}

    encoding: dict[str, str] = {}
    chunks = inputs.data.first_chunks([name], _CHUNKS_PER_FILE, is_unsorted=True)
    with suppress(JobFileError), closing(chunks):  # a feed's label is optional
        for records in islice(chunks, _CHUNKS):
            rows = InputRows(records, np.empty(0, np.int64), features.missing)
            of_chunk = infer_label_encoding(rows, name)
            encoding |= of_chunk
            # Clicks that come first, with some double clicks, look like 1/2 until a 0 follows.
            # A file that is sorted by label shows no encoding until its second class begins.
            # So read on while the encoding is unknown or 1/2 (FROM_ONE).
            if of_chunk.get(name, FROM_ONE) != FROM_ONE:
                break
    return encoding
