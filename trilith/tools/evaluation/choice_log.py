"""Read logged recommendations for off-policy evaluation, from an event stream or a file.

A *choice* is one shown item. Its *propensity* is the probability that the logging policy chose it, and its *target*
is that probability under the evaluated policy. A joiner may later write a *follow-up* with the same join key: either
a correction (CORRECTS is 1), or the final value of a deferred label. It replaces the reward, and is no choice itself.
"""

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


class _LogRows(NamedTuple):
    """All n rows of a log, including the joiner's follow-up examples. Each array has the shape [n].

    names: All columns that occur in the log. numbers: The needed ones, with NaN for a missing value.
    requests: The number of each row's request, or -1 if it has none.
    join_keys: Equal for an example and its follow-ups.
    is_final: Whether the row is the final value of a deferred label.
    has_reward: Whether the row's batch has the reward column.
    """

    names: set[str]
    numbers: dict[str, F64]
    requests: I64
    join_keys: U64
    is_final: Bool
    has_reward: Bool


def column_names(path: str) -> frozenset[str]:
    """Return the names of all columns in a log. Raises the same errors as read_choices()."""
    return frozenset(name for records in _read_records(path) for name in records.schema.names)


def read_choices(path: str, columns: ChoiceColumns) -> tuple[LoggedChoices, Coverage]:
    """Read logged recommendations, with the final rewards from the joiner's follow-up examples.

    A request is dropped if it has a missing value or position, or an invalid probability. Raises
    SourceSpecError if a column is missing or holds no probabilities, or if too few requests remain. Also raises
    SourceError or CorruptSegmentError.
    """
    rows = _read_rows(path, columns)
    values = rows.numbers
    # A column of this name marks corrections only in a log that also has the joiner's request column.
    is_follow_up = (values[CORRECTS] == 1) & (REQUEST in rows.names)
    rewards = values[columns.reward]
    if rows.is_final.any():
        # A deferred label has no record if nothing happened, so it is 0 once its window has ended.
        # The windows of all rows up to the time of the latest final label count as ended.
        latest_final_time = values[TIME][rows.is_final].max()
        has_ended = rows.has_reward & (values[TIME] <= latest_final_time)
        rewards = np.where(has_ended & np.isnan(rewards), 0, rewards)
        is_follow_up |= rows.is_final

    notes = []
    # Rewards in another binary encoding become 0 and 1, if that loses none of them.
    binary, encoding = binary_labels(pa.array(rewards))
    decodes_all = (np.isnan(binary) == np.isnan(rewards)).all()
    if encoding not in (None, USUAL_ENCODING) and decodes_all:
        rewards = binary
        notes.append(f"{columns.reward} has {encoding}, read as 0/1 as in training")
    values[columns.reward] = _apply_reward_corrections(rewards, rows.join_keys, is_follow_up)

    is_choice = ~is_follow_up
    choices = {name: values[name][is_choice] for name in columns.numeric_columns}
    if (columns.predicted, columns.expected) == SERVED_SCORES:
        # Models that rank by value log no greedy_score. With predictions of 0, their requests count as in IPS.
        is_unscored = np.isnan(choices["greedy_score"])
        choices |= {name: np.where(is_unscored, 0, choices[name]) for name in SERVED_SCORES}

    log, coverage = _build_choices(
        columns, choices, rows.requests[is_choice], values[PLANNED][is_choice]
    )
    return log, coverage._replace(warnings=(*notes, *coverage.warnings))


def _read_rows(path: str, columns: ChoiceColumns) -> _LogRows:
    names: set[str] = set()
    numbers: dict[str, list[F64]] = {
        name: [] for name in (*columns.numeric_columns, CORRECTS, PLANNED, TIME)
    }
    request_ids: list[Any] = []
    join_keys: list[U64] = []
    is_final: list[Bool] = []
    has_reward: list[Bool] = []

    for batch in _read_records(path):
        records = _drop_count_only_records(batch, columns.reward)
        names.update(records.schema.names)
        is_final.append(final_label_mask(records, columns.reward))
        has_reward.append(np.full(records.num_rows, columns.reward in records.schema.names))
        keys, _ = compute_join_keys(records)
        join_keys.append(keys[:, 0])  # this half depends on the request ID and the item
        for name, parts in numbers.items():
            parts.append(_read_numbers(records, name, is_reward=name == columns.reward))
        if columns.request is not None:
            has_ids = columns.request in records.schema.names
            ids: Any = records.column(columns.request) if has_ids else pa.nulls(records.num_rows)
            request_ids.append(ids.cast(pa.string()))
    _check_columns(columns, names)

    values = {name: np.concatenate(parts) for name, parts in numbers.items()}
    requests = np.arange(len(values[columns.reward]))
    if columns.request is not None:
        encoded: Any = pa.chunked_array(request_ids).combine_chunks().dictionary_encode()
        requests = encoded.indices.fill_null(-1).to_numpy()
    return _LogRows(
        names,
        values,
        requests,
        np.concatenate(join_keys),
        np.concatenate(is_final),
        np.concatenate(has_reward),
    )


def _read_numbers(records: pa.RecordBatch, name: str, *, is_reward: bool) -> F64:
    if name not in records.schema.names:
        return np.full(records.num_rows, np.nan)
    numbers = parse_numbers(records.column(name)).values
    if is_reward and np.isnan(numbers).all():  # words, such as yes and no
        numbers, _ = binary_labels(records.column(name))
    return numbers


def _check_columns(columns: ChoiceColumns, known: set[str]) -> None:
    if not known:
        raise SourceSpecError("the log has no records")
    for option, name in columns.columns_by_option():
        if name not in known:
            raise SourceSpecError(
                f"there is no column {name}{did_you_mean(name, sorted(known))}; there are {', '.join(sorted(known))}: name "
                f"the right one with {option}"
            )


def _drop_count_only_records(records: pa.RecordBatch, reward: str) -> pa.RecordBatch:
    """Keep only the joiner's examples, and the records of the reward if it is a deferred label."""
    if COUNTER not in records.schema.names:
        return records
    kinds = as_strings(records[COUNTER])[0].to_numpy(zero_copy_only=False)
    is_example = (kinds != SHOWN) & (kinds != ACTED) & (kinds != LABELED) & (kinds != OUTSIDE)
    return filter_rows(records, is_example | final_label_mask(records, reward))


def _apply_reward_corrections(rewards: F64, keys: U64, is_follow_up: Bool) -> F64:
    """Give each row the reward of the follow-up example with the same key, if there is one."""
    follow_ups = np.flatnonzero(is_follow_up & ~np.isnan(rewards))
    if not len(follow_ups):
        return rewards
    follow_ups = follow_ups[np.argsort(keys[follow_ups])]
    # The search gives each row the follow-up with its key, or an unrelated one, which the comparison rejects.
    sorted_places = np.searchsorted(keys[follow_ups], keys)
    match = follow_ups[np.minimum(sorted_places, len(follow_ups) - 1)]
    return np.where(keys[match] == keys, rewards[match], rewards)


def _build_choices(
    columns: ChoiceColumns, values: dict[str, F64], request: I64, planned: F64
) -> tuple[LoggedChoices, Coverage]:
    """Sort the rows by request and position, and keep the requests whose rows are all usable.

    values: The numeric columns by name. request: The number of each row's request, or -1.
    planned: Each item's position in the server's slate if the client reported what it showed, or else NaN.
    """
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

    # Number the requests from 0, and the rows within each request. The positions must have no gaps.
    is_first = np.diff(request, prepend=-2) != 0  # no request has the number -2
    starts = np.flatnonzero(is_first)
    request_of_row = np.cumsum(is_first) - 1
    rank = np.arange(n) - starts[request_of_row]
    if columns.place is not None and columns.request is not None and usable.any():
        first_place = place[usable].min()  # a log may count positions from 0 or from 1
        usable &= place - first_place == rank

    # A propensity is conditional on the items above it, so it holds only in a prefix of the server's slate.
    is_reported = ~np.isnan(planned)
    is_changed = is_reported & (np.isnan(propensity) | (planned != rank))
    usable &= ~is_changed
    reported = len(np.unique(request_of_row[is_reported]))
    changed = len(np.unique(request_of_row[is_changed]))

    # Keep all positions of a request or none, because a weight is a product over positions.
    unusable_rows = np.bincount(request_of_row, weights=~usable, minlength=len(starts))
    is_request_kept = unusable_rows == 0
    kept = is_request_kept[request_of_row]
    if is_request_kept.sum() < 2:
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
    number_among_kept = np.cumsum(is_request_kept) - 1
    log = LoggedChoices(
        requests=number_among_kept[request_of_row[kept]],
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
            present = values[name][~np.isnan(values[name])]
            count = np.count_nonzero((present < 0) | (present > 1))
            problem = f"column {name} is outside [0, 1] in {count:,} of {len(present):,} rows"
            if count > _MOST_INVALID * len(present):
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
