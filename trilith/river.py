"""River estimators that wrap `trilith.Model`. They need the `river` extra."""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, Any

import trilith

try:
    from river import base
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "trilith.river needs River; install Trilith with the 'river' extra", name=error.name
    ) from error

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping

__all__ = ["Classifier", "Regressor"]

_LABEL = "_label"


class _Estimator(base.Estimator):
    """The parameters and the model that both estimators share."""

    _loss: str

    def __init__(
        self,
        kind: str | Mapping[str, Any] | None = None,
        features: Any = None,
        time: str | Mapping[str, Any] | None = None,
        seed: int = 1,
        **keys: Any,
    ) -> None:
        self.kind = kind
        self.features = features
        self.time = time
        self.seed = seed
        self.keys = keys
        keys = {"loss": self._loss, "seed": seed, **keys}
        self.model = trilith.Model(kind, label=_LABEL, time=time, features=features, **keys)

    @property
    def model(self) -> trilith.Model:
        return self._model()

    @model.setter
    def model(self, model: trilith.Model) -> None:
        # River measures an estimator's memory by adding up all arrays that it reaches, which would include the
        # model's reserved address space. It does not look inside functions, so a closure hides the model from it.
        self._model: Callable[[], trilith.Model] = lambda: model

    def __sizeof__(self) -> int:
        return len(pickle.dumps(self.model))

    def __getstate__(self) -> dict[str, Any]:
        # The closure cannot be pickled, so the state holds the model itself.
        return {**vars(self), "_model": None, "model": self.model}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        self.__dict__.update(state)
        self.model = self.__dict__.pop("model")


def _to_record(x: Mapping[Hashable, Any]) -> dict[str, Any]:
    """Convert River's features, whose keys may have any type and order, to a record."""
    return {str(name): x[name] for name in sorted(x, key=str)}


class Classifier(_Estimator, base.Classifier):
    """A binary classifier for River's pipelines, metrics and evaluation.

    The arguments are those of `trilith.Model`, without `label`. The attribute `model` is the underlying `Model`.

    Examples:
        >>> from trilith.river import Classifier
        >>> classifier = Classifier()
        >>> for _ in range(20):
        ...     classifier.learn_one({"user": "ann", "item": "tea"}, True)
        ...     classifier.learn_one({"user": "ann", "item": "gin"}, False)
        >>> classifier.predict_one({"user": "ann", "item": "tea"})
        True
    """

    _loss = "logistic"

    def learn_one(self, x: Mapping[Hashable, Any], y: bool) -> None:
        """Train on one example, whose label is True or False."""
        if y not in (False, True):
            raise ValueError(f"the label of a binary classifier must be True or False, not {y!r}")
        self.model.learn_one(_to_record(x), bool(y))

    def predict_proba_one(self, x: Mapping[Hashable, Any]) -> dict[bool, float]:
        """Return the probabilities of False and True."""
        probability = self.model.predict_one(_to_record(x))
        return {False: 1.0 - probability, True: probability}


class Regressor(_Estimator, base.Regressor):
    """A regressor with squared loss. It has the same arguments and attributes as `Classifier`.

    Examples:
        >>> from trilith.river import Regressor
        >>> regressor = Regressor()
        >>> for _ in range(50):
        ...     regressor.learn_one({"item": "tea"}, 5)
        ...     regressor.learn_one({"item": "gin"}, 2)
        >>> round(regressor.predict_one({"item": "tea"}))
        5
    """

    _loss = "squared"

    def learn_one(self, x: Mapping[Hashable, Any], y: float) -> None:
        """Train on one example."""
        self.model.learn_one(_to_record(x), y)

    def predict_one(self, x: Mapping[Hashable, Any]) -> float:
        """Return the predicted number."""
        return float(self.model.predict_one(_to_record(x)))
