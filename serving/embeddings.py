"""The Embeddings result type, and the messages of a lookup.

A packed field of fixed-size numbers has the bytes of a little-endian array. The large fields are therefore joined to
the serialized message as they are, and a client reads them from its bytes. This saves protobuf's conversions and copies.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.types as pt

from trilith.serving import predict_pb2 as pb
from trilith.serving.array_columns import ARROW_ARRAYS, field_header
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.prediction import decode_version, encode_version
from trilith.serving.recommend_messages import values_to_strings

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import F32, Bool
    from trilith.serving.replica.freshness import ModelVersion

_INT64 = np.dtype("<i8")
# A field of type double is its tag, with the wire type 1, and 8 bytes.
_STALENESS_TAG = pb.LookupResponse.STALENESS_S_FIELD_NUMBER << 3 | 1
_STALENESS = struct.Struct("<Bd")
# The name and type of each packed field of a response, by its tag, which has the wire type 2.
_ARRAY_FIELDS: dict[int, tuple[str, np.dtype[Any]]] = {
    pb.LookupResponse.FOUND_FIELD_NUMBER << 3 | 2: ("found", np.dtype(np.bool_)),
    pb.LookupResponse.WEIGHTS_FIELD_NUMBER << 3 | 2: ("weights", np.dtype("<f4")),
    pb.LookupResponse.EMBEDDINGS_FIELD_NUMBER << 3 | 2: ("embeddings", np.dtype("<f4")),
}
# Many responses have the same version, but several models and replicas may be in use at once.
_CACHED_VERSIONS = 32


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
        staleness_s: The seconds since training last updated the weights, or confirmed that no examples were waiting.
        model: The model that responded.
    """

    embeddings: F32
    weights: F32
    found: Bool
    version: ModelVersion
    staleness_s: float
    model: str


def serialize_lookup(feature: str, ids: Any, model: str = "") -> bytes:
    """Return the bytes of a LookupRequest for one ID, or for a list or array of IDs. Raises BadRequestError."""
    if not all(isinstance(name, str) for name in (feature, model)):
        raise BadRequestError("a lookup's feature and model must be strings; pass the IDs second")
    names = _serialize_names(feature, model)

    ids = _as_list_or_array(feature, ids)
    if isinstance(ids, np.ndarray) and ids.dtype.kind in "iu":
        # An unsigned integer from 2^63 up is the same ID as the signed one with its bits.
        ints = _packed_field(pb.LookupRequest.INTS_FIELD_NUMBER, ids.astype(_INT64, copy=False))
        return b"".join([names, *ints])

    request = pb.LookupRequest()
    if not (isinstance(ids, list) and _add_plain_ids(request, ids)):
        request.strings.extend(values_to_strings(feature, ids))
    return names + request.SerializeToString()


@lru_cache
def _serialize_names(feature: str, model: str) -> bytes:
    try:
        return pb.LookupRequest(feature=feature, model=model).SerializeToString()
    except UnicodeError as error:
        raise FeatureValueError(feature, "its name or the model's is not valid Unicode") from error


def _as_list_or_array(feature: str, ids: Any) -> Any:
    """Convert one ID, or an array of any library, to a 1-D NumPy array or a list. Other values stay as they are."""
    if type(ids) is np.ndarray and ids.ndim == 1 and ids.dtype.kind in "iu":
        return ids
    if ids is None:
        return [None]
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
    if array.dtype.kind == "f" and hasattr(ids, "to_list"):
        return (
            ids.to_list()
        )  # a Series of integers with a null became floats, which round large IDs
    return array.tolist() if array.dtype.kind in "OU" or np.ma.is_masked(array) else array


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
    dim = result.embeddings.shape[1]
    linear_weights = result.weights.shape[1]
    parts = [
        *_packed_field(message.FOUND_FIELD_NUMBER, result.found),
        *_packed_field(message.WEIGHTS_FIELD_NUMBER, result.weights),
        *_packed_field(message.EMBEDDINGS_FIELD_NUMBER, result.embeddings),
        _serialize_model(result.model, result.version, dim, linear_weights),
        _STALENESS.pack(_STALENESS_TAG, result.staleness_s),
    ]
    return b"".join(parts)


@lru_cache(_CACHED_VERSIONS)
def _serialize_model(name: str, version: ModelVersion, dim: int, linear_weights: int) -> bytes:
    """Return the fields of a LookupResponse that change only with the model version."""
    return pb.LookupResponse(
        dim=dim,
        linear_weights=linear_weights,
        version=encode_version(version),
        newest_event_ts_us=version.newest_event_ts_us,
        model=name,
    ).SerializeToString()


def _packed_field(number: int, values: npt.NDArray[Any]) -> tuple[bytes | memoryview, ...]:
    if not values.size:
        return ()
    return field_header(number, values.nbytes), np.ascontiguousarray(values).data


def parse_embeddings(body: bytes) -> Embeddings:
    """Convert the bytes of a LookupResponse to Embeddings. The missing ShardVersion.sealed_us is set to 0."""
    arrays, rest = _split_leading_arrays(body)
    response = pb.LookupResponse.FromString(rest)

    # An array is among the other fields if it is empty, or if a proxy has reordered the message.
    for name, dtype in _ARRAY_FIELDS.values():
        if name not in arrays:
            arrays[name] = np.array(getattr(response, name)[:], dtype)

    count = len(arrays["found"])
    return Embeddings(
        embeddings=arrays["embeddings"].reshape(count, response.dim),
        weights=arrays["weights"].reshape(count, response.linear_weights),
        found=arrays["found"],
        version=_parse_version(response.version.SerializeToString()),
        staleness_s=response.staleness_s,
        model=response.model,
    )


def _split_leading_arrays(body: bytes) -> tuple[dict[str, npt.NDArray[Any]], bytes]:
    """Return copies of the packed fields with which a LookupResponse begins, and its remaining bytes."""
    arrays = {}
    offset = 0
    while offset < len(body) and body[offset] in _ARRAY_FIELDS:
        name, dtype = _ARRAY_FIELDS[body[offset]]
        size, offset = _read_varint(body, offset + 1)
        arrays[name] = np.frombuffer(body, dtype, size // dtype.itemsize, offset).copy()
        offset += size
    return arrays, body[offset:]


def _read_varint(body: bytes, start: int) -> tuple[int, int]:
    """Return the varint at an offset, and the offset after it."""
    value = 0
    offset = start
    while True:
        byte = body[offset]
        value |= (byte & 0x7F) << 7 * (offset - start)
        offset += 1
        if byte < 0x80:
            return value, offset


@lru_cache(_CACHED_VERSIONS)
def _parse_version(body: bytes) -> ModelVersion:
    return decode_version(pb.ModelVersion.FromString(body))
