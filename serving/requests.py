"""Build request messages from Python values, for the client and for JSON requests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import date
from decimal import Decimal
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.columns.canonical import as_string
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, FeatureValueError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

# The value of a feature; a sequence gives several values to a multi-valued feature.
Scalar = str | bool | int | float | bytes | Decimal | date
FeatureValue = Scalar | Sequence[Scalar] | np.ndarray[Any, Any] | None

# The values of a feature for all candidates.
FeatureColumn = Sequence[FeatureValue] | np.ndarray[Any, Any]

# The types that columnar_request() does not check again. A JSON decoder would accept a large integer as a
# float and lose digits.
TRUSTED_TYPES = (int, str)

_INT64 = range(-(1 << 63), 1 << 63)
_EXACT = range(-(1 << 53), (1 << 53) + 1)  # the integers that a float64 represents exactly
_SEVERAL = frozenset({type(None), list, tuple, np.ndarray})

# The message fields for the most common Python types.
_FIELDS: dict[type, str] = {str: "string", int: "int", float: "number", bool: "bool"}
# Maps each single-value field to its repeated counterpart.
_PLURALS = {"string": "strings", "int": "ints", "number": "numbers", "bool": "bools"}


def compact_request(
    context: Mapping[str, FeatureValue], candidates: Sequence[Mapping[str, FeatureValue]]
) -> pb.PredictRequest:
    """Build a request that means the same as row_wise_request(), but is columnar if the candidates allow it.

    A columnar request takes a tenth of the time to build. Raises like row_wise_request().
    """
    if isinstance(candidates, list | tuple) and set(map(type, candidates)) == {dict}:
        first = candidates[0]
        if first and set(map(len, candidates)) == {len(first)}:
            columns = (((name, object), [*map(itemgetter(name), candidates)]) for name in first)
            with suppress(KeyError):
                if request := columnar_request(context, columns):
                    return request
    return row_wise_request(context, candidates)


def columnar_request(
    context: Mapping[str, Any], columns: Iterable[tuple[tuple[str, type], Sequence[Any]]]
) -> pb.PredictRequest | None:
    """Build a columnar request, or return None unless each feature has scalar values of one type.

    columns: ((name, type), values) of each candidate feature. The type is ignored unless it is in TRUSTED_TYPES.
    """
    request = pb.PredictRequest()
    add_shared, add_own = request.packed.context.add, request.packed.candidates.add
    for name, value in context.items():
        if value is not None and not _fill_column(add_shared(name=name), type(value), (value,)):
            return None
    for (name, kind), values in columns:
        if not _fill_column(add_own(name=name), kind, values):
            return None
    return request


def row_wise_request(
    context: Mapping[str, FeatureValue], candidates: Sequence[Mapping[str, FeatureValue]]
) -> pb.PredictRequest:
    """Build a row-wise request with one feature mapping per candidate. None omits a feature.

    Raises FeatureValueError for a value that cannot be sent.
    """
    if isinstance(candidates, Mapping):
        raise BadRequestError(
            "candidates must be a list of mappings; wrap a single candidate in a list"
        )
    return pb.PredictRequest(
        context=_encode_features(context, None),
        candidates=[
            pb.Candidate(features=_encode_features(c, i)) for i, c in enumerate(candidates)
        ],
    )


def packed_request(
    context: Mapping[str, FeatureValue], candidates: Mapping[str, FeatureColumn]
) -> pb.PredictRequest:
    """Build a columnar request, with one value per context feature and n values per candidate feature.

    A column is an array or a sequence of scalars, None or nested sequences (for several values).
    Raises FeatureValueError for a value that cannot be sent.
    """
    return pb.PredictRequest(
        packed=pb.PackedFeatures(
            context=[
                _encode_column(name, [value])
                for name, value in context.items()
                if value is not None
            ],
            candidates=[_encode_column(name, values) for name, values in candidates.items()],
        )
    )


def _fill_column(column: pb.Column, kind: type, values: Sequence[Any]) -> bool:
    """Fill a protobuf column with values of one scalar type. Return False if the types are incompatible."""
    if kind in TRUSTED_TYPES:
        repeated: Any = column.ints if kind is int else column.strings
    elif len(types := set(map(type, values))) == 1 and (field := _FIELDS.get(type(values[0]))):
        repeated = getattr(column, _PLURALS[field])
    elif types == {int, float} and all(type(v) is float or v in _EXACT for v in values):
        repeated = column.numbers
    else:
        return False
    try:
        repeated.values.extend(values)
    except ValueError:  # an integer that is too large
        return False
    return True


def _encode_features(
    features: Mapping[str, FeatureValue], candidate: int | None
) -> dict[str, pb.Value]:
    return {
        name: _encode_value(name, value, candidate)
        for name, value in features.items()
        if not _is_absent(value)
    }


def _is_absent(value: FeatureValue) -> bool:
    """Return whether a feature value is None or an empty sequence."""
    return value is None or (isinstance(value, list | tuple | np.ndarray) and len(value) == 0)


def _encode_value(name: str, value: Any, candidate: int | None) -> pb.Value:
    """Convert one example's feature value to a message."""
    field = _FIELDS.get(type(value))
    if field is not None:
        try:
            return pb.Value(**{field: value})
        except ValueError:  # an oversized integer or invalid UTF-8, handled below
            pass
    with _feature_error_context(name, candidate):
        if isinstance(value, list | tuple | np.ndarray):
            several = pb.Value()
            kind, plain = _infer_value_type(_to_python_list(value))
            getattr(several, _PLURALS[kind]).values.extend(plain)
            return several
        kind, (scalar,) = _infer_value_type([value])
        return pb.Value(**{kind: scalar})


def _encode_column(name: str, values: FeatureColumn) -> pb.Column:
    """Convert one feature's values for all examples to a packed column."""
    lengths: list[int] = []
    flat = _to_python_list(values)
    if not _SEVERAL.isdisjoint(map(type, flat)):
        lists = [_as_sequence(value) for value in flat]
        lengths = [len(several) for several in lists]
        flat = [value for several in lists for value in several]
    with _feature_error_context(name, None):
        kind, plain = _infer_value_type(flat)
        column = pb.Column(name=name, lengths=lengths)
        arm = getattr(column, _PLURALS[kind])
        arm.SetInParent()  # sent even if no example has a value
        arm.values.extend(plain)
        return column


def _to_python_list(values: Any) -> list[Any]:
    """Convert a sequence or array to a list of Python values."""
    if not isinstance(values, np.ndarray):
        return list(values)
    if values.dtype.kind == "M":  # nanoseconds would become numbers
        values = values.astype("datetime64[us]")
    items: list[Any] = values.tolist()
    return items


def _as_sequence(value: Any) -> Sequence[Any]:
    """Return one example's values as a sequence, which is empty for None."""
    if value is None:
        return ()
    return _to_python_list(value) if isinstance(value, list | tuple | np.ndarray) else (value,)


@contextmanager
def _feature_error_context(feature: str, candidate: int | None) -> Iterator[None]:
    """Re-raise conversion errors as FeatureValueError, naming the feature and candidate."""
    try:
        yield
    except (TypeError, UnicodeError) as error:
        raise FeatureValueError(
            feature,
            f"{error}; use a UTF-8 string, a number, a bool, a date, or a list of these",
            candidate,
        ) from error


def _infer_value_type(values: list[Any]) -> tuple[str, list[Any]]:
    """Choose a protobuf value type for a list of values, and return its name and the converted values.

    Mixed and unsupported types are sent as canonical strings, which mean the same to the server. Raises
    TypeError or UnicodeError.
    """
    types = set(map(type, values))
    if types <= {str}:
        return "string", values
    if types == {float}:
        return "number", values
    if types == {bool}:
        return "bool", values
    if types == {int} and min(values) in _INT64 and max(values) in _INT64:
        return "int", values
    if types == {int, float} and all(type(v) is float or v in _EXACT for v in values):
        return "number", values
    return "string", [as_string(value) or "" for value in values]
