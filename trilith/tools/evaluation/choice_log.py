"""Read logged recommendations for off-policy evaluation, from an event stream or a file."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import filter_rows
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.joiner.keys import compute_join_keys
from trilith.ingest.joiner.spec import CORRECTS, PLANNED, REQUEST, TIME
from trilith.ingest.log.reader import LogCursor, LogReader, is_log_folder
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.stream.joiner_marks import (
    ACTED,
    COUNTER,
    LABELED,
    OUTSIDE,
    SHOWN,
    final_label_mask,
)
from trilith.job.opening.file import all_columns_reader
from trilith.job.schema.problems import did_you_mean
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import as_strings
from trilith.model.labeling.labels import USUAL_ENCODING, binary_labels
from trilith.tools.evaluation.estimates import LoggedChoices

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.base.arrays import F64, I64, U64, Bool

# The columns in which servers log their predictions for the shown item and for the greedy choice.
SERVED_SCORES = ("score", "greedy_score")
_ROWS = 65_536
# A column with a larger share of values outside [0, 1] holds no probabilities.
_MOST_INVALID = 0.05


@dataclass(frozen=True, slots=True)
class ChoiceColumns:
    """The column names in a log for off-policy evaluation. See LoggedChoices for their meaning.

    `target` may also be a constant probability. If `request` is None, each row is a request. If `place` is
    None, row order gives the positions. `predicted` and `expected` are None if there is no reward model.
    """

    reward: str
    propensity: str
    target: str | float
    request: str | None = None
    place: str | None = None
    predicted: str | None = None
    expected: str | None = None

    def columns_by_option(self) -> list[tuple[str, str]]:
        named = {
            "--reward": self.reward,
            "--propensity": self.propensity,
            "--target": self.target,
            "--request": self.request,
            "--place": self.place,
        }
        model = [("--model", column) for column in (self.predicted, self.expected)]
        return [
            (option, name) for option, name in (*named.items(), *model) if isinstance(name, str)
        ]

    @property
    def numeric_columns(self) -> tuple[str, ...]:
        names = (name for option, name in self.columns_by_option() if option != "--request")
        return tuple(dict.fromkeys(names))


class Coverage(NamedTuple):
    """The parts of a log that limit its estimates.

    left_out: The number of rows that were dropped as unusable.
    reported_requests: The number of requests whose client reported the shown items.
    changed_requests: Those of them that were dropped because the client changed the server's slate.
    warnings: The reasons why the dropped rows may bias the estimates, and how the rewards were decoded.
    """

    left_out: int
    reported_requests: int
    changed_requests: int
    warnings: tuple[str, ...] = ()


def column_names(path: str) -> frozenset[str]:
    """Return the names of all columns in a log. Raises the same errors as read_choices()."""
    return frozenset(name for records in _read_records(path) for name in records.schema.names)


def read_choices(path: str, columns: ChoiceColumns) -> tuple[LoggedChoices, Coverage]:
    """Read logged recommendations, with the final rewards from the joiner's follow-up examples.

    A request is dropped if it has a missing value or position, or an invalid probability. Raises
    SourceSpecError if a column is missing or holds no probabilities, or if too few requests remain. Also raises
    SourceError or CorruptSegmentError.
    """
    wanted = dict.fromkeys((*columns.numeric_columns, CORRECTS, PLANNED, TIME))
    keys: list[U64] = []
    numbers: dict[str, list[F64]] = {name: [] for name in wanted}
    requests: list[Any] = []
    known: set[str] = set()
    finals: list[Bool] = []
    has_reward: list[Bool] = []
    for batch in _read_records(path):
        records = _drop_count_only_records(batch, columns.reward)
        finals.append(final_label_mask(records, columns.reward))
        has_reward.append(np.full(records.num_rows, columns.reward in records.schema.names))
        known.update(records.schema.names)
        keys.append(compute_join_keys(records)[0][:, 0])
        for name in wanted:
            is_there = name in records.schema.names
            found = parse_numbers(records.column(name)).values if is_there else None
            if name == columns.reward and found is not None and np.isnan(found).all():
                found = binary_labels(records.column(name))[0]  # words, such as yes and no
            numbers[name].append(np.full(records.num_rows, np.nan) if found is None else found)
        if columns.request is not None:
            is_there = columns.request in records.schema.names
            ids: Any = records.column(columns.request) if is_there else pa.nulls(records.num_rows)
            requests.append(ids.cast(pa.string()))
    if not known:
        raise SourceSpecError("the log has no records")
    for option, name in columns.columns_by_option():
        if name not in known:
            raise SourceSpecError(
                f"there is no column {name}{did_you_mean(name, sorted(known))}; there are {', '.join(sorted(known))}: name "
                f"the right one with {option}"
            )
    values = {name: np.concatenate(parts) for name, parts in numbers.items()}
    n = len(values[columns.reward])
    request = np.arange(n)
    if columns.request is not None:
        encoded: Any = pa.chunked_array(requests).combine_chunks().dictionary_encode()
        request = encoded.indices.fill_null(-1).to_numpy()
    corrects = (values[CORRECTS] == 1) & (REQUEST in known)
    rewards = values[columns.reward]
    notes = []
    if (is_final := np.concatenate(finals)).any():
        # A deferred label has no record if nothing happened, so it is 0 once its window has ended.
        has_ended = np.concatenate(has_reward) & (values[TIME] <= values[TIME][is_final].max())
        rewards = np.where(has_ended & np.isnan(rewards), 0, rewards)
        corrects |= is_final
    binary, encoding = binary_labels(pa.array(rewards))
    if encoding not in (None, USUAL_ENCODING) and (np.isnan(binary) == np.isnan(rewards)).all():
        rewards = binary
        notes = [f"{columns.reward} has {encoding}, read as 0/1 as in training"]
    values[columns.reward] = _apply_reward_corrections(rewards, np.concatenate(keys), corrects)
    firsts = {name: values[name][~corrects] for name in columns.numeric_columns}
    if (columns.predicted, columns.expected) == SERVED_SCORES:
        # Models that rank by value log no greedy_score. With predictions of 0, their requests count as in IPS.
        is_unscored = np.isnan(firsts[SERVED_SCORES[1]])
        firsts |= {name: np.where(is_unscored, 0, firsts[name]) for name in SERVED_SCORES}
    log, coverage = _build_choices(columns, firsts, request[~corrects], values[PLANNED][~corrects])
    return log, coverage._replace(warnings=(*notes, *coverage.warnings))


def _drop_count_only_records(records: pa.RecordBatch, reward: str) -> pa.RecordBatch:
    """Keep only the joiner's examples, and the records of the reward if it is a deferred label."""
    if COUNTER not in records.schema.names:
        return records
    kinds = as_strings(records[COUNTER])[0].to_numpy(zero_copy_only=False)
    is_example = (kinds != SHOWN) & (kinds != ACTED) & (kinds != LABELED) & (kinds != OUTSIDE)
    return filter_rows(records, is_example | final_label_mask(records, reward))


def _apply_reward_corrections(rewards: F64, keys: U64, corrects: Bool) -> F64:
    """Give each row the reward of the follow-up example with the same key, if there is one."""
    later = np.flatnonzero(corrects & ~np.isnan(rewards))
    if not len(later):
        return rewards
    later = later[np.argsort(keys[later])]
    match = later[np.minimum(np.searchsorted(keys[later], keys), len(later) - 1)]
    return np.where(keys[match] == keys, rewards[match], rewards)


def _build_choices(
    columns: ChoiceColumns, values: dict[str, F64], request: I64, planned: F64
) -> tuple[LoggedChoices, Coverage]:
    n = len(request)
    place = np.arange(n) if columns.place is None else values[columns.place]
    order = np.lexsort((place, request))
    request = request[order]
    place = place[order]
    planned = planned[order]
    values = {name: column[order] for name, column in values.items()}
    propensity = values[columns.propensity]
    usable: Bool = (request >= 0) & (propensity > 0) & (propensity <= 1)
    for array in values.values():
        usable &= np.isfinite(array)
    if isinstance(columns.target, str):
        usable &= (values[columns.target] >= 0) & (values[columns.target] <= 1)
    starts = np.flatnonzero(np.diff(request, prepend=-2))
    number = np.cumsum(np.diff(request, prepend=-2) != 0) - 1
    if columns.place is not None and columns.request is not None and usable.any():
        usable &= place - place[usable].min() == np.arange(n) - starts[number]
    # A propensity is conditional on the items above it, so it holds only in a prefix of the server's slate.
    is_reported = ~np.isnan(planned)
    is_changed = is_reported & (np.isnan(propensity) | (planned != np.arange(n) - starts[number]))
    usable &= ~is_changed
    reported, changed = (len(np.unique(number[rows])) for rows in (is_reported, is_changed))
    # Keep all positions of a request or none, because a weight is a product over positions.
    whole = np.bincount(number, ~usable, len(starts)) == 0
    kept = whole[number]
    if whole.sum() < 2:
        why = f"clients changed the slate of {changed:,} requests, whose propensities are therefore unknown"
        raise SourceSpecError(
            "fewer than two requests have all that an estimate needs: a numeric reward, a propensity "
            f"in (0, 1] and a target probability; {why if changed else _describe_missing_data(columns, values)}"
        )
    warnings = [*_check_probabilities(columns, values)]
    if reported:
        warnings.append(
            f"clients changed the slate in {changed:,} of {reported:,} requests with a report of shown "
            "items. The estimates omit changed slates and requests that showed nothing, and are biased if "
            "these depend on the chosen items. To avoid this, filter the candidates before the request."
        )

    def column_for_kept_rows(name: str | None) -> F64 | None:
        return None if name is None else values[name][kept]

    target = columns.target
    log = LoggedChoices(
        requests=(np.cumsum(whole) - 1)[number[kept]],
        rewards=values[columns.reward][kept],
        propensities=propensity[kept],
        targets=np.full(int(kept.sum()), target)
        if isinstance(target, float)
        else values[target][kept],
        predicted=column_for_kept_rows(columns.predicted),
        expected=column_for_kept_rows(columns.expected),
    )
    return log, Coverage(int((~kept).sum()), reported, changed, tuple(warnings))


def _check_probabilities(columns: ChoiceColumns, values: Mapping[str, F64]) -> Iterator[str]:
    """Yield a warning for each column with values outside [0, 1]. Raises SourceSpecError if it has many."""
    for option, name in columns.columns_by_option():
        if option in ("--propensity", "--target"):
            given = values[name][~np.isnan(values[name])]
            count = np.count_nonzero((given < 0) | (given > 1))
            problem = f"column {name} is outside [0, 1] in {count:,} of {len(given):,} rows"
            if count > _MOST_INVALID * len(given):
                raise SourceSpecError(
                    f"{problem}; {option} needs the probability that its policy picks the logged item. "
                    "A deterministic policy has 1 if it picks that item, and otherwise 0"
                )
            if count:
                yield f"{problem}; their requests are left out, which may bias the estimates"


def _describe_missing_data(columns: ChoiceColumns, values: Mapping[str, F64]) -> str:
    for name, column in values.items():
        if not np.isfinite(column).any():
            return f"column {name} has no number"
    propensity = values[columns.propensity]
    most = float(np.nanmax(propensity))
    if most > 1:
        return (
            f"column {columns.propensity} goes up to {most:g}: give probabilities, not percentages"
        )
    return "check that the logged requests used exploration"


def _read_records(path: str) -> Iterator[pa.RecordBatch]:
    if logs := _partition_folders(Path(path)):
        for folder in logs:
            log = LogReader(folder)
            cursor = LogCursor(log, log.first_offset)
            try:
                for _, records in cursor.batches(log.durable_end(), _ROWS):
                    yield records
            finally:
                cursor.close()
        return
    for file in find_files(path):
        for chunk in all_columns_reader(file).read(file, 0):
            yield chunk.columns


def _partition_folders(folder: Path) -> list[Path]:
    """Return the partition folders of an event stream, or [] if `folder` is not a stream."""
    if not folder.is_dir():
        return []
    inside = sorted(path for path in folder.iterdir() if path.is_dir() and is_log_folder(path))
    if is_log_folder(folder):  # the first partition contains the others
        return [folder, *(path for path in inside if path.name.isdecimal())]
    streams = [path.name for path in inside if not path.name.isdecimal()]
    if streams:
        likely = "examples" if "examples" in streams else streams[0]
        raise SourceSpecError(
            f"the folder contains several streams: {', '.join(streams)}; name one, as in "
            f"{folder / likely}"
        )
    return inside
