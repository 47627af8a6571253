"""The Python types and protobuf conversions for Recommend requests and responses."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from decimal import Decimal
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from trilith.model.columns.canonical import as_string
from trilith.model.features.exact_numbers import LEAST_ROUNDED, MOST_ROUNDED
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.exploration.messages import encode_exploration
from trilith.serving.prediction import Prediction, decode_prediction
from trilith.serving.requests import row_wise_request

if TYPE_CHECKING:
    from trilith.serving.exploration.policies import Explore
    from trilith.serving.predict.context import Context
    from trilith.serving.requests import FeatureValue


@dataclass(frozen=True, slots=True)
class Between:
    """A filter for numbers within inclusive bounds. None leaves that side unbounded."""

    at_least: float | None = None
    at_most: float | None = None


@dataclass(frozen=True, slots=True)
class Not:
    """A filter that excludes one value or several."""

    values: FeatureValue


if TYPE_CHECKING:
    # Filters by attribute: a value, a list of allowed values, Not(...) or Between(...).
    Where = Mapping[str, FeatureValue | Between | Not]


@dataclass(frozen=True, slots=True)
class Recommendation(Prediction):
    """The top items as ID strings, best first, with their predictions. `among` is the catalog size.

    `reasons` has a text for each item, such as "after lamp" or "popular".
    `next_page` is the token to pass as `page` for the items that follow.
    """

    items: tuple[str, ...] = ()
    among: int = 0
    reasons: tuple[str, ...] = ()
    next_page: str = ""


@dataclass(frozen=True, slots=True)
class Item:
    """An item as it is served.

    Attributes:
        state: "available", "unavailable" (by serve.recommend.available), "withdrawn" or "unknown".
        attributes: The values by column, except vectors. Without keep_names, a server has only hashes of strings.
    """

    item: str
    state: str
    attributes: dict[str, Any]


def decode_items(messages: Iterable[pb.Item]) -> list[Item]:
    return [Item(item.item, item.state, json.loads(item.attributes_json)) for item in messages]


class TopItems(NamedTuple):
    """The top items, best first, with their features, predictions and reasons. `among` is the catalog size."""

    items: list[str]
    query: Context
    prediction: Prediction
    among: int
    reasons: list[str]
    next_page: str = ""
    # More columns for the impression log: see ImpressionLog.enqueue().
    logged: Mapping[str, Any] = MappingProxyType({})


def build_recommend_request(
    context: Mapping[str, FeatureValue] | None,
    k: int,
    where: Where | None,
    exclude: FeatureValue,
    *,
    session: FeatureValue = None,
    guest: FeatureValue = None,
    explore: Explore | None = None,
    max_per: Mapping[str, int] | None = None,
    page: str = "",
) -> pb.RecommendRequest:
    """Build a Recommend request. Raises BadRequestError for values that cannot be sent."""
    _check_count("k", k)
    if not isinstance(cast("object", page), str) or not page.isascii():
        raise BadRequestError(f"page is {page!r:.40}; send the next_page of the previous response")
    for name, mapping in (("context", context), ("where", where), ("max_per", max_per)):
        if mapping is not None and not hasattr(mapping, "items"):
            raise BadRequestError(
                f"{name} must be a mapping from feature names to values; found {type(mapping).__name__}"
            )
    guests = values_to_strings("guest", guest)
    if len(guests) > 1:
        raise BadRequestError(f"guest has {len(guests)} IDs; send one")

    request = pb.RecommendRequest(
        context=row_wise_request({} if context is None else context, []).context,
        k=k,
        exclude=values_to_strings("exclude", exclude),
        session=filter(None, values_to_strings("session", session)),
        guest="".join(guests),
        explore=None if explore is None else encode_exploration(explore),
        page=page,
    )

    if max_per is not None:
        _add_caps(request, max_per)
    if where is not None:
        _add_filters(request, where)
    return request


def _add_caps(request: pb.RecommendRequest, max_per: Mapping[Any, int]) -> None:
    for name, limit in max_per.items():
        if not isinstance(name, str):
            raise BadRequestError(f"max_per has the key {name!r}; use the name of an attribute")
        _check_count(f"max_per[{name!r}]", limit)
        [key] = values_to_strings("max_per", name)
        request.max_per[key] = int(limit)


def _add_filters(request: pb.RecommendRequest, where: Where) -> None:
    for name, condition in where.items():
        if isinstance(condition, Between):
            set_filter_bounds(
                request.where.add(feature=name), condition.at_least, condition.at_most
            )
        elif isinstance(condition, Not):
            unwanted = values_to_strings(name, condition.values)
            if unwanted:
                request.where.add(feature=name, none_of=unwanted)
        else:
            request.where.add(feature=name, any_of=values_to_strings(name, condition))


def _check_count(name: str, count: Any) -> None:
    if not hasattr(count, "__index__") or not 1 <= count < 1 << 32:
        raise BadRequestError(
            f"{name} is {count!r}; it must be an integer of at least 1 and fit in 32 bits"
        )


def encode_similar_to(items: FeatureValue) -> list[str]:
    """Convert one item or several to the strings of `similar_to`. Raises BadRequestError if there are none."""
    texts = [text for text in values_to_strings("similar_to", items) if text]
    if not texts:
        raise BadRequestError("a request for similar items has no item; send at least one ID")
    return texts


def set_filter_bounds(message: pb.Filter, at_least: Any, at_most: Any) -> None:
    """Set the bounds of a filter. Raises FeatureValueError for a bound that is not a number.

    Bounds are sent as doubles. A large integer is rounded outward, and `none_of` excludes the extra integers.
    """
    # `outward` is the direction in which a bound admits more numbers.
    for side, value, outward in (("at_least", at_least, -1), ("at_most", at_most, 1)):
        if value is None:
            continue
        try:
            # A float32 goes through its digits, so that 0.1 does not become 0.10000000149.
            bound = float(str(value) if isinstance(value, np.float32) else value)
        except OverflowError:
            bound = math.inf if value > 0 else -math.inf
        except TypeError, ValueError:
            why = f"the bound {value!r} is not a number; use an integer or a float"
            raise FeatureValueError(message.feature, why) from None

        # Between these two magnitudes, a double may round a 64-bit integer.
        is_exact_type = isinstance(value, int | np.integer | Decimal)
        if is_exact_type and LEAST_ROUNDED <= abs(bound) <= MOST_ROUNDED:
            integer = int(value)
            is_rounded_inward = (int(bound) - integer) * outward < 0
            if is_rounded_inward:
                bound = math.nextafter(bound, outward * math.inf)
            # For example, at_most = 2**53 + 1 becomes at_most = 2**53 + 2, with 2**53 + 2 in none_of.
            message.none_of.extend(map(str, range(int(bound), integer, -outward)))
        setattr(message, side, bound)


def values_to_strings(name: str, values: Any) -> list[str]:
    """Convert None, a value or several values to the strings of a filter or of IDs. Raises FeatureValueError."""
    if hasattr(values, "to_pylist"):
        values = values.to_pylist()
    elif hasattr(values, "__array__"):
        values = np.atleast_1d(values)
    elif isinstance(values, str | bytes | bytearray | Mapping) or not isinstance(values, Iterable):
        values = () if values is None else (values,)
    try:
        # Encoding rejects the strings that are not valid Unicode.
        return [(as_string(value) or "").encode().decode() for value in values]
    except (TypeError, UnicodeError) as error:
        raise FeatureValueError(name, f"{error}; use strings or numbers") from error


def decode_recommendation(response: pb.RecommendResponse) -> Recommendation:
    prediction = decode_prediction(response.prediction)
    return build_recommendation(
        prediction, response.items, response.among, response.reasons, response.next_page
    )


def build_recommendation(
    prediction: Prediction,
    items: Iterable[str],
    among: int,
    reasons: Iterable[str],
    next_page: str = "",
) -> Recommendation:
    fields = {name: getattr(prediction, name) for name in Prediction.__dataclass_fields__}
    return Recommendation(
        **fields, items=tuple(items), among=among, reasons=tuple(reasons), next_page=next_page
    )
