"""Exceptions raised by features and models."""

from __future__ import annotations

from trilith.base.errors import ArgumentError, OperationalError, TrilithError


class ModelError(TrilithError):
    """The base class of all feature and model errors."""


class FeatureError(ModelError, ArgumentError):
    """A feature's specification or input column is invalid."""

    def __init__(self, feature: str, reason: str) -> None:
        self.feature = feature
        self.reason = reason
        super().__init__(f"feature {feature!r}: {reason}")


class UnknownModelError(ModelError, ArgumentError):
    """No built-in model has the requested kind."""

    def __init__(self, kind: str, known: list[str]) -> None:
        self.kind = kind
        self.known = known
        super().__init__(f"unknown model {kind!r}; the available models are {', '.join(known)}")


class ModelOptionsError(ModelError, ArgumentError):
    """A model was given unknown options or invalid option values."""

    def __init__(self, kind: str, problems: list[str]) -> None:
        self.kind = kind
        self.problems = problems
        super().__init__(f"model {kind!r}: {'; '.join(problems)}")


class BackwardBeforeForwardError(ModelError, ArgumentError):
    """backward() was called without a preceding forward pass, or twice after the same one."""

    def __init__(self) -> None:
        super().__init__("backward() needs a forward pass first; call forward() with the batch")


class MissingExtraError(ModelError, OperationalError):
    """An operation needs an optional dependency that is not installed."""

    def __init__(self, extra: str, what: str) -> None:
        self.extra = extra
        super().__init__(
            f"{what} needs an optional dependency; install Trilith with the '{extra}' extra"
        )
