"""Infer what the order of a job's records means: slates without an ID, grouped ties or sorted items (docs/design/sources.md#slates)."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter
from itertools import product
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.job.errors import JobFileError
from trilith.job.model_recipe import Decision
from trilith.job.recipe.delay import resolve_delay
from trilith.job.recipe.examples import (
    resolve_deduplication,
    resolve_event_time,
    resolve_timestamps,
)
from trilith.job.schema.compatibility import has_traits
from trilith.job.schema.event_source import FilesSource
from trilith.job.tasks import task_of
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.arrow import is_list
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features import Categorical
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import SLATE_REACH, InferredSlates, slate_keys

if TYPE_CHECKING:
    from collections.abc import Sequence

    import pyarrow as pa

    from trilith.base.arrays import F64, I64, U64
    from trilith.job.model_recipe import RecipeInputs
    from trilith.model.features import FeatureSpec

# Infer nothing from a sample with fewer records, or with fewer pairs of consecutive items of one user.
_FEWEST_RECORDS = 200
# A request that follows another this soon cannot yet know which of its items will be clicked.
_LONGEST_GAP_US = 10_000_000
# The records of a slate may be spread over a busy log, mixed with a few other slates, or adjacent.
_REACHES = SLATE_REACH, 64, 2
# A larger group is a day or a section of a sorted table.
_LARGEST_SLATE = 256
# Beyond chance, this share of the records must continue a slate.
_LEAST_SHARE = 0.05
# Without times, a column with fewer values is a category by which a table is grouped, and needs a full shuffle.
_FEWEST_VALUES = 30
# If a group has more clicks, one label reveals little about another, and shuffling its rows trains a better model.
_MOST_CLICKS = 4
# Hashing whole lists is slow, so only this many list columns are tried as the key of a slate.
_MOST_LISTS = 4
# Items are sorted by a key if this share of its changes has one direction. Some rows may have been appended.
_SORTED_SHARE = 0.9
# If this share of the first chunk has one time, a longer sample shows whether the time is constant or only coarse.
_ONE_TIME, _ARRAYS = 0.9, 512  # that sample has about _ARRAYS chunks of single columns


def infer_slates(
    given: RecipeInputs, features: FeatureSpec, *, has_ties: bool
) -> Decision[InferredSlates | None]:
    """Return the slates of a job that declares none. They only delay labels, and add no input to the model."""
    job = given.job
    label = task_of(given.job).target()
    if job.settings.slates == "off" or task_of(job).presets.slates or resolve_delay(job):
        return Decision(None)
    weight = job.settings.weight
    is_counted = has_traits(job.document, "pair counts, stateful feature")
    if weight and weight.counts is not False and not is_counted:
        return Decision(None)  # the rows may be totals, which slates would reduce to their ratios
    time = resolve_timestamps(job)
    clock = [] if time is None else [time.column]
    if given.stored and not given.is_new:
        kept = given.stored.inferred_slates
        is_read = kept.value and kept.value.column in (*features.columns, *clock)
        return kept if is_read else Decision(None)
    records = _first_records(given, [*features.columns, *label.label_columns[:1], *clock])
    if records is None:
        return Decision(None)
    if has_ties:
        clock = []  # such times do not show which records belong together
    records = records.slice(0, SLATE_REACH)
    places = np.arange(len(records))
    rows = InputRows(records, places, features.missing)
    times_us = places if time is None else time.extract(rows)
    permutation = np.random.default_rng(0).permutation(places)
    best = None
    best_share = _LEAST_SHARE + 2 / len(places) ** 0.5
    lists = [field.name for field in records.schema if is_list(field.type)]
    names = [name for name in features.columns if name not in lists[_MOST_LISTS:]]
    ids = {name: slate_keys(records, [name], features.missing) for name in names}
    names = [name for name in ids if clock or len(np.unique(ids[name])) >= _FEWEST_VALUES]
    labels = slate_keys(records, label.label_columns[:1], features.missing)
    for name, reach in product(names, _REACHES):
        rule = InferredSlates(name, reach, _LONGEST_GAP_US if clock else None)
        starts = rule.starts(ids[name], places, times_us)
        share = np.mean(starts != places)
        if share > best_share and _typical_size(starts) <= _LARGEST_SLATE:
            # Subtract the share of records that would continue a slate by chance.
            share -= np.mean(rule.starts(ids[name][permutation], places, times_us) != places)
            # Batches end between slates, so slates that overlap enlarge them. Only a leak is worth that.
            do_overlap = clock and (np.diff(starts) < 0).any()
            if share <= best_share or (do_overlap and abs(_label_agreement(starts, labels)) <= 3):
                continue
            if clock or _are_labels_linked(rule, ids[name], labels):
                best, best_share = rule, share + 0.01  # a shorter reach must fit clearly better
    if clock:
        best = best or _slates_by_time(clock[0], times_us, labels)
    reason = "they seem to be shown together, and do not see each other's labels"
    return Decision(best, reason if best else "", "slates.column")


def _slates_by_time(column: str, times_us: I64, labels: U64) -> InferredSlates | None:
    """Return slates that pauses separate, if adjacent labels agree more or less often across a pause."""
    gaps_us = np.abs(np.diff(times_us))
    agrees = labels[1:] == labels[:-1]
    gap_us = min(int(gaps_us.mean()), _LONGEST_GAP_US)
    rule = InferredSlates(column, 2, gap_us, is_time=True)
    is_pause = gaps_us > gap_us
    deviation = agrees.std() * is_pause.std() / len(agrees) ** 0.5
    is_evident = abs(np.cov(agrees, is_pause)[0, 1]) > 4 * deviation
    return rule if is_evident and _typical_size(np.cumsum(is_pause)) <= _LARGEST_SLATE else None


def _are_labels_linked(rule: InferredSlates, ids: U64, labels: U64) -> bool:
    """Return whether the records of a group share one label, or compete for a few clicks.

    Otherwise, they are a table that is grouped by an ID, and counting that ID's labels is no leak.
    """
    places = np.arange(len(ids))
    slates = rule.starts(ids, places, places)
    order = np.argsort(slates, kind="stable")
    differs = np.diff(labels[order]) != 0
    is_border = np.diff(slates[order]) != 0
    values, counts = np.unique(labels, return_counts=True)
    within = differs[~is_border].mean()
    between = differs[is_border].mean()
    if within < between / 4:
        # In a table that is sorted by label, different groups also agree far more often than by chance. A value
        # that recurs in several groups is then an ordinary feature, whereas a value with one group reveals its label.
        is_sorted = between <= (1 - np.square(counts / len(labels)).sum()) / 2
        return not is_sorted or len(np.unique(slates)) < 2 * len(np.unique(ids))
    is_rare = labels != values[counts.argmax()]
    return _label_agreement(slates, labels) < -4 and _typical_size(slates[is_rare]) <= _MOST_CLICKS


def _label_agreement(slates: I64, labels: U64) -> float:
    """Return the z-score of the labels' covariance within slates. It is negative if records compete for clicks."""
    codes = np.unique(labels, return_inverse=True)[1]
    residuals = codes - codes.mean()
    sizes, sums, squares = (np.bincount(slates, own) for own in (None, residuals, residuals**2))
    covariances = (sums**2 - squares) / np.maximum(sizes, 1)
    return float(covariances.sum() / (np.linalg.norm(covariances) or 1))


def _typical_size(groups: I64) -> float:
    """Return the size of the median record's group."""
    return float(np.median(np.bincount(groups)[groups]))


def find_grouping(given: RecipeInputs, features: FeatureSpec) -> tuple[bool, bool]:
    """Return `has_grouped_ties` and `is_grouped` of the ModelRecipe. A tie is a run of records with equal times."""
    if given.stored and not given.is_new:
        return given.stored.has_grouped_ties, given.stored.is_grouped
    task = task_of(given.job)
    time = resolve_timestamps(given.job)
    slate = [*filter(None, [given.job.settings.slate_column])]
    label = task.target().label_columns[:1]
    names = [feature.columns[0] for feature in features.features if type(feature) is Categorical]
    names = [task.events.user, task.events.column] if task.events else [*names, *label]
    names = [name for name in names if name not in (given.job.settings.computed or ())]
    if not (records := _sample_with_ties(given, [*names, *slate])):
        return False, False
    zeros = np.zeros(len(records), np.int64)
    times_us = time.extract(InputRows(records, zeros, features.missing)) if time else zeros
    ties = np.cumsum(np.diff(times_us, prepend=times_us[0]) != 0)
    # A busy log has large ties that are seconds apart. Times before 1973 may be the numbers of days.
    is_busy = times_us[0] > 1e14 and 0 < times_us[-1] - times_us[0] < ties[-1] * _LONGEST_GAP_US
    are_large = not is_busy and _typical_size(ties) > _LARGEST_SLATE
    if time and not task.events and _has_one_time(records[time.column]):
        return are_large, not are_large  # the sample may lie within one group
    rows = np.sort(np.unique(slate_keys(records, slate, features.missing), return_index=True)[1])
    has_grouped_ties = is_grouped = False
    for name in {*names} - {time and time.column}:
        ids = slate_keys(records, [name], features.missing)[rows]
        # A log in time order is grouped by numbers and by IDs with few values, such as the hour.
        if name in label or len(np.unique(ids)) >= _FEWEST_VALUES:
            has_grouped_ties |= are_large and _is_grouped(ids, ties[rows])
            is_grouped |= _is_grouped(ids, zeros[rows])
    return has_grouped_ties, is_grouped


def _sample_with_ties(given: RecipeInputs, columns: Sequence[str]) -> pa.RecordBatch | None:
    """Return the first records with their times, or None if times rarely recur. An untimed recommender has one tie."""
    if (time := resolve_timestamps(given.job)) is None:
        return _first_records(given, columns) if task_of(given.job).events else None
    # Sorting reads a whole file, so first check on unsorted records that times recur at all.
    head = _first_records(given, [time.column], is_unsorted=True)
    if head and 2 * len(head[time.column].unique()) >= len(head):
        return None
    records = _first_records(given, [*columns, time.column])
    if records and not _has_one_time(records[time.column]):
        return records
    return _first_records(given, [*columns, time.column], chunks=1 + _ARRAYS // (len(columns) + 1))


def _has_one_time(times: pa.Array[Any]) -> bool:
    return bool(times.value_counts().field("counts").to_numpy().max() > _ONE_TIME * len(times))  # type: ignore[attr-defined]


def _is_grouped(ids: U64, ties: I64) -> bool:
    """Return whether values recur within a tie, but hardly ever after another value."""
    is_tied = np.diff(ties) == 0
    changes = np.count_nonzero(np.diff(ids)[is_tied])
    changes_if_sorted = np.count_nonzero(np.diff(ids[np.lexsort((ids, ties))])[is_tied])
    return bool(changes < min(1.1 * changes_if_sorted, 0.75 * is_tied.sum()))


def decide_ignores_order(given: RecipeInputs, features: FeatureSpec) -> Decision[bool]:
    """Return whether a recommender shuffles its records, because they have no times and their items are sorted."""
    events = task_of(given.job).events
    source = given.job.settings.source
    if events is None or not isinstance(source, FilesSource):
        return Decision(False)
    is_timed = resolve_timestamps(given.job) is not None
    if is_timed or source.order_by or source.follow or source.shuffle is not None:
        return Decision(False)
    if given.stored and not given.is_new:
        return given.stored.ignores_order
    records = _first_records(given, [events.user, events.column])
    if records is None:
        return Decision(False)
    users, items = (
        slate_keys(records, [name], features.missing) for name in (events.user, events.column)
    )
    is_sorted = are_items_sorted(users, items, [parse_numbers(records[events.column]).values])
    reason = "each user's items are sorted, so their order is no sequence"
    return Decision(is_sorted, reason if is_sorted else "", "source.shuffle")


def are_items_sorted(users: U64 | I64, items: U64 | I64, keys: Sequence[F64]) -> bool:
    """Return whether each user's items are sorted by popularity, by one of `keys`, or in any common order."""
    _, codes, counts = np.unique(items, return_inverse=True, return_counts=True)
    order = np.argsort(users, kind="stable")
    is_step = (np.diff(users[order]) == 0) & (np.diff(codes[order]) != 0)
    before = order[:-1][is_step]
    after = order[1:][is_step]
    if len(before) < _FEWEST_RECORDS:
        return False
    for key in (counts[codes], *keys):
        rises = np.sum(key[after] > key[before])
        falls = np.sum(key[after] < key[before])
        if max(rises, falls) > _SORTED_SHARE * max(rises + falls, _FEWEST_RECORDS / 4):
            return True
    # Readers of news never go back either, but their events interleave. A sorted log groups its users or items.
    if np.mean((np.diff(users) == 0) | (np.diff(codes) == 0)) < 0.5:
        return False
    # Steps that follow any one order of the items, such as that of their titles, never form a cycle.
    graph = TopologicalSorter[int]()
    for step in zip(codes[after].tolist(), codes[before].tolist(), strict=True):
        graph.add(*step)
    try:
        graph.prepare()
    except CycleError:
        return False
    return len(before) > len(counts)  # fewer steps rarely form a cycle in any order


def _first_records(
    given: RecipeInputs, columns: Sequence[str], *, is_unsorted: bool = False, chunks: int = 1
) -> pa.RecordBatch | None:
    """Return enough first records of a job's files, or None. Reading a remote stream would delay every start.

    columns: The columns to read. They must include the timestamps, if the job has any.
    """
    source = given.job.settings.source
    if given.sample is None or not isinstance(source, FilesSource):
        return None
    unique = resolve_deduplication(given.job)
    names = [*dict.fromkeys([*columns, unique.column] if unique else columns)]
    is_unsorted |= not source.order_by
    try:
        records = given.sample.first_records(names, chunks, is_unsorted=is_unsorted)
    except JobFileError:
        return None  # a run reports this when it opens the source, after the job's other errors
    if records is not None and unique:
        # Training drops duplicate events. Here, an event and its duplicate would look like a slate with one label.
        time = resolve_event_time(given.job)
        places = np.arange(len(records))
        if isinstance(time, OffsetClock):
            times_us = time.event_times_us(places)
        else:
            times_us = time.extract(InputRows(records, places, given.job.settings.missing_strings))
        records = unique.without_duplicates(records, times_us)
    return records if records is not None and len(records) >= _FEWEST_RECORDS else None
