"""Errors of serving. Each carries its facts, and its message says what to do."""

from __future__ import annotations

from trilith.base.errors import PortableError


class ServingError(PortableError):
    """Base class of all errors of serving. code: the name of the gRPC status of a request that fails by it."""

    code = "INTERNAL"


class ConfigError(ServingError):
    """A setting is impossible; the message says what to change."""


class ServerStartError(ServingError):
    """The server could not use its address or its certificate, and does not listen."""


class BadRequestError(ServingError):
    """A request cannot be answered; the message says what is allowed."""

    code = "INVALID_ARGUMENT"


class FeatureValueError(BadRequestError):
    """A feature of a request is unknown, missing or has a wrong value.

    candidate: its index in the request; None for the context, or for the feature as a whole.
    """

    def __init__(self, feature: str, reason: str, candidate: int | None = None) -> None:
        self.feature = feature
        self.reason = reason
        self.candidate = candidate
        where = "" if candidate is None else f", candidate {candidate}"
        super().__init__(f"feature {feature!r}{where}: {reason}")


class NotReadyError(ServingError):
    """The replica does not have the whole model yet; wait, or ask another replica."""

    code = "UNAVAILABLE"


class PartAwayError(NotReadyError):
    """No server that holds a part of the model answers; start one, or ask another replica."""


class PartBusyError(ServingError):
    """Servers that hold a part of the model have as much to do as they can; send less, or start more of them."""

    code = "RESOURCE_EXHAUSTED"


class ExplainBusyError(ServingError):
    """Too many explanations wait for their turn; ask for fewer at a time."""

    code = "RESOURCE_EXHAUSTED"


class WrongModelError(ServingError):
    """A request asks for a model that this server does not serve."""

    code = "NOT_FOUND"

    def __init__(self, asked: str, served: str) -> None:
        self.asked = asked
        self.served = served
        super().__init__(f"this server has no model {asked!r}; it serves {served}")


class TooLateError(ServingError):
    """The caller is gone, or its deadline passed before the answer was ready."""

    code = "DEADLINE_EXCEEDED"

    def __init__(self) -> None:
        super().__init__("no time was left for the answer")


class IncidentError(ServingError):
    """The server failed in a way that nobody has foreseen; what it was stays in its log, under this id."""

    def __init__(self, incident: str) -> None:
        self.incident = incident
        super().__init__(f"the server failed; its log has the details under {incident}")


class PredictError(ServingError):
    """A call of the client failed. target: the server that was asked last. status: the name of the gRPC status."""

    status = "UNKNOWN"

    def __init__(self, reason: str, target: str | None = None) -> None:
        self.target = target
        super().__init__(reason if target is None else f"{target}: {reason}")


class RequestRefusedError(PredictError):
    """The server refused the request; correct what the message names before sending it again."""

    status = "INVALID_ARGUMENT"


class TooLargeError(PredictError):
    """The request exceeds the size that servers take; split it."""


class BusyError(PredictError):
    """All servers that were asked have as much to do as they can; send less, or start more of them."""

    status = "RESOURCE_EXHAUSTED"


class NoReplicaError(PredictError):
    """No server that is ready could be reached; check that one runs, then try again."""

    status = "UNAVAILABLE"


class PredictTimeoutError(PredictError):
    """No answer within the deadline; allow more time, or send fewer candidates at once."""

    status = "DEADLINE_EXCEEDED"


class ServerFaultError(PredictError):
    """The server failed; its log has the details under the id in the message."""

    status = "INTERNAL"
