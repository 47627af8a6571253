"""Infer slates that have no ID from the order of the records (docs/design/sources.md#slates).

A rule joins nearby records that share the value of one column. The best rule joins the most records beyond chance.
An array of `slates` gives, for each record, the index of the first record of its slate. For example,
[0, 0, 2, 0] describes a slate of three records, which overlaps a slate of one.

A rule's `reach` limits how many records apart it looks. The share that it joins by chance is measured by applying it to
a random permutation of the column.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.job.model_recipe import Decision
from trilith.job.recipe.delay import resolve_delay
from trilith.job.recipe.examples import (
    resolve_timestamps,
)
from trilith.job.recipe.row_order.sample import (
    FEWEST_VALUES,
    LARGEST_SLATE,
    LONGEST_GAP_US,
    first_records,
    typical_size,
)
from trilith.job.schema.compatibility import has_traits
from trilith.job.tasks import task_of
from trilith.model.columns.arrow import is_list
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import SLATE_REACH, InferredSlates, slate_keys

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec

# The records of a slate may be spread over a busy log, mixed with a few other slates, or adjacent.
_ADJACENT = 2
_REACHES = SLATE_REACH, 64, _ADJACENT
# Beyond chance, this share of the records must continue a slate.
_LEAST_SHARE = 0.05
# A later rule, such as one with a shorter reach, must fit clearly better: it must add this much to the share.
_LEAST_GAIN = 0.01
# If a group has more clicks, one label reveals little about another, and shuffling its rows trains a better model.
_MOST_CLICKS = 4
# Hashing whole lists is slow, so only this many list columns are tried as the key of a slate.
_MOST_LISTS = 4
# The z-scores beyond which labels are taken to leak within a slate, and to be the evidence for slates.
_LEAK_Z = 3
_EVIDENCE_Z = 4
# Groups share a label if it changes this many times more often between groups than within them.
_SHARED_LABEL_RATIO = 4


class _Sample(NamedTuple):
    """The first records, as arrays with one element per record."""

    ids: dict[str, U64]  # the hashed values of each column that may identify slates
    labels: U64  # hashed too
    times_us: I64
    is_timed: bool  # whether the times show which records belong together


def infer_slates(
    inputs: RecipeInputs, features: FeatureSpec, *, has_ties: bool
) -> Decision[InferredSlates | None]:
    """Return the slates of a job that declares none. They only delay labels, and add no input to the model.

    has_ties: Whether large runs of records with one time are grouped by a column. The rules then ignore time gaps.
    """
    job = inputs.job
    label_columns = task_of(job).target().label_columns[:1]
    if not _may_infer(job):
        return Decision(None)

    time = resolve_timestamps(job)
    time_columns = [] if time is None else [time.column]
    if inputs.stored and not inputs.is_new:
        stored = inputs.stored.inferred_slates
        is_read = stored.value and stored.value.column in (*features.columns, *time_columns)
        return stored if is_read else Decision(None)

    records = first_records(inputs, [*features.columns, *label_columns, *time_columns])
    if records is None:
        return Decision(None)

    records = records.slice(0, SLATE_REACH)
    places = np.arange(len(records))
    rows = InputRows(records, places, features.missing)
    times_us = places if time is None else time.extract(rows)
    sample = _Sample(
        ids=_hash_columns(records, features),
        labels=slate_keys(records, label_columns, features.missing),
        times_us=times_us,
        is_timed=time is not None and not has_ties,
    )

    best = _slates_by_column(sample)
    if best is None and sample.is_timed:
        best = _slates_by_time(time_columns[0], times_us, sample.labels)
    reason = "they seem to be shown together, and do not see each other's labels"
    return Decision(best, reason if best else "", "slates.column")


def _may_infer(job: LoadedJob) -> bool:
    """Return whether the job's settings allow inferred slates."""
    if job.settings.slates == "off" or task_of(job).presets.slates or resolve_delay(job):
        return False

    # Weighted rows may be totals, which slates would reduce to their ratios.
    weight = job.settings.weight
    may_be_totals = weight is not None and weight.counts is not False
    has_counts = has_traits(job.document, "pair counts, stateful feature")
    return has_counts or not may_be_totals


def _hash_columns(records: pa.RecordBatch, features: FeatureSpec) -> dict[str, U64]:
    """Return the hashed values of each feature column, except for list columns beyond the first _MOST_LISTS."""
    lists = [field.name for field in records.schema if is_list(field.type)]
    names = [name for name in features.columns if name not in lists[_MOST_LISTS:]]
    return {name: slate_keys(records, [name], features.missing) for name in names}


def _slates_by_column(sample: _Sample) -> InferredSlates | None:
    """Return the plausible rule that joins the most records beyond chance, if one joins enough."""
    places = np.arange(len(sample.labels))
    permutation = np.random.default_rng(0).permutation(places)
    gap_us = LONGEST_GAP_US if sample.is_timed else None
    names = [
        name
        for name, ids in sample.ids.items()
        if sample.is_timed or len(np.unique(ids)) >= FEWEST_VALUES
    ]

    best = None
    # A share of n independent records has a standard error of at most 0.5 / sqrt(n). The margin is four times that.
    sampling_margin = 2 / len(places) ** 0.5
    share_to_beat = _LEAST_SHARE + sampling_margin
    for name, reach in product(names, _REACHES):
        rule = InferredSlates(name, reach, gap_us)
        slates = rule.starts(sample.ids[name], places, sample.times_us)
        share = _continuing_share(slates)
        if share <= share_to_beat or typical_size(slates) > LARGEST_SLATE:
            continue

        chance_slates = rule.starts(sample.ids[name][permutation], places, sample.times_us)
        share_beyond_chance = share - _continuing_share(chance_slates)
        if share_beyond_chance > share_to_beat and _is_plausible(rule, slates, sample):
            best = rule
            share_to_beat = share_beyond_chance + _LEAST_GAIN
    return best


def _continuing_share(slates: I64) -> float:
    """Return the share of the records that are not the first of their slate."""
    return float(np.mean(slates != np.arange(len(slates))))


def _is_plausible(rule: InferredSlates, slates: I64, sample: _Sample) -> bool:
    """Return whether the labels justify the cost of treating a rule's groups as slates."""
    if not sample.is_timed:
        return _are_labels_linked(rule, sample.ids[rule.column], sample.labels)

    # Batches end between slates, so slates that overlap enlarge them. Only a leak is worth that.
    do_overlap = (np.diff(slates) < 0).any()
    return not do_overlap or abs(_label_agreement(slates, sample.labels)) > _LEAK_Z


def _slates_by_time(column: str, times_us: I64, labels: U64) -> InferredSlates | None:
    """Return slates that pauses separate, if adjacent labels agree more or less often across a pause."""
    gaps_us = np.abs(np.diff(times_us))
    gap_us = min(int(gaps_us.mean()), LONGEST_GAP_US)
    is_pause = gaps_us > gap_us

    agrees = labels[1:] == labels[:-1]
    # This is the standard error of the covariance if agreement and pauses are independent.
    standard_error = agrees.std() * is_pause.std() / len(agrees) ** 0.5
    is_evident = abs(np.cov(agrees, is_pause)[0, 1]) > _EVIDENCE_Z * standard_error
    if is_evident and typical_size(np.cumsum(is_pause)) <= LARGEST_SLATE:
        return InferredSlates(column, _ADJACENT, gap_us, is_time=True)
    return None


def _are_labels_linked(rule: InferredSlates, ids: U64, labels: U64) -> bool:
    """Return whether the records of a group share one label, or compete for a few clicks.

    Otherwise, they are a table that is grouped by an ID, and counting that ID's labels is no leak.
    """
    places = np.arange(len(ids))
    slates = rule.starts(ids, places, places)  # the positions stand in for the times
    values, counts = np.unique(labels, return_counts=True)

    # Measure how often the label changes from one record to the next, within groups and between them.
    order = np.argsort(slates, kind="stable")
    differs = np.diff(labels[order]) != 0
    is_border = np.diff(slates[order]) != 0
    within = differs[~is_border].mean()
    between = differs[is_border].mean()

    if within < between / _SHARED_LABEL_RATIO:
        # In a table that is sorted by label, different groups also agree far more often than by chance. A value
        # that recurs in several groups is then an ordinary feature, whereas a value with one group reveals its label.
        # `by_chance` is the probability that two random records have different labels.
        by_chance = 1 - np.square(counts / len(labels)).sum()
        is_sorted = between <= by_chance / 2
        values_recur = len(np.unique(slates)) >= 2 * len(np.unique(ids))
        return not (is_sorted and values_recur)

    # The most common label is taken to mean no click.
    is_click = labels != values[counts.argmax()]
    do_compete = _label_agreement(slates, labels) < -_EVIDENCE_Z
    return do_compete and typical_size(slates[is_click]) <= _MOST_CLICKS


def _label_agreement(slates: I64, labels: U64) -> float:
    """Return the z-score of the labels' covariance within slates. It is negative if records compete for clicks."""
    codes = np.unique(labels, return_inverse=True)[1]
    residuals = codes - codes.mean()
    sizes = np.bincount(slates)
    sums = np.bincount(slates, residuals)
    squares = np.bincount(slates, residuals**2)

    # (sum of r)^2 - (sum of r^2) is the sum of r_i * r_j over a slate's pairs of different records.
    covariances = (sums**2 - squares) / np.maximum(sizes, 1)
    # With independent labels, each slate's term has a mean of about 0, so the norm estimates the standard deviation of
    # their sum.
    return float(covariances.sum() / (np.linalg.norm(covariances) or 1))
