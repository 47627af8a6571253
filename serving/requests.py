"""Build request messages from Python values, for the client and for JSON requests.

A *row-wise* request has a map of features for each candidate. A *packed* or *columnar* request has a Column for each
feature, with flat values of one type. If a column has `lengths`, they give each example's number of values, and 0 is
a missing value. Some messages are built by concatenating serialized fields, which protobuf merges when it parses
them. field_header() gives the tag and length that precede a field's bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from functools import lru_cache, reduce
from operator import iadd, itemgetter
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.columns.canonical import as_string
from trilith.serving import predict_pb2 as pb
from trilith.serving.array_columns import ARROW_ARRAYS, encode_arrays, encode_batch, field_header
from trilith.serving.errors import BadRequestError, FeatureValueError

if TYPE_CHECKING:
    from collections.abc import Iterable

    CandidateColumns = (
        Mapping[str, "FeatureColumn | pa.Array[Any] | pa.ChunkedArray[Any]"]
        | pa.RecordBatch
        | pa.Table
    )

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
_LISTS = frozenset({list, tuple, np.ndarray})
_SEQUENCES: Any = (np.ndarray, list, tuple, *ARROW_ARRAYS)
_NUMPY_SCALARS = frozenset(np.dtype(code).type for code in "?bhilqBHILQefd")

# The message fields for the most common Python types.
_FIELDS: dict[type, str] = {str: "string", int: "int", float: "number", bool: "bool"}
# Maps each single-value field to its repeated counterpart.
_PLURALS = {"string": "strings", "int": "ints", "number": "numbers", "bool": "bools"}

# The parts of protobuf's wire format that are written by hand, for speed.
_INTS = pb.Column.INTS_FIELD_NUMBER
_NUMBERS = pb.Column.NUMBERS_FIELD_NUMBER
_ONE_NUMBER = field_header(pb.Numbers.VALUES_FIELD_NUMBER, 8)  # precedes a single float64
_CONTEXT = pb.PackedFeatures.CONTEXT_FIELD_NUMBER
_CANDIDATES = pb.PackedFeatures.CANDIDATES_FIELD_NUMBER


def compact_request(
    context: Mapping[str, FeatureValue], candidates: Sequence[Mapping[str, FeatureValue]]
) -> pb.PredictRequest:
    """Build a request that means the same as row_wise_request(), but is columnar if the candidates allow it.

    A columnar request takes a tenth of the time to build. Raises like row_wise_request().
    """
    if _are_dicts_of_one_size(candidates):
        # The type `object` makes columnar_request() look at the types of the values.
        columns = (((name, object), [*map(itemgetter(name), candidates)]) for name in candidates[0])
        with suppress(KeyError):  # the candidates have different features
            if request := columnar_request(context, columns):
                return request
    return row_wise_request(context, candidates)


def _are_dicts_of_one_size(candidates: Sequence[Mapping[str, FeatureValue]]) -> bool:
    if not isinstance(candidates, list | tuple) or set(map(type, candidates)) != {dict}:
        return False
    size = len(candidates[0])
    return size > 0 and set(map(len, candidates)) == {size}


def columnar_request(
    context: Mapping[str, Any], columns: Iterable[tuple[tuple[str, type], Sequence[Any]]]
) -> pb.PredictRequest | None:
    """Build a columnar request, or return None if only a row-wise request has the same meaning.

    columns: ((name, type), values) of each candidate feature. The type is ignored unless it is in TRUSTED_TYPES.
    """
    request = pb.PredictRequest()
    candidates = request.packed.candidates
    try:
        request.packed.MergeFromString(_serialize_context(context, keep_empty=False))
        for (name, kind), values in columns:
            types: set[type] = {kind} if kind in TRUSTED_TYPES else set(map(type, values))
            # A row-wise request would omit a feature that no candidate has. The first test only saves time.
            if types.isdisjoint(_FIELDS) and all(map(_is_absent, values)):
                continue

            column = candidates.add(name=name)
            _fill_column(column, values, types)
            if len(types) > 1 and _changes_missing_values(column, values, types):
                return None
    except TypeError, UnicodeError, FeatureValueError:
        return None  # row_wise_request() also reports the candidate
    return request if candidates else None


def _changes_missing_values(column: pb.Column, values: Sequence[Any], types: set[type]) -> bool:
    """Return whether the function of a computed column would see other missing values than in a row-wise request."""
    if float in types and column.HasField("strings"):
        return True  # NaN among strings becomes an empty string
    # None among scalars becomes an empty list. The column then has lengths, although no value is a nonempty list.
    return bool(column.lengths) and not any(
        type(value) in _LISTS and len(value) for value in values
    )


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
    request = pb.PredictRequest()
    _fill_features(request.context, context, candidate=None)
    for index, candidate in enumerate(candidates):
        _fill_features(request.candidates.add().features, candidate, index)
    return request


def packed_request(
    context: Mapping[str, FeatureValue], candidates: CandidateColumns
) -> pb.PredictRequest:
    """Build a columnar request, with one value per context feature and n values per candidate feature.

    A column is a NumPy or Arrow array, or a sequence of scalars, None or nested sequences (for several values).
    Raises FeatureValueError for a value that cannot be sent.
    """
    return pb.PredictRequest.FromString(serialize_packed(context, candidates))


def serialize_packed(
    context: Mapping[str, FeatureValue], candidates: CandidateColumns, options: bytes = b""
) -> bytes:
    """Return the bytes of packed_request(), after `options`, a serialized request without features."""
    # A column is either `encoded` by array operations, or converted value by value. Both are keyed by index.
    columns: dict[int, Any]
    if isinstance(candidates, pa.Table) and len(batches := candidates.to_batches()) == 1:
        [candidates] = batches
    if isinstance(candidates, pa.RecordBatch):
        names, encoded = encode_batch(candidates)
        columns = {
            index: candidates.column(index) for index in range(len(names)) if index not in encoded
        }
    elif isinstance(candidates, pa.Table):
        names = candidates.schema.names
        encoded = {}
        columns = dict(enumerate(candidates.columns))
    else:
        names = [*candidates]
        encoded = {}
        columns = {index: values for index, (_, values) in enumerate(candidates.items())}

    parts: list[bytes | memoryview] = [_serialize_context(context, keep_empty=True)]
    encoded |= encode_arrays(columns)
    for index, name in enumerate(names):
        python_values = None if index in encoded else _to_python_list(columns[index])
        try:
            if python_values is None:
                # Together, these three pieces are a serialized Column without its name.
                head, body, tail = encoded[index]
                head = _serialize_name(name) + head
            else:
                column = pb.Column(name=name)
                _fill_column(column, python_values, set(map(type, python_values)))
                head = tail = b""
                body = column.SerializeToString()
        except (TypeError, UnicodeError) as error:
            raise _value_error(name, python_values, error, candidate=None) from error
        parts += field_header(_CANDIDATES, len(head) + len(body) + len(tail)), head, body, tail

    header = field_header(pb.PredictRequest.PACKED_FIELD_NUMBER, sum(map(len, parts)))
    return b"".join([options, header, *parts])


@lru_cache(1 << 13)
def _serialize_name(name: str) -> bytes:
    return pb.Column(name=name).SerializeToString()


def _serialize_context(context: Mapping[str, Any], *, keep_empty: bool) -> bytes:
    """Return a PackedFeatures message with a column for each value but None. Raises FeatureValueError.

    keep_empty: Whether an empty list gets a column, instead of being omitted as in a row-wise request.
    """
    # Creating a message takes longer than serializing it, so all integer columns use the same one.
    ints = pb.Ints()
    integers = ints.values
    parts = list[bytes]()

    for name, original in context.items():
        is_plain = type(original) in _FIELDS or type(original) is list
        value = original if is_plain else _to_python(original)
        kind = type(value)
        try:
            # A float, an integer and a list of integers are common, so they are written without a Column message.
            if kind is float:
                body = _ONE_NUMBER + struct.pack("<d", value)
                parts += _context_header(name, _NUMBERS, len(body), None), body
                continue

            values = value if kind is list else (value,)
            length = len(value) if kind is list else None  # None for a scalar
            if kind is int or (length and set(map(type, values)) == {int}):
                try:
                    integers[:] = values
                except ValueError:  # an oversized integer, handled below
                    pass
                else:
                    body = ints.SerializeToString()
                    parts += _context_header(name, _INTS, len(body), length), body
                    continue

            is_omitted = value is None or (length == 0 and not keep_empty)
            if not is_omitted:
                column = pb.Column(name=name, lengths=None if length is None else [length])
                _fill_values(column, values, set(map(type, values)))
                body = column.SerializeToString()
                parts += field_header(_CONTEXT, len(body)), body
        except (TypeError, UnicodeError) as error:
            raise _value_error(name, value, error, candidate=None) from error
    return b"".join(parts)


@lru_cache(1 << 13)
def _context_header(name: str, field: int, size: int, length: int | None) -> bytes:
    """Return the bytes of a context column before its `size` bytes of values. A list has a `length`."""
    head = pb.Column(name=name, lengths=None if length is None else [length]).SerializeToString()
    head += field_header(field, size)
    return field_header(_CONTEXT, len(head) + size) + head


def _fill_column(column: pb.Column, values: Sequence[Any], types: set[type]) -> None:
    """Set a column to one entry per example. `types` has their types. Raises like _infer_value_type()."""
    if type(None) in types or not types.isdisjoint(_LISTS):
        lists = values if types <= {list, tuple} else [*map(_as_list, values)]
        column.lengths.extend([*map(len, lists)])
        values = reduce(iadd, lists, [])  # concatenates the lists
        types = set(map(type, values))
    _fill_values(column, values, types)


def _fill_values(message: pb.Column | pb.Value, values: Sequence[Any], types: set[type]) -> None:
    """Set the repeated field that suits scalars of these types. Raises like _infer_value_type()."""
    if len(types) == 1 and (field := _FIELDS.get(type(values[0]))):
        try:
            getattr(message, _PLURALS[field]).values.extend(values)
        except ValueError:  # an oversized integer or invalid UTF-8, handled below
            pass
        else:
            return

    field, plain = _infer_value_type(values)
    repeated = getattr(message, _PLURALS[field])
    repeated.SetInParent()  # sent even if no example has a value
    repeated.values.extend(plain)


def _fill_features(
    messages: Mapping[str, pb.Value], features: Mapping[str, Any], candidate: int | None
) -> None:
    """Add one example's features to a protobuf map. Raises FeatureValueError.

    candidate: The example's index for error messages, or None for the context.
    """
    for name, original in features.items():
        if field := _FIELDS.get(type(original)):
            try:
                setattr(messages[name], field, original)
                continue
            except ValueError:  # an oversized integer or invalid UTF-8, handled below
                pass

        value = _to_python(original)
        try:
            if type(value) is list:
                if value:
                    _fill_values(messages[name], value, set(map(type, value)))
            elif value is not None:
                field, (scalar,) = _infer_value_type([value])
                setattr(messages[name], field, scalar)
        except (TypeError, UnicodeError) as error:
            raise _value_error(name, value, error, candidate) from error


def _is_absent(value: FeatureValue) -> bool:
    """Return whether a feature value is None or an empty sequence."""
    return value is None or (isinstance(value, list | tuple | np.ndarray) and len(value) == 0)


def _to_python(value: Any) -> Any:
    """Convert a sequence or array to a list, and a NumPy or Arrow scalar to a Python value."""
    if type(value) is list:
        return value
    if type(value) in _NUMPY_SCALARS:
        return value.item()
    if isinstance(value, _SEQUENCES):
        return _to_python_list(value)
    return value.as_py() if isinstance(value, pa.Scalar) else value


def _to_python_list(values: Any) -> list[Any]:
    """Convert a sequence or array to a list of Python values."""
    if not isinstance(values, np.ndarray):
        return list(values.to_pylist() if isinstance(values, ARROW_ARRAYS) else values)
    if values.dtype.kind == "M":  # nanoseconds would become numbers
        values = values.astype("datetime64[us]")
    items: list[Any] = values.tolist()
    return items


def _as_list(value: Any) -> list[Any]:
    """Return one example's values as a list, which is empty for None."""
    if value is None:
        return []
    return _to_python_list(value) if isinstance(value, _SEQUENCES) else [value]


def _contains_dict(value: object) -> bool:
    value = _to_python(value)
    if isinstance(value, list | tuple):
        return any(map(_contains_dict, value))
    return isinstance(value, dict)


def _value_error(
    feature: str, value: object, error: Exception, candidate: int | None
) -> FeatureValueError:
    advice = "use a UTF-8 string, a number, a bool, a date, or a list of these"
    if _contains_dict(value):
        advice += '; send a map of weights as a list, such as ["sports:0.7"]'
    return FeatureValueError(feature, f"{error}; {advice}", candidate)


def _infer_value_type(values: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Choose a protobuf value type for a list of values, and return its name and the converted values.

    Mixed and unsupported types are sent as canonical strings, which mean the same to the server. Raises
    TypeError or UnicodeError.
    """
    types = set(map(type, values))
    if not types.isdisjoint(_NUMPY_SCALARS):
        values = [value.item() if type(value) in _NUMPY_SCALARS else value for value in values]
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
