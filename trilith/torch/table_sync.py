"""Keep the ranks' copies of some tables equal (docs/design/library.md#embeddings-under-ddp).

The copies start equal, and each step applies the same gradient at the same time of the table's clock. Admission, expiry
and capacity depend on nothing else, so they need no messages.

All ranks decide from the same gathered values. An error is therefore raised on every rank, and leaves none waiting.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from xxhash import xxh3_64

from trilith.base.errors import SpecError
from trilith.torch import hinted
from trilith.torch.ids import common_id_type
from trilith.torch.stand_ins import match_rows
from trilith.torch.storage import Storage

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import Bool
    from trilith.torch.collectives import Ranks
    from trilith.torch.gradients import Accumulator, PartialGradient
    from trilith.torch.handle import Handle
    from trilith.torch.ids import IdType

    # The handles of a model's tables, by the names of their modules.
    Tables = Mapping[str, Handle]


class _Report(NamedTuple):
    """One rank's message about one table at the end of a backward pass."""

    gradient: PartialGradient | None
    id_type: IdType | None
    time_s: int | None  # the latest time of the gradient's lookups, if they had one
    last_step: dict[str, Any]  # the number of steps, and the optimizer settings of the latest
    was_edited: bool  # see Storage.was_edited


def copy_from_first_rank(tables: Tables, ranks: Ranks) -> None:
    """Replace each table with that of the first rank. Raises SpecError if the ranks created them with different options."""
    _check_same_options(tables, ranks)

    for handle in tables.values():
        handle.table_gradient.storage.copy_from_first_rank(ranks)


def average_gradients(tables: Tables, ranks: Ranks) -> None:
    """Give each table the mean of the ranks' gradients. Raises SpecError if the ranks' tables differ."""
    accumulators = [handle.table_gradient for handle in tables.values()]
    own_reports = [_report(accumulator) for accumulator in accumulators]
    reports_by_table = _exchange(tables, own_reports, ranks)

    for name, accumulator, reports in zip(tables, accumulators, reports_by_table, strict=True):
        storage = accumulator.storage
        storage.id_type = functools.reduce(common_id_type, [report.id_type for report in reports])
        if isinstance(storage, Storage) and any(report.was_edited for report in reports):
            _check_same_contents(name, storage, ranks)
        accumulator.advance_to(_latest_time(reports))

    # A rank with an earlier time may have read a row that has expired by the time of the step. Each rank checks only
    # its own keys, because that takes a request if the table is on shards.
    rows_by_rank: list[list[Bool | None]] = [[None] * len(tables)] * ranks.group.size()
    if any(_has_earlier_gradient(reports) for reports in reports_by_table):
        own_rows = list(map(_rows_at_step, accumulators, own_reports, strict=True))
        rows_by_rank = ranks.gather(own_rows, topic="rows")

    for index, handle in enumerate(tables.values()):
        reports = reports_by_table[index]
        gradients = [report.gradient for report in reports if report.gradient is not None]
        if not gradients:
            continue
        strings = {key: text for gradient in gradients for key, text in gradient.strings.items()}
        storage = handle.table_gradient.storage
        is_local = isinstance(storage, Storage)
        mean = _mean(reports, [rows[index] for rows in rows_by_rank], sort=is_local)
        storage.preview(_latest_time(reports))
        handle.table_gradient.replace_local_gradient(mean, strings, handle.device)


def _report(accumulator: Accumulator) -> _Report:
    storage = accumulator.storage
    gradient = accumulator.local_gradient()
    return _Report(
        gradient=gradient,
        id_type=storage.id_type,
        time_s=accumulator.time_s,
        last_step=storage.describe_steps(),
        was_edited=isinstance(storage, Storage) and storage.was_edited,
    )


def _exchange(
    tables: Tables, own_reports: Sequence[_Report], ranks: Ranks
) -> list[tuple[_Report, ...]]:
    """Return each table's reports by rank. Raises an error if the ranks' steps differ, or if a rank has deferred one."""
    own_failures = [handle.table_gradient.storage.take_failure() for handle in tables.values()]
    messages = ranks.gather((own_reports, own_failures), topic="gradients")
    reports_by_table = list(zip(*(reports for reports, _ in messages), strict=True))

    for name, reports in zip(tables, reports_by_table, strict=True):
        _check_same_steps(name, reports)
    for _, failures in messages:
        for failure in failures:
            if failure is not None:
                raise failure
    return reports_by_table


def _latest_time(reports: Sequence[_Report]) -> int | None:
    return max((report.time_s for report in reports if report.time_s is not None), default=None)


def _has_earlier_gradient(reports: Sequence[_Report]) -> bool:
    time_s = _latest_time(reports)
    return any(report.gradient is not None and report.time_s != time_s for report in reports)


def _rows_at_step(accumulator: Accumulator, report: _Report) -> Bool | None:
    """Return which keys of this rank's report have a row at the time of the step, or None if none can have changed."""
    storage = accumulator.storage
    version = storage.version_at(accumulator.time_s)
    if report.gradient is None or version == storage.version_at(report.time_s):
        return None
    return storage.has_rows(report.gradient.keys, version)


def _mean(
    reports: Sequence[_Report], rows: Sequence[Bool | None], *, sort: bool
) -> hinted.GradientTotal:
    """Average the gradients, and sum the occurrences. Every rank adds in the same order, so all get the same bits.

    rows: The result of _rows_at_step() on each rank.
    sort: Whether to sort the keys while they are merged, which is cheaper than sorting the result.
    """
    totals = []
    for report, has_row in zip(reports, rows, strict=True):
        if report.gradient is None:
            continue
        keys, grads, counts, had_row, _ = report.gradient
        # A key can be in another row on each rank, so these hints only show whether it has one.
        total = hinted.GradientTotal(keys, had_row.astype(np.int64) - 1, grads, counts)
        totals.append(total if has_row is None else match_rows(total, has_row))

    scale = 1 / len(reports)
    if sort:
        return hinted.merge_totals(totals, scale)
    return hinted.add_gradient_totals(*totals, scale=scale)


def _check_same_options(tables: Tables, ranks: Ranks) -> None:
    options = {name: handle.table_gradient.storage.options() for name, handle in tables.items()}
    options_by_rank = ranks.gather(options)

    names_by_rank = [{"the list of embeddings": list(options)} for options in options_by_rank]
    if difference := _describe_difference(names_by_rank):
        raise SpecError(f"{difference}; create the same model on every rank")

    for name in tables:
        if difference := _describe_difference([options[name] for options in options_by_rank]):
            raise SpecError(
                f"the embedding {name!r} differs between the ranks: {difference}; create it with "
                "the same options on every rank"
            )


def _check_same_steps(name: str, reports: Sequence[_Report]) -> None:
    if difference := _describe_difference([report.last_step for report in reports]):
        raise SpecError(
            f"the embedding {name!r} differs between the ranks: {difference}; call "
            "optimizer.step() with the same settings on every rank, and load a checkpoint on "
            "every rank or before you wrap the model in DistributedDataParallel"
        )


def _check_same_contents(name: str, storage: Storage, ranks: Ranks) -> None:
    """Compare a digest of the whole table."""
    digest = xxh3_64(repr(storage.settings).encode())
    for key, array in storage.state().items():
        if key != "metadata":  # it has the learning rate, which _check_same_steps() covers
            digest.update(np.ascontiguousarray(array).data)

    if len(set(ranks.gather(digest.intdigest()))) > 1:
        raise SpecError(
            f"the embedding {name!r} has different contents on the ranks; call load_state_dict() "
            "and assign() with the same data on every rank, or before you wrap the model in "
            "DistributedDataParallel"
        )
    storage.was_edited = False


def _describe_difference(values_by_rank: Sequence[Mapping[str, Any]]) -> str | None:
    """Describe the first value that differs from that of rank 0, or return None if there is none."""
    for rank, values in enumerate(values_by_rank):
        for key, expected in values_by_rank[0].items():
            if values.get(key) != expected:
                return f"{key} is {expected!r} on rank 0, but {values.get(key)!r} on rank {rank}"
    return None
