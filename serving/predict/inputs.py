"""The input columns that a request may carry, and the conversion of their values to Arrow columns.

A column accepts values of any type, because the feature decides what they mean (model.columns.values): "12", 12 and
12.0 are the same ID, and "1.5" is a number.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.columns.arrow import ListColumn
from trilith.model.features import DenseFeature, MultiValued
from trilith.serving.errors import FeatureValueError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64
    from trilith.model.columns.arrow import Column
    from trilith.model.features import Feature, FeatureSpec

# The types of values in a request.
TYPES = ("string", "int", "number", "bool")

_ARROW: dict[str, pa.DataType] = {
    "string": pa.string(),
    "int": pa.int64(),
    "number": pa.float64(),
    "bool": pa.bool_(),
}


@dataclass(frozen=True, slots=True)
class InputField:
    """One input column of a request.

    kind: How the model uses the column. multi_valued: Whether an example may have several values.
    required: Whether the column has no default. size: The length of a vector column.
    features: The features and computed columns that read this column under another name.
    """

    name: str
    kind: str
    multi_valued: bool = False
    required: bool = False
    features: tuple[str, ...] = ()
    size: int | None = None


def input_fields(spec: FeatureSpec) -> dict[str, InputField]:
    """Return the request columns that the features read, by name.

    A computed column is replaced by its inputs. Crosses and time features add no columns.
    """
    fields: dict[str, InputField] = {}
    for feature in spec.features:
        for column in feature.columns:
            for field in _fields_of_column(spec, feature, column):
                other_names = dict.fromkeys(
                    name for name in (feature.name, column) if name != field.name
                )
                field = replace(field, features=tuple(other_names))
                earlier = fields.get(field.name)
                fields[field.name] = field if earlier is None else _merge_fields(earlier, field)
    return fields


def _fields_of_column(spec: FeatureSpec, feature: Feature, column: str) -> list[InputField]:
    """Return the request columns behind one column of a feature."""
    for computed in spec.computed:
        if computed.name == column:
            return [InputField(name, "computed") for name in computed.of]

    is_weights = isinstance(feature, MultiValued) and column == feature.weights
    kind = "weights" if is_weights else feature.kind
    required = feature.is_required and feature.name not in spec.held
    size = feature.size if isinstance(feature, DenseFeature) and feature.has_many else None
    return [InputField(column, kind, feature.has_many, required, size=size)]


def build_column(sent: str, values: Sequence[object] | np.ndarray[Any, Any]) -> Column:
    """Build an Arrow column of the type `sent` (see TYPES) from one value per example. None means missing."""
    column: Column = pa.array(values, _ARROW[sent])
    return column


def list_column(name: str, values: Column, lengths: I64) -> Column:
    """Build a list column from flat values and each example's list length (int64[n]).

    Raises FeatureValueError if the lengths do not add up.
    """
    if int(lengths.sum()) != len(values):
        raise FeatureValueError(
            name, f"lengths add up to {int(lengths.sum())}, but there are {len(values)} values"
        )
    offsets = np.zeros(len(lengths) + 1, dtype=np.int64)
    np.cumsum(lengths, out=offsets[1:])
    return ListColumn(offsets, values).column


def _merge_fields(first: InputField, other: InputField) -> InputField:
    """Return the description of a column that two features read."""
    kinds = first.kind.split("+")
    if other.kind not in kinds:
        kinds.append(other.kind)
    return replace(
        first,
        kind="+".join(kinds),
        multi_valued=first.multi_valued and other.multi_valued,
        required=first.required or other.required,
        features=tuple(dict.fromkeys((*first.features, *other.features))),
    )
