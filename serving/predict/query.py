"""Validate a request and convert it to a query: Arrow columns for the context and the candidates."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.columns.arrow import as_lists
from trilith.model.columns.canonical import as_string
from trilith.model.columns.time_units import is_wrong_unit, wrong_unit_message
from trilith.model.features.history import History
from trilith.serving.errors import BadRequestError, FeatureValueError, UnknownFeatureError
from trilith.serving.predict.inputs import build_column, input_fields, list_column

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from trilith.model.columns.arrow import Column
    from trilith.model.features import FeatureSpec
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.predict.inputs import InputField

# A dummy column that only carries the number of candidates.
_COUNT = "\0"

# The limit on a request's columns, known or not. Each takes a few microseconds, while other requests wait.
MOST_COLUMNS = 10_000

# The fields of Value that hold several values, and the type of each.
PLURALS = {"strings": "string", "ints": "int", "numbers": "number", "bools": "bool"}


@dataclass(frozen=True, slots=True)
class Query:
    """A validated prediction request. Its two record batches contain every column that the features read.

    candidates: One row per candidate. context: One shared row. event_ts_us: The time of the prediction.
    max_ids: A limit on the total number of feature IDs.
    synthetic: True for a synthetic warm-up query, whose invalid values are not rejected.
    histories: The items that the context brings for a history feature, by its name, latest first.
    session, guest: As in a Recommend request, for a model with a history feature.
    removed: The removed inputs that the request had, and that the query omits.
    """

    candidates: pa.RecordBatch
    context: pa.RecordBatch
    event_ts_us: int
    max_ids: int | None = None
    synthetic: bool = False
    histories: Mapping[str, Sequence[str]] = field(default_factory=dict)
    session: tuple[str, ...] = ()
    guest: str = ""
    removed: Collection[str] = ()

    @property
    def size(self) -> int:
        return self.candidates.num_rows

    def sizes(self) -> tuple[int, int]:
        """Return the number of bytes in the context, and in all candidates."""
        return self.context.get_total_buffer_size(), self.candidates.get_total_buffer_size()


@dataclass(frozen=True, slots=True)
class QueryRules:
    """The allowed fields and size limits of a prediction request.

    also: Extra columns to accept and log with impressions, namely statistics and other models' inputs.
    histories: The names of the history features, for which a context may bring items.
    removed: The columns that only earlier versions of the models read. Requests may have them, but they are not parsed.
    """

    fields: Mapping[str, InputField]
    max_candidates: int
    max_ids: int | None = None
    also: frozenset[str] = frozenset()
    histories: frozenset[str] = frozenset()
    removed: frozenset[str] = frozenset()

    def accepts_column(
        self, name: str, candidate: int | None = None, *, ignore_unknown: bool
    ) -> bool:
        """Return True if the model accepts a column. Return False for one to skip, and raise for any other.

        candidate: The index of the candidate that has the column, for the UnknownFeatureError.
        ignore_unknown: Whether to skip every unknown column, and not only the removed ones.
        """
        if name in self.fields or name in self.also or name in self.histories:
            return True
        if ignore_unknown or name in self.removed:
            return False

        reason = f"is not an input of this model, which accepts {', '.join(sorted(self.fields))}"
        sources = [
            column for column, input_field in self.fields.items() if name in input_field.features
        ]
        if sources:
            reason += f"; it is computed from {' and '.join(sources)}, so send that instead"
        raise UnknownFeatureError(name, reason, candidate)

    def history_items(self, name: str, values: Sequence[object]) -> list[str]:
        """Return the items that a context brings for a history, as strings. Raises FeatureValueError."""
        if len(values) > self.max_candidates:
            raise FeatureValueError(
                name,
                f"has {len(values)} items, but this server accepts at most {self.max_candidates}",
            )
        return [as_string(value) or "" for value in values]


def build_query_rules(spec: FeatureSpec, max_candidates: int, max_ids: int | None) -> QueryRules:
    """Return the rules for requests to a model with these features."""
    also = frozenset(spec.counted_feature_names)
    histories = frozenset(feature.name for feature in spec.features if isinstance(feature, History))
    removed = frozenset(spec.removed_inputs)
    return QueryRules(input_fields(spec), max_candidates, max_ids, also, histories, removed)


def read_query(request: pb.PredictRequest, rules: QueryRules, now_us: int) -> Query:
    """Convert a row-wise or packed request to a Query. `now_us` is the default event time.

    Raises BadRequestError, or its subclass FeatureValueError for a single bad feature. The values themselves
    are validated later, by the features (Predictor.predict).
    """
    is_packed = request.HasField("packed")
    if is_packed and (request.candidates or request.context):
        raise BadRequestError("send either context and candidates, or packed, not both")

    reader = _RequestReader(rules, ignore_unknown=request.ignore_unknown_features)
    if is_packed:
        context, candidates, size = reader.parse_packed(request.packed)
    else:
        context, candidates, size = reader.parse_row_wise(request.context, request.candidates)
    duplicate = next((name for name in candidates if name in context), None)
    if duplicate is not None:
        raise FeatureValueError(
            duplicate,
            "this feature appears in both the context and the candidates; send it in only one of them",
        )

    histories = _pop_histories(rules, context, candidates) if rules.histories else {}
    for name in rules.fields:
        if name not in context and name not in candidates:
            context[name] = pa.nulls(1)

    candidates[_COUNT] = pa.nulls(size)
    time_us = event_time(request, now_us)
    return Query(
        _to_record_batch(candidates),
        _to_record_batch(context),
        time_us,
        rules.max_ids,
        histories=histories,
        removed=reader.removed,
    )


def _pop_histories(
    rules: QueryRules, context: dict[str, Column], candidates: Mapping[str, Column]
) -> dict[str, list[str]]:
    """Remove the histories from a context's columns, and return their items. Raises FeatureValueError."""
    histories = {}
    # A name that is also an input column is read as that column.
    for name in rules.histories - rules.fields.keys():
        if name in candidates:
            raise FeatureValueError(
                name, "is a history; send it in the context, not with candidates"
            )
        if name in context:
            items = as_lists(context.pop(name)).values.to_pylist()
            histories[name] = rules.history_items(name, items)
    return histories


def ensure_fields(query: Query, fields: Iterable[str]) -> Query:
    """Return the query with each of these fields exactly once. A field that it lacks gets a missing value."""
    context: dict[str, Any] = dict.fromkeys(fields, pa.nulls(1))
    context.update(zip(query.context.schema.names, query.context.columns, strict=True))
    for name in query.candidates.schema.names:
        context.pop(name, None)  # a recommender leaves a missing item in the context
    return replace(query, context=_to_record_batch(context))


def validate_candidate_count(size: int, max_candidates: int) -> int:
    """Return the candidate count `size`. Raises BadRequestError if it is zero or too large."""
    if size == 0:
        raise BadRequestError("the request has no candidates; send at least one")
    if size > max_candidates:
        raise BadRequestError(
            f"the request has {size} candidates, but this server accepts at most {max_candidates}; "
            "split the request. If the model uses slate statistics, splitting changes the predictions, "
            "so raise serve.max_candidates instead"
        )
    return size


def check_column_count(count: int) -> None:
    """Raise BadRequestError if a request has too many features."""
    if count > MOST_COLUMNS:
        raise BadRequestError(
            f"the request has {count:,} features, but the limit is {MOST_COLUMNS:,}; send only the "
            "model's features"
        )


def no_value_error(name: str, candidate: int | None = None) -> FeatureValueError:
    return FeatureValueError(
        name, "the feature was sent without a value; omit a feature if it is missing", candidate
    )


def _to_record_batch(columns: Mapping[str, Column]) -> pa.RecordBatch:
    return pa.RecordBatch.from_arrays(list(columns.values()), names=list(columns))


def event_time(request: pb.PredictRequest | pb.RecommendRequest, now_us: int) -> int:
    """Return the time of a request, which defaults to `now_us`. Raises BadRequestError."""
    if not request.HasField("event_ts_us"):
        return now_us
    if is_wrong_unit(request.event_ts_us):
        raise BadRequestError(wrong_unit_message(request.event_ts_us))
    return request.event_ts_us


class _RequestReader:
    """Converts a request's features to columns. A row-wise request has a map of features for each candidate, and a
    packed one has a column for each feature.
    """

    def __init__(self, rules: QueryRules, *, ignore_unknown: bool) -> None:
        # The removed inputs that the request has.
        self.removed: set[str] = set()
        self._rules = rules
        self._ignores_unknown = ignore_unknown
        self._max_candidates = rules.max_candidates

    def parse_row_wise(
        self, context: Mapping[str, pb.Value], candidates: Sequence[pb.Candidate]
    ) -> tuple[dict[str, Column], dict[str, Column], int]:
        """Parse a row-wise request into (context columns, candidate columns, candidate count)."""
        check_column_count(len(context))
        size = validate_candidate_count(len(candidates), self._max_candidates)
        shared = self._examples_to_columns([context], shared=True)
        columns = self._examples_to_columns(
            (candidate.features for candidate in candidates), size=size
        )
        return shared, columns, size

    def parse_packed(
        self, packed: pb.PackedFeatures
    ) -> tuple[dict[str, Column], dict[str, Column], int]:
        """Parse a packed request into (context columns, candidate columns, candidate count)."""
        check_column_count(len(packed.context) + len(packed.candidates))
        sizes = {column.name: _example_count(column) for column in packed.candidates}
        size = validate_candidate_count(next(iter(sizes.values()), 0), self._max_candidates)

        for name, count in sizes.items():
            if count != size:
                first = next(iter(sizes))
                raise FeatureValueError(
                    name,
                    f"has {count} candidates, while {first!r} has {size}; each candidate column needs "
                    "one entry per candidate",
                )
        for column in packed.context:
            if _example_count(column) != 1:
                raise FeatureValueError(
                    column.name,
                    f"has {_example_count(column)} examples, but a context column must have exactly one",
                )
        return self._packed_columns(packed.context), self._packed_columns(packed.candidates), size

    def _accepts_column(self, name: str, candidate: int | None) -> bool:
        if name in self._rules.removed:
            self.removed.add(name)
        return self._rules.accepts_column(name, candidate, ignore_unknown=self._ignores_unknown)

    def _examples_to_columns(
        self, examples: Iterable[Mapping[str, pb.Value]], *, size: int = 1, shared: bool = False
    ) -> dict[str, Column]:
        """Convert `size` maps from names to values into columns. `shared` marks the context, for error messages."""
        values_by_name: dict[str, _FeatureValues] = {}
        for i, example in enumerate(examples):
            for name, value in example.items():
                gathered = values_by_name.get(name)
                if gathered is None:
                    if not self._accepts_column(name, None if shared else i):
                        continue
                    gathered = values_by_name[name] = _FeatureValues(size)
                oneof_case = value.WhichOneof("kind")
                if oneof_case is None:
                    raise no_value_error(name, None if shared else i)
                gathered.put(i, oneof_case, getattr(value, oneof_case))
        return {name: gathered.column() for name, gathered in values_by_name.items()}

    def _packed_columns(self, columns: Iterable[pb.Column]) -> dict[str, Column]:
        out: dict[str, Column] = {}
        for column in columns:
            if column.name in out:
                raise FeatureValueError(
                    column.name,
                    "the feature appears in two columns of the request; send it only once",
                )
            if self._accepts_column(column.name, None):
                out[column.name] = _unpack_column(column)
        return out


class _FeatureValues:
    """The values of one feature, gathered from the examples that have it."""

    def __init__(self, size: int) -> None:
        self._oneof_cases: set[str] = set()
        self._values: list[Any] = [None] * size

    def put(self, example: int, oneof_case: str, value: Any) -> None:
        """Store one example's value. `oneof_case` is the field of Value that holds it."""
        self._oneof_cases.add(oneof_case)
        self._values[example] = value

    def column(self) -> Column:
        """Return the values as a typed column. Mixed types become strings."""
        if self._oneof_cases.isdisjoint(PLURALS):
            if len(self._oneof_cases) == 1:
                return build_column(next(iter(self._oneof_cases)), self._values)
            return build_column("string", [as_string(value) for value in self._values])

        lists = [_as_sequence(value) for value in self._values]
        lengths = np.fromiter(map(len, lists), dtype=np.int64, count=len(lists))
        flat = [value for values in lists for value in values]
        kinds = {PLURALS.get(oneof_case, oneof_case) for oneof_case in self._oneof_cases}
        if len(kinds) == 1:
            (kind,) = kinds
            values = build_column(kind, flat)
        else:
            values = build_column("string", [as_string(value) for value in flat])
        return list_column("", values, lengths)


def _as_sequence(value: Any) -> Sequence[Any]:
    """Return one example's values, given None, a scalar, or a message with repeated values."""
    if value is None:
        return ()
    several: Sequence[Any] | None = getattr(value, "values", None)
    return (value,) if several is None else several


def _packed_values(column: pb.Column) -> tuple[str, Sequence[Any]]:
    """Return the type and the values of a packed column."""
    oneof_case = column.WhichOneof("values")
    if oneof_case is None:
        raise FeatureValueError(column.name, "the column has no values; omit the column instead")
    return PLURALS[oneof_case], getattr(column, oneof_case).values


def _example_count(column: pb.Column) -> int:
    """Count the examples. A list column has a length for each, and any other column a value for each."""
    return len(column.lengths) or len(_packed_values(column)[1])


def _unpack_column(column: pb.Column) -> Column:
    value_type, values = _packed_values(column)
    flat: Any = values
    if value_type == "int":
        flat = np.fromiter(values, dtype=np.int64, count=len(values))
    elif value_type == "number":
        flat = np.fromiter(values, dtype=np.float64, count=len(values))
    else:
        flat = list(values)

    if not column.lengths:
        return build_column(value_type, flat)
    lengths = np.fromiter(column.lengths, dtype=np.int64, count=len(column.lengths))
    return list_column(column.name, build_column(value_type, flat), lengths)
