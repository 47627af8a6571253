"""Query: a checked request, as Arrow columns of the context and of the candidates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.canonical import text_of
from trilith.model.time_units import is_wrong_unit, wrong_unit_message
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.predict.inputs import column_of, list_column

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.model.arrow import Column
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.predict.inputs import InputField

# A column that no feature reads: it only carries the number of candidates.
_COUNT = "\0"

# Of a request, known or not: each takes some microseconds, in which nobody else is answered.
MOST_COLUMNS = 10_000

# The fields of Value that hold several values, and the type of each.
_PLURALS = {"strings": "string", "ints": "int", "numbers": "number", "bools": "bool"}


@dataclass(frozen=True, slots=True)
class Query:
    """What to predict.

    candidates: one row each. context: one row, shared by all candidates. Together they have every
    column that the features read. event_ts_us: the time of the prediction, microseconds since the
    Unix epoch. max_ids: how many fids may come of all candidates together; None: any number. made_up: nobody asks
    it, and values that features refuse do as well.
    """

    candidates: pa.RecordBatch
    context: pa.RecordBatch
    event_ts_us: int
    max_ids: int | None = None
    made_up: bool = False

    @property
    def size(self) -> int:
        return self.candidates.num_rows


@dataclass(frozen=True, slots=True)
class QueryRules:
    """What a request may carry: the fields by name, at most this many candidates, and the ids of Query.max_ids. also:
    columns that a request need not have: statistics, and what other models of the server read; a query has them too, since
    whoever learns from impressions needs them.
    """

    fields: Mapping[str, InputField]
    max_candidates: int
    max_ids: int | None = None
    also: frozenset[str] = frozenset()


def read_query(request: pb.PredictRequest, rules: QueryRules, now_us: int) -> Query:
    """The query of a request in either form, by name or packed. now_us: its time if it gives none.

    Raises BadRequestError; FeatureValueError, which is one, if a single feature is wrong. What the values
    mean, and whether they can be used, the features decide (Predictor.predict).
    """
    packed = request.HasField("packed")
    if packed and (request.candidates or request.context):
        raise BadRequestError("send either context and candidates, or packed, not both")
    reader = _Reader(rules, ignore_unknown=request.ignore_unknown_features)
    if packed:
        context, candidates, size = reader.packed(request.packed)
    else:
        context, candidates, size = reader.named(request.context, request.candidates)
    twice = next((name for name in candidates if name in context), None)
    if twice is not None:
        raise FeatureValueError(twice, "is in the context and in the candidates; send it in one")
    for name in rules.fields:
        if name not in context and name not in candidates:
            context[name] = pa.nulls(1)
    candidates[_COUNT] = pa.nulls(size)
    return Query(_batch(candidates), _batch(context), _event_time(request, now_us), rules.max_ids)


def checked_size(size: int, max_candidates: int) -> int:
    """How many candidates a request has. Raises BadRequestError for none, and for too many."""
    if size == 0:
        raise BadRequestError("there are no candidates; send at least one")
    if size > max_candidates:
        raise BadRequestError(
            f"there are {size} candidates; this server takes {max_candidates} at once, "
            "send the rest in further requests. If the model has statistics of slates, that changes the predictions: "
            "raise serve.max_candidates instead"
        )
    return size


def check_columns(count: int) -> None:
    """Raise BadRequestError for more features than a request may have."""
    if count > MOST_COLUMNS:
        raise BadRequestError(
            f"there are {count:,} features; send those of the model, and never more than {MOST_COLUMNS:,}"
        )


def _batch(columns: Mapping[str, Column]) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))


def _event_time(request: pb.PredictRequest, now_us: int) -> int:
    if not request.HasField("event_ts_us"):
        return now_us
    if is_wrong_unit(request.event_ts_us):
        raise BadRequestError(wrong_unit_message(request.event_ts_us))
    return request.event_ts_us


class _Reader:
    """Reads one request."""

    def __init__(self, rules: QueryRules, *, ignore_unknown: bool) -> None:
        self._fields = rules.fields
        self._also = rules.also
        self._max_candidates = rules.max_candidates
        self._ignore_unknown = ignore_unknown

    def named(
        self, context: Mapping[str, pb.Value], candidates: Sequence[pb.Candidate]
    ) -> tuple[dict[str, Column], dict[str, Column], int]:
        """The form by name: columns of the context and of the candidates, and how many candidates."""
        check_columns(len(context))
        size = checked_size(len(candidates), self._max_candidates)
        shared = self._gather([context], shared=True)
        each = self._gather((candidate.features for candidate in candidates), size=size)
        return shared, each, size

    def packed(self, packed: pb.PackedFeatures) -> tuple[dict[str, Column], dict[str, Column], int]:
        """The packed form; returns the same."""
        check_columns(len(packed.context) + len(packed.candidates))
        sizes = {column.name: _examples(column) for column in packed.candidates}
        size = checked_size(next(iter(sizes.values()), 0), self._max_candidates)
        for name, found in sizes.items():
            if found != size:
                first = next(iter(sizes))
                raise FeatureValueError(name, f"has {found} candidates, while {first!r} has {size}")
        for column in packed.context:
            if _examples(column) != 1:
                raise FeatureValueError(
                    column.name, f"has {_examples(column)} examples; the context is a single one"
                )
        return self._columns(packed.context), self._columns(packed.candidates), size

    def _knows(self, name: str, candidate: int | None) -> bool:
        """Whether the model has a column. Raises FeatureValueError for another that is not ignored."""
        if name in self._fields or name in self._also:
            return True
        if self._ignore_unknown:
            return False
        known = ", ".join(sorted(self._fields))
        read = [column for column, field in self._fields.items() if name in field.features]
        instead = f"; it is made of {' and '.join(read)}: send that instead" if read else ""
        raise FeatureValueError(name, f"is not one of this model's: {known}{instead}", candidate)

    def _gather(
        self, examples: Iterable[Mapping[str, pb.Value]], *, size: int = 1, shared: bool = False
    ) -> dict[str, Column]:
        """Columns from maps by name, one map an example."""
        found: dict[str, _Gathered] = {}
        for i, example in enumerate(examples):
            for name, value in example.items():
                gathered = found.get(name)
                if gathered is None:
                    if not self._knows(name, None if shared else i):
                        continue
                    gathered = found[name] = _Gathered(size)
                arm = value.WhichOneof("kind")
                if arm is None:
                    raise FeatureValueError(
                        name, "has no value; leave a missing feature out", None if shared else i
                    )
                gathered.put(i, arm, getattr(value, arm))
        return {name: gathered.column() for name, gathered in found.items()}

    def _columns(self, columns: Iterable[pb.Column]) -> dict[str, Column]:
        out: dict[str, Column] = {}
        for column in columns:
            if column.name in out:
                raise FeatureValueError(column.name, "has two columns; send one")
            if self._knows(column.name, None):
                out[column.name] = _unpacked(column)
        return out


class _Gathered:
    """The values of one feature, gathered from the examples that have it."""

    def __init__(self, size: int) -> None:
        self._arms: set[str] = set()
        self._values: list[Any] = [None] * size

    def put(self, example: int, arm: str, value: Any) -> None:
        """Add the value of one example; arm: the field of Value that holds it."""
        self._arms.add(arm)
        self._values[example] = value

    def column(self) -> Column:
        """The column, in the type of its values; values of several types become texts."""
        if self._arms.isdisjoint(_PLURALS):
            if len(self._arms) == 1:
                return column_of(next(iter(self._arms)), self._values)
            return column_of("string", [text_of(value) for value in self._values])
        several = [_listed(value) for value in self._values]
        lengths = np.fromiter(map(len, several), dtype=np.int64, count=len(several))
        flat = [value for values in several for value in values]
        kinds = {_PLURALS.get(arm, arm) for arm in self._arms}
        if len(kinds) == 1:
            (kind,) = kinds
            values = column_of(kind, flat)
        else:
            values = column_of("string", [text_of(value) for value in flat])
        return list_column("", values, lengths)


def _listed(value: Any) -> Sequence[Any]:
    """What one example has, as several values."""
    if value is None:
        return ()
    several: Sequence[Any] | None = getattr(value, "values", None)
    return (value,) if several is None else several


def _values(column: pb.Column) -> tuple[str, Sequence[Any]]:
    """The type and the values of a packed column."""
    arm = column.WhichOneof("values")
    if arm is None:
        raise FeatureValueError(
            column.name, "its column has no values; leave the column out instead"
        )
    return _PLURALS[arm], getattr(column, arm).values


def _examples(column: pb.Column) -> int:
    return len(column.lengths) or len(_values(column)[1])


def _unpacked(column: pb.Column) -> Column:
    sent, values = _values(column)
    flat: Any = values
    if sent == "int":
        flat = np.fromiter(values, dtype=np.int64, count=len(values))
    elif sent == "number":
        flat = np.fromiter(values, dtype=np.float64, count=len(values))
    else:
        flat = list(values)
    if not column.lengths:
        return column_of(sent, flat)
    lengths = np.fromiter(column.lengths, dtype=np.int64, count=len(column.lengths))
    return list_column(column.name, column_of(sent, flat), lengths)
