"""The fast path for single records, which computes feature IDs in Python and calls one kernel.

It serves logistic regression and factorization machines with categorical and untransformed numeric features, and
pair counts. Anything unusual is left to the general path, which is the reference and reports errors.
Both give the same model.

Each record is written into one preallocated example, on which `ShardSteps` predicts or trains directly in the shard's
memory. The steps begin with the first record and last until finish(). The *floor* is a last stage that shrinks the
predictions of a poor model toward the base rate.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.api.inline.plain_pairs import NumericPairs, PlainPairs
from trilith.base.jit.direct import compiled_for
from trilith.model.batch import Batch
from trilith.model.features.candidates import Candidates
from trilith.model.features.categorical import Categorical
from trilith.model.features.flatten import Flat
from trilith.model.features.numeric import LARGEST_INPUT, Numeric
from trilith.model.features.pair_counts import PairCount
from trilith.model.fids import IDENTITY_BITS, STRANGER_SALT, value_identity
from trilith.model.labeling.labels import USUAL_ENCODING, LabelSpec
from trilith.model.labeling.outliers import (
    SEEN,
    extremes_variable_name,
    is_inlier_label,
    neutralize_outliers,
)
from trilith.model.loss import finite_predictions
from trilith.model.pipeline import Pipeline
from trilith.model.stages.floor import FLOOR
from trilith.model.stages.stacking import STACKING
from trilith.ps.optimizers import Kalman
from trilith.ps.optimizers.kernels.floor import LABEL, PREDICTION, SLOPE, WEIGHT, train_floor
from trilith.ps.stream import Span
from trilith.worker.learning.example_learners import ExampleLearner

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.engine.engine import Engine
    from trilith.job.model_spec import ModelSpec
    from trilith.model.features import Feature, FeatureSpec
    from trilith.ps.shard.example_push import ShardSteps
    from trilith.worker.learning.learners import Learner

_EXTREMES = extremes_variable_name()
_NUMBER_TYPES = frozenset({int, float, bool, np.int64, np.int32, np.float64, np.float32, np.bool_})


class PlainRecords:
    """The fast path for one engine. Call finish() before other code changes the shard or reads its offsets."""

    def __init__(self, engine: Engine, learner: ExampleLearner, label: LabelSpec) -> None:
        self._features = features = engine.spec.examples.features
        self._hash = lru_cache(1 << 16)(lambda text: value_identity(text, features.missing))
        # Each entry has an ID feature's index, its column, and the high bits of its feature IDs.
        self._id_columns = [
            (index, feature.columns[0], feature.slot << IDENTITY_BITS)
            for index, feature in enumerate(features.fid_features)
        ]
        deleted = engine.predictor.deleted if engine.deletions.ids else None
        self._deleted = frozenset(deleted.fids.tolist() if deleted else ())
        # The ID values of the previous record. Callers often predict a record and then train on it, so this saves
        # computing its feature IDs twice.
        self._previous_values = [object()] * len(self._id_columns)
        # Each entry has a numeric feature's index among the example's numbers, and its column. Pair counts have none.
        self._number_columns = [
            *enumerate(feature.columns[0] for feature in features.dense if feature.columns)
        ]

        self._label = label.column
        self._loss = label.loss
        self._layout = features.layout
        encoding = engine.spec.examples.encodings.get(label.column, USUAL_ENCODING)
        # The binary labels that need no decoding.
        self._plain_labels = (0, 1) if encoding == USUAL_ENCODING else ()

        self._shard = engine.shards[0]
        self._id_rules = engine.spec.id_rules()
        self._model = Pipeline.from_model(engine.spec.make_model())
        # Views into the shard's dense variables. finish() invalidates these views.
        self._variables: Mapping[str, F32] = {}
        self._variable_names = list(self._model.dense_shapes())

        # The floor's kernel reads the prediction, label and weight from the rows of this array. The fourth row, JOINED,
        # stays 0, because each record is predicted alone.
        self._floor_sample = np.zeros((4, 1), np.float32)
        self._floor_cells: Any = self._floor_sample.ravel().data  # a memoryview is faster to index
        like_state = self._floor_sample[0]  # gives only the type of the floor's variable
        self._run_floor = compiled_for(train_floor, (like_state, self._floor_sample))

        # One example is allocated here, and each record overwrites it in place.
        self._fids = np.zeros(len(self._id_columns), np.uint64)
        self._fid_cells = self._fids.data
        self._batch = Batch(
            size=1,
            columns={},
            dense=np.zeros((1, features.dense_width), np.float32),
            event_ts_us=np.zeros(1, np.int64),
            labels=np.zeros(1, np.float32),
            spans=(Span("", 0, 1),),
        )
        flat = Flat(self._fids, np.array([0, len(self._fids)]), field_offsets=None, values=None)
        inputs, offsets, _ = self._model.prepare_examples(self._batch, self._shard.pull_dense())
        self._example = learner.build_push(self._batch, flat, inputs=inputs.copy(), logits=offsets)
        self._label_cell = self._example.labels.data

        # Both are None until a record begins the steps, and again after finish(). Only pair counts need `_pairs`.
        self._steps: ShardSteps | None = None
        self._pairs: PlainPairs | None = None

    @classmethod
    def from_engine(cls, engine: Engine, learner: Learner) -> PlainRecords | None:
        """Return the fast path for an engine, or None if its model needs the general path."""
        spec = engine.spec
        label = spec.examples.label
        if _has_extra_steps(spec) or not _has_plain_features(spec.examples.features):
            return None
        if not isinstance(label, LabelSpec) or label.positive_if is not None:
            return None

        embedding_tables = [table for table in spec.shards[0].tables if not table.is_state_table]
        uses_kalman = all(isinstance(table.rule, Kalman) for table in embedding_tables)
        has_nested_columns = any("." in name for name in spec.examples.columns)
        if has_nested_columns or not uses_kalman:
            return None

        # Neural network layers train per batch, so a model that has them (`needs_lookups`) cannot use the fast path.
        if type(learner) is not ExampleLearner or learner.needs_lookups:
            return None
        return cls(engine, learner, label)

    def predict(self, record: Mapping[str, Any]) -> float | None:
        """Return a record's prediction, or None if the record needs the general path."""
        if not self._load_record(record):
            return None

        steps = self._steps or self._begin_steps()
        if self._number_columns:
            self._example.inputs[:] = self._model.prepare(self._batch.dense, self._variables)
        # The result is None if an ID has no row yet, or if the prediction is not finite.
        prediction = steps.predict()
        if self._pairs is not None:
            self._pairs.fill_pair_counts()
            prediction = None if prediction is None else self._pairs.apply_correction(prediction)
        if prediction is None:
            return self._predict_with_defaults()

        # A slope below 1 means that the floor shrinks predictions. A weight of 0 applies it without training it.
        if self._model.floors and self._variables[FLOOR].item(SLOPE) < 1:
            return self._apply_floor(prediction, label=0.0, weight=0.0)
        return prediction

    def train_one(self, record: Mapping[str, Any], event_ts_us: int) -> tuple[float, float] | None:
        """Train on a record. Return None, without training, if the record needs the general path.

        Otherwise return the record's prediction before and after the floor, the stage that shrinks the predictions of a
        poor model toward the base rate.
        """
        label: Any = record.get(self._label)
        if type(label) not in _NUMBER_TYPES or not self._load_record(record):
            return None

        loss = self._loss
        if loss.of_numbers:  # the label is numeric, and amounts cannot be negative
            least = 0 if loss.is_of_amounts else -loss.largest_label
            is_valid = least <= label <= loss.largest_label
        else:
            is_valid = label in self._plain_labels
        if not is_valid:
            return None

        self._label_cell[0] = label
        steps = self._steps or self._begin_steps()
        # `updates` collects the changes to the statistics of labels and numbers, which the step applies.
        updates = self._limit_label() if loss.of_numbers else {}
        if updates is None:
            return None

        if self._number_columns:
            self._example.inputs[:] = self._model.prepare(
                self._batch.dense, self._variables, updates
            )
        if self._pairs is None:
            prediction = steps.train_one(event_ts_us, updates)
        else:
            self._pairs.fill_pair_counts()
            self._pairs.select_admitted_keys()
            prediction = self._pairs.train_one(
                steps.train_one(event_ts_us, updates), label, event_ts_us
            )
        steps.evict()

        floored = (
            self._apply_floor(prediction, label, weight=1.0) if self._model.floors else prediction
        )
        return prediction, floored

    def _limit_label(self) -> dict[str, F32] | None:
        """Clip the example's numeric label if it is an outlier, and return the updates of the label statistics.

        Returns None if the label is so extreme that the example gets no weight. The general path handles that case.
        """
        extremes = self._variables[_EXTREMES]
        if is_inlier_label(self._label_cell[0], extremes):
            extremes[0, SEEN] += 1  # counts the label directly in the shard's variable
            return {}
        limited, updates = neutralize_outliers(self._batch, self._loss, self._variables)
        self._example.labels[:] = limited.labels
        return updates if limited.weights is None else None

    def _apply_floor(self, prediction: float, label: float, weight: float) -> float:
        """Return the prediction after the floor, and train the floor on the label with this weight."""
        self._floor_cells[PREDICTION] = prediction
        self._floor_cells[LABEL] = label
        self._floor_cells[WEIGHT] = weight
        self._run_floor(self._variables[FLOOR], self._floor_sample)
        return float(self._floor_cells[PREDICTION])

    def finish(self, span: Span) -> None:
        """Advance the shard's stream offset past the records trained on since the last call."""
        steps = self._steps
        self._steps = None
        if self._pairs is not None:
            self._pairs.flush()
            self._pairs = None
        if steps is not None and span.begin < span.end:
            steps.finish(span)

    def _begin_steps(self) -> ShardSteps:
        self._steps = self._shard.begin_per_example_steps(self._example)
        self._variables = {name: self._steps.dense_weights(name) for name in self._variable_names}
        if self._features.pair_counts is not None:
            record = self._fids, self._batch.dense
            arguments = self._features, self._id_rules, self._shard, self._steps, *record
            if self._loss.of_numbers:
                self._pairs = NumericPairs(self._model, self._batch, self._variables, *arguments)
            else:
                self._pairs = PlainPairs(*arguments)
        return self._steps

    def _load_record(self, record: Mapping[str, Any]) -> bool:
        """Write a record's feature IDs and numbers into the example. Return False if a value needs the general path."""
        rules = self._features.missing
        for index, column, prefix in self._id_columns:
            value = record.get(column)
            if value is self._previous_values[index]:
                continue
            identity = self._hash(value) if type(value) is str else value_identity(value, rules)
            if identity is None:
                return False
            if self._deleted and prefix | identity in self._deleted:
                if any(column == name for _, name in self._number_columns):
                    return False  # the general path hides the deleted ID in numeric features too
                identity ^= STRANGER_SALT  # gives an ID that the model has never seen
            self._fid_cells[index] = prefix | identity
            self._previous_values[index] = value

        for index, column in self._number_columns:
            value = record.get(column)
            number = math.nan if value is None else value
            if type(number) not in _NUMBER_TYPES or abs(number) > LARGEST_INPUT:
                return False
            self._batch.dense[0, index] = number
        return True

    def _predict_with_defaults(self) -> float | None:
        """Predict with the initial weights for IDs that have no row, as a server does."""
        fids = self._fids
        indexes = np.arange(len(self._fids))
        rows = self._shard.table(self._example.table).pull(fids)
        numbers = self._batch.dense
        # The record is one candidate with 0 shared fields. Field i comes in place i, and has fids[i] and rows[i].
        candidates = Candidates(
            self._layout, 1, indexes, 0, indexes, fids, rows, numbers, self._variables
        )
        predictions = finite_predictions(self._loss, self._model.forward_candidates(candidates))
        return None if predictions is None else float(predictions[0])


def _has_extra_steps(spec: ModelSpec) -> bool:
    """Return whether a record needs a step that only the general path has."""
    examples = spec.examples
    features = examples.features
    model = Pipeline.from_model(spec.make_model())
    steps = (
        examples.explode,
        examples.named,
        examples.weight,
        examples.sampling,
        examples.checks,
        features.computed,
        features.held,
        features.recommended,
        spec.train.unique,
        model.offsets,
    )
    has_other_state = any(enricher is not features.pair_counts for enricher in features.enrichers)
    has_declared_slates = bool(features.slate_columns) and not spec.recipe.inferred_slates.value
    has_other_corrections = any(correction.name != STACKING for correction in model.corrections)
    return any(steps) or has_other_state or has_declared_slates or has_other_corrections


def _has_plain_features(features: FeatureSpec) -> bool:
    """Return whether there are only categorical features with their own slots, plain numbers and pair counts."""
    has_own_slots = 0 < len(features.slots) == len(features.fid_features)
    are_categorical = all(type(feature) is Categorical for feature in features.fid_features)
    numbers = [feature for feature in features.dense if not isinstance(feature, PairCount)]
    are_plain = all(_is_plain_number(feature) for feature in numbers)
    return features.missing.is_usual and has_own_slots and are_categorical and are_plain


def _is_plain_number(feature: Feature) -> bool:
    if type(feature) is not Numeric or feature.date_format or feature.number_format:
        return False
    return feature.normalised and feature.transform == "none" and feature.missing is None
