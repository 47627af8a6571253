"""Request messages, which the client builds from Python values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import contextmanager
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.canonical import text_of
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, FeatureValueError

if TYPE_CHECKING:
    from collections.abc import Iterator

# The value of a feature; a sequence gives several values to a multi-valued feature.
Scalar = str | bool | int | float | bytes | Decimal | date
FeatureValue = Scalar | Sequence[Scalar] | np.ndarray[Any, Any] | None

# The values of a feature for all candidates.
FeatureColumn = Sequence[FeatureValue] | np.ndarray[Any, Any]

_INT64 = range(-(1 << 63), 1 << 63)
_EXACT = range(-(1 << 53), (1 << 53) + 1)  # the whole numbers that every float64 near them is
_SEVERAL = frozenset({type(None), list, tuple, np.ndarray})

# The fields for what nearly all values are.
_FIELDS: dict[type, str] = {str: "string", int: "int", float: "number", bool: "bool"}
# The field of a message that holds one value of a type, and the field that holds several.
_PLURALS = {"string": "strings", "int": "ints", "number": "numbers", "bool": "bools"}


def named_request(
    context: Mapping[str, FeatureValue], candidates: Sequence[Mapping[str, FeatureValue]]
) -> pb.PredictRequest:
    """A request by name; None leaves a feature out.

    Raises FeatureValueError for a value that no request can carry.
    """
    if isinstance(candidates, Mapping):
        raise BadRequestError("candidates are several mappings; put a single one into a list")
    return pb.PredictRequest(
        context=_values(context, None),
        candidates=[pb.Candidate(features=_values(c, i)) for i, c in enumerate(candidates)],
    )


def packed_request(
    context: Mapping[str, FeatureValue], candidates: Mapping[str, FeatureColumn]
) -> pb.PredictRequest:
    """A packed request: one value for each feature of the context, n for each of the candidates.

    A column is an array or a sequence. Its items are scalars, or, where candidates have none or
    several values, None or sequences. Raises FeatureValueError for a value that no request can
    carry.
    """
    return pb.PredictRequest(
        packed=pb.PackedFeatures(
            context=[
                _column(name, [value]) for name, value in context.items() if value is not None
            ],
            candidates=[_column(name, values) for name, values in candidates.items()],
        )
    )


def scalar_column(column: pb.Column, values: list[Any]) -> bool:
    """Fill a column with values that are all texts, all booleans, or all numbers that it holds exactly; False: they are not."""
    types = set(map(type, values))
    try:
        if len(types) == 1 and (field := _FIELDS.get(type(values[0]))) is not None:
            getattr(column, _PLURALS[field]).values.extend(values)
            return True
    except ValueError:  # an integer that is too large
        return False
    if types == {int, float} and all(type(v) is float or v in _EXACT for v in values):
        column.numbers.values.extend(values)
        return True
    return False


def _values(features: Mapping[str, FeatureValue], candidate: int | None) -> dict[str, pb.Value]:
    return {
        name: _value(name, value, candidate)
        for name, value in features.items()
        if not _is_absent(value)
    }


def _is_absent(value: FeatureValue) -> bool:
    """Whether a feature has no value: None, or an empty sequence."""
    return value is None or (isinstance(value, list | tuple | np.ndarray) and len(value) == 0)


def _value(name: str, value: Any, candidate: int | None) -> pb.Value:
    """One feature of one example."""
    field = _FIELDS.get(type(value))
    if field is not None:
        try:
            return pb.Value(**{field: value})
        except ValueError:  # an integer that is too large, or a text that is no UTF-8: see below
            pass
    with _naming(name, candidate):
        if isinstance(value, list | tuple | np.ndarray):
            several = pb.Value()
            kind, plain = _plain(_items(value))
            getattr(several, _PLURALS[kind]).values.extend(plain)
            return several
        kind, (one,) = _plain([value])
        return pb.Value(**{kind: one})


def _column(name: str, values: FeatureColumn) -> pb.Column:
    """One feature of all examples."""
    lengths: list[int] = []
    flat = _items(values)
    if not _SEVERAL.isdisjoint(map(type, flat)):
        lists = [_listed(value) for value in flat]
        lengths = [len(several) for several in lists]
        flat = [value for several in lists for value in several]
    with _naming(name, None):
        kind, plain = _plain(flat)
        column = pb.Column(name=name, lengths=lengths)
        arm = getattr(column, _PLURALS[kind])
        arm.SetInParent()  # sent even if no example has a value
        arm.values.extend(plain)
        return column


def _items(values: Any) -> list[Any]:
    """A sequence as Python values."""
    if not isinstance(values, np.ndarray):
        return list(values)
    if values.dtype.kind == "M":  # nanoseconds would become numbers
        values = values.astype("datetime64[us]")
    items: list[Any] = values.tolist()
    return items


def _listed(value: Any) -> Sequence[Any]:
    """The values of one example: none for None, one for a scalar."""
    if value is None:
        return ()
    return _items(value) if isinstance(value, list | tuple | np.ndarray) else (value,)


@contextmanager
def _naming(feature: str, candidate: int | None) -> Iterator[None]:
    """Say whose value it was that no request can carry."""
    try:
        yield
    except (TypeError, UnicodeError) as error:
        raise FeatureValueError(
            feature,
            f"{error}; give UTF-8 text, a number, a bool, a date, or a list of such",
            candidate,
        ) from error


def _plain(values: list[Any]) -> tuple[str, list[Any]]:
    """The type in which a message carries values, and the values in it.

    Values of several types, and of types that no message has, are sent as their canonical texts, which
    mean the same to the server. Raises TypeError and UnicodeError.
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
    return "string", [text_of(value) or "" for value in values]
