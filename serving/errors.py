"""Exceptions raised by serving and its client."""

from __future__ import annotations

from trilith.base.errors import ArgumentError, OperationalError, TemporaryError, TrilithError


class ServingError(TrilithError):
    """The base class of serving errors. `code` is the gRPC status name for a request that fails with it."""

    code = "INTERNAL"


class NonFiniteOutputError(ServingError, OperationalError):
    """The model's output for a request is NaN or infinite."""


class ConfigError(ServingError, ArgumentError):
    """A serving setting is invalid."""


class ServerStartError(ServingError, OperationalError):
    """The server could not start listening, for example because its address or certificate is unusable."""


class BadRequestError(ServingError, ArgumentError):
    """A request is invalid."""

    code = "INVALID_ARGUMENT"


class FeatureValueError(BadRequestError):
    """A feature in a request is unknown, missing or has an invalid value.

    candidate: The candidate's index, or None if the error concerns the context or the whole feature.
    """

    def __init__(self, feature: str, reason: str, candidate: int | None = None) -> None:
        self.feature = feature
        self.reason = reason
        self.candidate = candidate
        where = "" if candidate is None else f", candidate {candidate}"
        super().__init__(f"feature {feature!r}{where}: {reason}")


class UnknownFeatureError(FeatureValueError):
    """A request has a feature that the model does not read, and that no earlier version of it did."""


class NotReadyError(ServingError, TemporaryError):
    """The replica has not loaded the whole model yet. Wait, or try another replica."""

    code = "UNAVAILABLE"


class PartAwayError(NotReadyError):
    """A request needs embeddings from other servers of a partitioned model, but none of them is reachable."""


class PartMismatchError(PartAwayError):
    """A part of a model is reachable, but lacks the model, or has a version that does not fit the other parts."""


class PartBusyError(ServingError, TemporaryError):
    """The servers that hold a partition of the model are overloaded. Reduce the load, or start more of them."""

    code = "RESOURCE_EXHAUSTED"


class ExplainBusyError(ServingError, TemporaryError):
    """Too many Explain requests are queued. Send fewer at a time."""

    code = "RESOURCE_EXHAUSTED"


class WrongModelError(ServingError, ArgumentError):
    """A request names a model that this server does not serve."""

    code = "NOT_FOUND"

    def __init__(self, requested: str, served: str) -> None:
        self.requested = requested
        self.served = served
        super().__init__(f"this server has no model {requested!r}; it serves {served}")


class TooLateError(ServingError, TemporaryError):
    """The client disconnected, or its deadline passed before the response was ready."""

    code = "DEADLINE_EXCEEDED"

    def __init__(self) -> None:
        super().__init__(
            "the deadline passed or the client disconnected before the response was ready"
        )


class IncidentError(ServingError, OperationalError):
    """An unexpected server error. The details are in the server's log under the incident ID."""

    def __init__(self, incident: str) -> None:
        self.incident = incident
        super().__init__(
            f"internal error; the server's log has the details under incident {incident}"
        )


class PredictError(ServingError, OperationalError):
    """A client request failed. `target` is the last server tried, and `status` the gRPC status name."""

    status = "UNKNOWN"

    def __init__(self, reason: str, target: str | None = None) -> None:
        self.target = target
        super().__init__(reason if target is None else f"{target}: {reason}")


class RequestRefusedError(PredictError, ArgumentError):
    """The server rejected the request as invalid. Fix it before sending it again."""

    status = "INVALID_ARGUMENT"


class TooLargeError(PredictError, ArgumentError):
    """The request exceeds the server's size limit. Split it into smaller requests."""


class BusyError(PredictError, TemporaryError):
    """All servers that were tried are overloaded. Reduce the load, or start more servers."""

    status = "RESOURCE_EXHAUSTED"


class NoReplicaError(PredictError, TemporaryError):
    """No ready server could be reached. Check that one is running, then try again."""

    status = "UNAVAILABLE"


class PredictTimeoutError(PredictError, TemporaryError):
    """No response arrived within the deadline. Raise the timeout, or send fewer candidates per request."""

    status = "DEADLINE_EXCEEDED"


class ServerFaultError(PredictError):
    """The server had an internal error. Its log has the details under the incident ID in the message."""

    status = "INTERNAL"
