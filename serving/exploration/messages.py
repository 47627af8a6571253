"""Convert exploration settings between protobuf messages and Python objects."""

from __future__ import annotations

from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, ConfigError
from trilith.serving.exploration.policies import (
    BEST_FIRST,
    DEVIATIONS,
    EpsilonGreedy,
    Explore,
    Optimistic,
    Policy,
    Thompson,
    Ucb,
)


def encode_exploration(explore: Explore) -> pb.Explore:
    """Convert exploration settings to a request message. Raises BadRequestError for another type."""
    if not isinstance(getattr(explore, "policy", None), Policy):
        raise BadRequestError(f"explore is {explore!r}; pass Explore() or Explore(POLICY)")

    # The default is left unset, so that it does not conflict with the request's own number.
    message = pb.Explore(places=0 if explore.places == 1 else explore.places)
    match explore.policy:
        case Optimistic(deviations):
            message.optimistic.deviations = deviations
        case Thompson(scale):
            message.thompson.scale = scale
        case Ucb(deviations):
            message.ucb.deviations = deviations
        case EpsilonGreedy(epsilon):
            message.epsilon_greedy.epsilon = epsilon
    return message


def set_slate_options(
    request: pb.PredictRequest, places: int | None, explore: Explore | None
) -> None:
    """Set a request's `places` and `explore`, unless they are None. Raises BadRequestError."""
    if places is not None:
        if not hasattr(places, "__index__") or not 1 <= places < 1 << 32:
            raise BadRequestError(
                f"places is {places!r}; it must be an integer of at least 1 and fit in 32 bits"
            )
        request.places = int(places)
    if explore is not None:
        request.explore.CopyFrom(encode_exploration(explore))


def decode_exploration(
    message: pb.Explore | None, places: int = 0, default: Policy = BEST_FIRST
) -> Explore:
    """Parse a request's exploration settings. Raises BadRequestError if they are invalid.

    places: The request's own number of items to show, or 0. default: The policy if there is no message.
    """
    if message is None:
        return Explore(default, places or 1)
    if places and message.places not in (0, places):
        raise BadRequestError(
            f"the request asks for {places} items, but explore.places is {message.places}; leave "
            "explore.places out"
        )

    places = places or message.places or 1
    # Protobuf reads a number that is not set as 0, which stands for its default.
    try:
        match message.WhichOneof("policy"):
            case "thompson":
                return Explore(Thompson(message.thompson.scale or 1.0), places)
            case "ucb":
                return Explore(Ucb(message.ucb.deviations or 1.0), places)
            case "epsilon_greedy":
                return Explore(EpsilonGreedy(message.epsilon_greedy.epsilon), places)
        return Explore(Optimistic(message.optimistic.deviations or DEVIATIONS), places)
    except ConfigError as error:
        raise BadRequestError(f"explore: {error}") from error
