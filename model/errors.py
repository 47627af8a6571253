"""The errors of features and models."""

from __future__ import annotations

from trilith.base.errors import PortableError


class ModelError(PortableError):
    """The base of all errors of this package."""


class FeatureError(ModelError):
    """A feature specification or a column cannot be used; names the feature."""

    def __init__(self, feature: str, reason: str) -> None:
        self.feature = feature
        self.reason = reason
        super().__init__(f"feature {feature!r}: {reason}")


class UnknownModelError(ModelError):
    """There is no built-in model of this kind."""

    def __init__(self, kind: str, known: list[str]) -> None:
        self.kind = kind
        self.known = known
        super().__init__(f"there is no model {kind!r}; the models are {', '.join(known)}")


class ModelOptionsError(ModelError):
    """A model does not have these options, or cannot work with their values."""

    def __init__(self, kind: str, problems: list[str]) -> None:
        self.kind = kind
        self.problems = problems
        super().__init__(f"model {kind!r}: {'; '.join(problems)}")


class BackwardBeforeForwardError(ModelError):
    """backward was called without a forward pass before it, or twice after one."""

    def __init__(self) -> None:
        super().__init__(
            "backward needs a forward pass before it; call forward with the batch first"
        )


class MissingExtraError(ModelError):
    """A feature needs an optional library that is not installed."""

    def __init__(self, extra: str, what: str) -> None:
        self.extra = extra
        super().__init__(f"{what} needs an extra: pip install 'trilith[{extra}]'")
