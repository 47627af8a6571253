"""What Recommend is asked and answers, in Python and on the wire."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.canonical import text_of
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.prediction import Prediction, prediction_of
from trilith.serving.requests import named_request

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.serving.requests import FeatureValue


@dataclass(frozen=True, slots=True)
class Between:
    """A filter for numbers, bounds included; None: there is none on that side."""

    at_least: float | None = None
    at_most: float | None = None


@dataclass(frozen=True, slots=True)
class Not:
    """A filter for all but a value, or several."""

    values: FeatureValue


if TYPE_CHECKING:
    # By attribute, what items must have: a value, one of several, none of some, or a number within bounds.
    Where = Mapping[str, FeatureValue | Between | Not]


@dataclass(frozen=True, slots=True)
class Recommendation(Prediction):
    """A prediction of the best items. items: their ids as texts, best first, as the probabilities are. among: how many the server knows."""

    items: tuple[str, ...] = ()
    among: int = 0


def recommend_request(
    context: Mapping[str, FeatureValue], k: int, where: Where, exclude: FeatureValue
) -> pb.RecommendRequest:
    """Raises BadRequestError for what no request can carry."""
    if not 1 <= k < 1 << 32:
        raise BadRequestError(f"k is {k}; ask for one item or more, and no more than a page shows")
    request = pb.RecommendRequest(
        context=named_request(context, []).context, k=k, exclude=texts_of("exclude", exclude)
    )
    for name, wanted in where.items():
        if isinstance(wanted, Between):
            request.where.add(feature=name, at_least=wanted.at_least, at_most=wanted.at_most)
        elif not isinstance(wanted, Not):
            request.where.add(feature=name, any_of=texts_of(name, wanted))
        elif unwanted := texts_of(name, wanted.values):
            request.where.add(feature=name, none_of=unwanted)
    return request


def texts_of(name: str, values: Any) -> list[str]:
    """A value, several or none, as a filter has them. Raises FeatureValueError."""
    if not isinstance(values, list | tuple | set | frozenset | range | np.ndarray):
        values = () if values is None else (values,)
    try:
        return [(text_of(value) or "").encode().decode() for value in values]
    except (TypeError, UnicodeError) as error:
        raise FeatureValueError(name, f"{error}; give texts or numbers") from error


def recommendation_of(response: pb.RecommendResponse) -> Recommendation:
    found = prediction_of(response.prediction)
    own = {name: getattr(found, name) for name in Prediction.__dataclass_fields__}
    return Recommendation(**own, items=tuple(response.items), among=response.among)
