"""Convert exploration settings between protobuf messages and Python objects."""

from __future__ import annotations

from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import BadRequestError, ConfigError
from trilith.serving.exploration.policies import EpsilonGreedy, Explore, Thompson, Ucb


def explore_message(explore: Explore) -> pb.Explore:
    """Convert exploration settings to a request message."""
    message = pb.Explore(places=explore.places)
    match explore.policy:
        case Thompson(scale):
            message.thompson.scale = scale
        case Ucb(deviations):
            message.ucb.deviations = deviations
        case EpsilonGreedy(epsilon):
            message.epsilon_greedy.epsilon = epsilon
    return message


def explore_of(message: pb.Explore) -> Explore:
    """Parse a request's exploration settings. Raises BadRequestError if they are invalid."""
    places = message.places or 1
    try:
        match message.WhichOneof("policy"):
            case "thompson":
                return Explore(Thompson(message.thompson.scale or 1.0), places)
            case "ucb":
                return Explore(Ucb(message.ucb.deviations or 1.0), places)
            case "epsilon_greedy":
                return Explore(EpsilonGreedy(message.epsilon_greedy.epsilon), places)
    except ConfigError as error:
        raise BadRequestError(f"explore: {error}") from error
    raise BadRequestError(
        "the request's `explore` field specifies no policy; set thompson, ucb or epsilon_greedy"
    )
