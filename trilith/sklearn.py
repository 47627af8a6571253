"""scikit-learn estimators that wrap `trilith.Model`. They need the `sklearn` extra."""

from __future__ import annotations

import math
from copy import copy
from typing import TYPE_CHECKING, Any, Self

import numpy as np
import pyarrow as pa

import trilith
from trilith.api.frames import Frame

try:
    from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
    from sklearn.utils import check_array, check_consistent_length, check_random_state
    from sklearn.utils.multiclass import check_classification_targets
    from sklearn.utils.validation import check_is_fitted, column_or_1d, validate_data
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "trilith.sklearn needs scikit-learn; install Trilith with the 'sklearn' extra",
        name=error.name,
    ) from error

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

__all__ = ["Classifier", "Regressor"]

_LABEL = "_label"
_WEIGHT = "_sample_weight"
# By default, `fit` repeats a small data set until it has trained on this many examples.
_MIN_EXAMPLES = 2_000
_MAX_PASSES = 10


class _Estimator(BaseEstimator):
    """The parameters, input validation and training that both estimators share."""

    _loss: str
    model_: trilith.Model

    def __init__(
        self,
        kind: str | Mapping[str, Any] | None = None,
        *,
        features: Any = None,
        time: str | Mapping[str, Any] | None = None,
        dim: int | None = None,
        passes: int | None = None,
        shuffle: bool = True,
        random_state: int | np.random.RandomState | None = 1,
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        self.kind = kind
        self.features = features
        self.time = time
        self.dim = dim
        self.passes = passes
        self.shuffle = shuffle
        self.random_state = random_state
        self.settings = settings

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = tags.input_tags.string = True
        return tags

    def __sklearn_is_fitted__(self) -> bool:
        return hasattr(self, "model_")

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Train a new model. A failure leaves the estimator unchanged."""
        new = copy(self)
        new.__dict__.pop("model_", None)
        self.__dict__ = new._fit(X, y, sample_weight).__dict__  # noqa: SLF001
        return self

    def _fit(self, X: Any, y: Any, sample_weight: Any) -> Self:
        table = self._training_table(X, y, sample_weight)
        if self.shuffle and self.time is None:
            table = table.take(check_random_state(self.random_state).permutation(len(table)))
        model = self._new_model(table).fit(table, shuffle=False)
        # Repeat a small table, unless the user has set `passes`. A model with a time may have statistics and
        # histories, which repeated rows would distort.
        if "passes" not in model.settings["train"] and not model.settings.get("event_time"):
            passes = min(math.ceil(_MIN_EXAMPLES / len(table)), _MAX_PASSES)
            for _ in range(passes - 1):  # fit() has made the first
                model._train_another_pass(table)  # noqa: SLF001
        self.model_ = model
        return self

    def _partial_fit(self, table: pa.Table) -> Self:
        model = self.model_ if self.__sklearn_is_fitted__() else self._new_model(table)
        self.model_ = model.partial_fit(table, shuffle=self.shuffle)
        return self

    def _predict(self, X: Any) -> NDArray[np.float64]:
        check_is_fitted(self)
        values = self.model_.predict(self._feature_table(X, reset=False)).astype(np.float64)
        invalid_rows = np.flatnonzero(np.isnan(values))
        if len(invalid_rows):
            row = invalid_rows[0]
            raise ValueError(
                f"row {row} of X has an invalid value; the DataWarning gives the reason"
            )
        return values

    def _new_model(self, table: pa.Table) -> trilith.Model:
        """Return an untrained model, and record in `_weighted` whether its first table has sample weights."""
        seed = self.random_state
        if not isinstance(seed, int | np.integer):
            seed = check_random_state(seed).randint(2**31 - 1)

        keys: dict[str, Any] = {
            "loss": self._loss,
            "dim": self.dim,
            "passes": self.passes,
            "seed": seed,
        }
        keys = {key: value for key, value in keys.items() if value is not None}
        keys.update(self.settings or {})

        self._weighted = _WEIGHT in table.column_names
        weight = keys.get("weight", {})
        if self._weighted and isinstance(weight, dict):
            keys["weight"] = {"column": _WEIGHT, **weight}
        return trilith.Model(
            self.kind, label=_LABEL, features=self.features, time=self.time, **keys
        )

    def _training_table(self, X: Any, y: Any, sample_weight: Any, classes: Any = None) -> pa.Table:
        """Validate training data, and return it as one table."""
        fitted = self.__sklearn_is_fitted__()
        if y is None:
            raise ValueError("training requires y to be passed, but the target y is None")

        table = self._feature_table(X, reset=not fitted)
        y = check_array(column_or_1d(y, warn=True), ensure_2d=False, dtype=None, input_name="y")
        check_consistent_length(table, y)
        table = table.append_column(_LABEL, pa.array(self._validate_labels(y, classes)))

        # The first call decides whether the model has a weight column. If so, later calls default to weights of 1.
        if sample_weight is None:
            if not (fitted and self._weighted):
                return table
            sample_weight = np.ones(len(table))
        elif fitted and not self._weighted:
            raise ValueError(
                "this model was first trained without sample_weight; pass it from the first call on"
            )
        return table.append_column(_WEIGHT, pa.array(_sample_weights(sample_weight, len(table))))

    def _validate_labels(self, y: NDArray[Any], classes: Any) -> NDArray[Any]:
        """Return the values of the model's label column. Raises ValueError."""
        raise NotImplementedError

    def _feature_table(self, X: Any, reset: bool) -> pa.Table:
        """Validate the features, and return them as a table. A DataFrame keeps its dtypes.

        reset: Whether to record the columns of X, as in the first training call, instead of checking them.
        """
        if hasattr(X, "columns"):
            validate_data(self, X, reset=reset, skip_check_array=True)
            if 0 in X.shape:
                raise ValueError(f"X needs at least one row and column, but has shape {X.shape}")
            frame = Frame(X)
        else:
            if isinstance(X, list | tuple):  # NumPy would turn numbers beside strings into strings
                X = np.array(X, dtype=object)
            X = validate_data(self, X, reset=reset, dtype=None, ensure_all_finite="allow-nan")
            frame = Frame({str(i): column for i, column in enumerate(X.T)})

        unnamed = [f"x{i}" for i in range(self.n_features_in_)]
        names = list(getattr(self, "feature_names_in_", unnamed))
        return frame.table(frame.names).rename_columns(names)


def _sample_weights(sample_weight: Any, rows: int) -> NDArray[np.float64]:
    weights = check_array(
        sample_weight,
        ensure_2d=False,
        dtype=np.float64,
        ensure_non_negative=True,
        input_name="sample_weight",
    )
    if weights.shape != (rows,):
        raise ValueError(f"sample_weight must have shape {(rows,)}, not {weights.shape}")
    if not weights.any():
        raise ValueError("sample_weight must contain at least one non-zero weight")
    return np.asarray(weights)


class Classifier(ClassifierMixin, _Estimator):
    """A binary classifier for scikit-learn's pipelines and model selection.

    The kinds of the features are inferred as in `trilith.Model`. NaN is a missing value.
    The columns of an array are named x0, x1 and so on.

    Args:
        kind: The kind of model, or the `model` section of a job file. None is the default of `trilith.Model`.
        features: The features, as for `trilith.Model`. None uses all columns.
        time: The column with the event time. Rows are then trained on in time order.
        dim: The size of each embedding. None uses the default of the model.
        passes: The number of passes over the data of each call. None means one, but `fit` then makes up to 10
            over fewer than 2,000 rows, if there is no `time`.
        shuffle: Whether each call shuffles its rows if there is no `time`.
        random_state: The seed for the shuffle and the initial weights.
        settings: Any other keyword arguments of `trilith.Model`.

    Attributes:
        model_: The trained `trilith.Model`. It predicts the probability of `classes_[1]`.
        classes_: The two class labels, sorted.

    Examples:
        >>> from trilith.sklearn import Classifier
        >>> X = [["ann", "tea"], ["ann", "gin"], ["bob", "tea"], ["bob", "gin"]]
        >>> classifier = Classifier().fit(X, ["yes", "no", "yes", "no"])
        >>> classifier.predict([["eve", "tea"]]).tolist()
        ['yes']
    """

    _loss = "logistic"

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.classifier_tags.multi_class = False
        return tags

    def partial_fit(self, X: Any, y: Any, classes: Any = None, sample_weight: Any = None) -> Self:
        """Continue training. The first call needs `classes` unless `y` has both."""
        return self._partial_fit(self._training_table(X, y, sample_weight, classes))

    def predict_proba(self, X: Any) -> NDArray[np.float64]:
        """Return the probability of each class, with one column for each of `classes_`."""
        positive = self._predict(X)
        return np.column_stack([1.0 - positive, positive])

    def predict(self, X: Any) -> NDArray[Any]:
        """Return the more probable class of each row."""
        positive = self._predict(X) > 0.5
        return self.classes_[positive.astype(np.intp)]

    def _validate_labels(self, y: NDArray[Any], classes: Any) -> NDArray[Any]:
        check_classification_targets(y)
        if not self.__sklearn_is_fitted__():
            distinct = np.unique(y if classes is None else classes)
            if len(distinct) > 2:
                raise ValueError(
                    f"Only binary classification is supported. Found {len(distinct)} classes; "
                    "wrap the classifier in sklearn.multiclass.OneVsRestClassifier."
                )
            if len(distinct) < 2:
                raise ValueError(
                    "y has only one class; train on both, or pass both to partial_fit as `classes`"
                )
            self.classes_: NDArray[Any] = distinct

        to_check = [y] if classes is None else [y, classes]
        for labels in to_check:
            unknown = set(np.unique(labels).tolist()) - set(self.classes_.tolist())
            if unknown:
                raise ValueError(
                    f"class {unknown.pop()!r} is not one of the model's, {self.classes_.tolist()}"
                )
        return np.asarray(y == self.classes_[1])


class Regressor(RegressorMixin, _Estimator):
    """A regressor with squared loss. It has the same arguments as `Classifier`, and the attribute `model_`.

    Examples:
        >>> from trilith.sklearn import Regressor
        >>> X = [["ann", "tea"], ["ann", "gin"], ["bob", "tea"], ["bob", "gin"]]
        >>> Regressor().fit(X, [5, 2, 5, 2]).predict(X).round().tolist()
        [5.0, 2.0, 5.0, 2.0]
    """

    _loss = "squared"

    def partial_fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Continue training on more rows."""
        return self._partial_fit(self._training_table(X, y, sample_weight))

    def predict(self, X: Any) -> NDArray[np.float64]:
        """Return the predicted number for each row."""
        return self._predict(X)

    def _validate_labels(self, y: NDArray[Any], _classes: Any) -> NDArray[Any]:
        return np.asarray(check_array(y, ensure_2d=False, dtype=np.float64, input_name="y"))
