"""Declare counters and gauges as fields of dataclasses, next to the code that measures them.

The name of a field is the metric's name in JSON, and its declaration gives the Prometheus series. Code that
sums, stores, prints or exports a record iterates over these declarations instead of listing the names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields
from functools import cache, reduce
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, dataclass_transform

if TYPE_CHECKING:
    from collections.abc import Iterable

    from _typeshed import DataclassInstance


class MetricSpec(NamedTuple):
    """The declaration of one metric. See counter() for the fields."""

    kind: Literal["counter", "gauge"]
    series: str | None
    description: str
    labels: Mapping[str, str]
    title: str = ""
    by: str | None = None
    keys: tuple[str, ...] = ()


def counter(
    series: str | None,
    description: str,
    *,
    title: str = "",
    by: str | None = None,
    keys: tuple[str, ...] = (),
    **labels: str,
) -> Any:
    """Declare a dataclass field as a count that starts at zero.

    series: The Prometheus name without `trilith_` and `_total`, or None if the count is not exported.
    description: The help text. title: The name in terminal tables, if the field's name is not clear enough.
    by: Makes the field a mapping from the values of this label to counts. Its `keys` are exported even at zero.
    labels: Constant labels, which let several fields share a series.
    """
    metadata = {MetricSpec: MetricSpec("counter", series, description, labels, title, by, keys)}
    if by is None:
        return field(default=0, metadata=metadata)
    return field(default_factory=dict, metadata=metadata)


def gauge(series: str, description: str, *, default: Any = MISSING, by: str | None = None) -> Any:
    """Declare a dataclass field as a current value, as in counter(). A field `*_us` is exported in seconds."""
    metadata = {MetricSpec: MetricSpec("gauge", series, description, {}, by=by)}
    if by is None:
        return field(default=default, metadata=metadata)
    return field(default_factory=dict, metadata=metadata)


@dataclass_transform(frozen_default=True, field_specifiers=(gauge, field))
def status_record[T](cls: type[T]) -> type[T]:
    """Turn a class into a frozen dataclass. Type checkers then know that a gauge may have no default."""
    return dataclass(frozen=True, slots=True)(cls)


@cache
def declared_metrics(record_type: Any) -> Mapping[str, MetricSpec]:
    """Return the metrics that a dataclass declares, by the names of their fields."""
    declared = (member for member in fields(record_type) if MetricSpec in member.metadata)
    return {member.name: member.metadata[MetricSpec] for member in declared}


def metric_values(record_type: type, record: object) -> dict[str, Any]:
    """Return a record's values of the metrics that a dataclass declares, by their names in JSON."""
    return {name: getattr(record, name) for name in declared_metrics(record_type)}


def sum_records[Record: DataclassInstance](
    record_type: type[Record], records: Iterable[Record]
) -> Record:
    """Add up records field by field. Mappings add up by key, and tuples by position."""
    addends = [record_type(), *records]
    return record_type(
        **{
            member.name: reduce(_add_values, (getattr(record, member.name) for record in addends))
            for member in fields(record_type)
        }
    )


def none_to_nan(value: float | None) -> float:
    return float("nan") if value is None else value


def _add_values(left: Any, right: Any) -> Any:
    if isinstance(left, Mapping):
        return {key: left.get(key, 0) + right.get(key, 0) for key in {**left, **right}}
    if isinstance(left, tuple):
        return tuple(map(sum, zip_longest(left, right, fillvalue=0)))
    return left + right
