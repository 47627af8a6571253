"""The Embeddings result type, and the messages of a lookup.

A packed field of fixed-size numbers has the bytes of a little-endian array. The large fields are therefore appended to
the serialized message as they are, because protobuf would convert each number.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.serving import predict_pb2 as pb
from trilith.serving.array_columns import ARROW_ARRAYS, field_header
from trilith.serving.errors import FeatureValueError
from trilith.serving.prediction import decode_version, encode_version
from trilith.serving.recommend_messages import values_to_strings

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import F32, Bool
    from trilith.serving.replica.freshness import ModelVersion


@dataclass(frozen=True, slots=True)
class Embeddings:
    """The embeddings of the n IDs of a lookup, in request order.

    Attributes:
        embeddings: float32[n, dim].
        weights: float32[n, k], the linear weights. A factorization machine has one for each label, and a job of
            tables alone has none.
        found: bool[n]. An ID that is not found has the values that training would read: its initial ones, or zeros
            if its feature has `admission`.
        version: The model version. Some rows may already be from the next one.
        staleness_s: The age in seconds of the oldest shard's weights.
        model: The model that responded.
    """

    embeddings: F32
    weights: F32
    found: Bool
    version: ModelVersion
    staleness_s: float
    model: str


def serialize_lookup(feature: str, ids: Any, model: str = "") -> bytes:
    """Return the bytes of a LookupRequest for one ID, or for a list or array of IDs. Raises FeatureValueError."""
    request = pb.LookupRequest(feature=feature, model=model)
    ids = _as_list_or_array(feature, ids)
    if isinstance(ids, np.ndarray) and ids.dtype.kind in "iu":
        # An unsigned integer from 2^63 up is the same ID as the signed one with its bits.
        ints = _packed_field(pb.LookupRequest.INTS_FIELD_NUMBER, ids.astype("<i8", copy=False))
        return b"".join([request.SerializeToString(), *ints])

    if not (isinstance(ids, list) and _add_plain_ids(request, ids)):
        request.strings.extend(values_to_strings(feature, ids))
    return request.SerializeToString()


def _as_list_or_array(feature: str, ids: Any) -> Any:
    """Convert an array of any library to a 1-D NumPy array or a list. Other values are returned as they are."""
    if isinstance(ids, ARROW_ARRAYS):
        has_only_integers = pt.is_integer(ids.type) and not ids.null_count
        return ids.to_numpy() if has_only_integers else ids.to_pylist()
    if isinstance(ids, tuple | range):
        return list(ids)
    if not hasattr(ids, "__array__"):
        return ids

    array = np.atleast_1d(ids)
    if array.ndim != 1:
        raise FeatureValueError(feature, f"the IDs have the shape {array.shape}; flatten them")
    return array.tolist() if array.dtype.kind in "OU" else array


def _add_plain_ids(request: pb.LookupRequest, ids: list[Any]) -> bool:
    """Add IDs that are all strings or all 64-bit integers to a request. Return False for any others."""
    types = set(map(type, ids))
    if types not in ({int}, {str}):
        return False

    field: Any = request.ints if types == {int} else request.strings
    try:
        field.extend(ids)
    except ValueError:  # an oversized integer or invalid UTF-8
        del field[:]
        return False
    return True


def serialize_embeddings(result: Embeddings) -> bytes:
    """Return the bytes of a LookupResponse."""
    message = pb.LookupResponse
    scalars = message(
        dim=result.embeddings.shape[1],
        linear_weights=result.weights.shape[1],
        version=encode_version(result.version),
        staleness_s=result.staleness_s,
        newest_event_ts_us=result.version.newest_event_ts_us,
        model=result.model,
    )
    parts = [
        scalars.SerializeToString(),
        *_packed_field(message.FOUND_FIELD_NUMBER, result.found),
        *_packed_field(message.WEIGHTS_FIELD_NUMBER, result.weights),
        *_packed_field(message.EMBEDDINGS_FIELD_NUMBER, result.embeddings),
    ]
    return b"".join(parts)


def _packed_field(number: int, values: npt.NDArray[Any]) -> tuple[bytes | memoryview, ...]:
    if not values.size:
        return ()
    return field_header(number, values.nbytes), np.ascontiguousarray(values).data


def decode_embeddings(response: pb.LookupResponse) -> Embeddings:
    """Convert a LookupResponse to Embeddings. The missing ShardVersion.sealed_us is set to 0."""
    count = len(response.found)
    embeddings = np.asarray(response.embeddings, np.float32)
    weights = np.asarray(response.weights, np.float32)
    return Embeddings(
        embeddings=embeddings.reshape(count, response.dim),
        weights=weights.reshape(count, response.linear_weights),
        found=np.asarray(response.found, np.bool_),
        version=decode_version(response.version),
        staleness_s=response.staleness_s,
        model=response.model,
    )
