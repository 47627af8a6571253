"""Score a checkpoint's model and its changed version on the store's recent examples.

An excerpt is a block with the dense variables of the checkpoint, and only the rows that these examples use.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import CorruptFileError
from trilith.job.changes import losses
from trilith.job.changes.excerpt import excerpt_weights, predict_logits, read_excerpt
from trilith.job.changes.removed_features import plan_centering
from trilith.job.changes.reread import RereadError, reread_examples
from trilith.job.changes.stored_model import RebuildError, rebuild_stored_model
from trilith.job.errors import JobFileError
from trilith.job.plan import JobConfig
from trilith.job.recipe.objective import with_objectives
from trilith.model.assembly.assemble import concat_batches
from trilith.model.errors import ModelError
from trilith.model.models.pytorch.changes.replay import ReplayError
from trilith.model.models.recommender import RecommenderCore
from trilith.model.pipeline import Pipeline
from trilith.model.recent_examples import read_recent_examples
from trilith.ps.store.changes.label_change import label_sources, renamed_inputs
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.description import describe_model
from trilith.ps.store.resume import ThrottledProgress
from trilith.worker.metrics.spec import MetricsSpec

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, U64
    from trilith.job.changes.edits import Edits
    from trilith.job.changes.losses import LabelLosses
    from trilith.job.changes.reread import InvalidExamples, RereadExamples
    from trilith.job.model_spec import ModelSpec
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureSpec
    from trilith.model.recent_examples import RecentExamples
    from trilith.ps.block.block import Block
    from trilith.ps.store.changes.centering import Centering
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

# One core multiplies this many weights in about a second, so large layers get fewer examples.
_MOST_PRODUCTS = 1 << 35
# This many examples still show a rise of 2% in a common label's loss.
_LEAST_EXAMPLES = 1_024
_REBUILD_ERRORS = (RebuildError, ReplayError, JobFileError, ModelError)


@dataclass(frozen=True, slots=True)
class Comparison:
    """The losses of the labels that both models predict.

    obstacle: Why the two models could not both be run, or "" if they were. Any losses from before the change
        are then those that training recorded.
    unrecorded: The added and removed features of which the examples have no values.
    reread: The edited features whose new values the changed model got from the source.
    reread_obstacle: Why the records with those values were not found, or "" if they were found or not needed.
    invalid: The examples that the changed job rejects, if any. The losses omit them.
    centering: The conversion for removed features that the changed model had, if any.
    """

    examples: int = 0
    labels: tuple[LabelLosses, ...] = ()
    obstacle: str = ""
    unrecorded: frozenset[str] = frozenset()
    reread: frozenset[str] = frozenset()
    reread_obstacle: str = ""
    invalid: InvalidExamples | None = None
    centering: Centering | None = None

    def __str__(self) -> str:
        if not self.labels:
            return f"the change was not checked on real records, because {self.obstacle}"

        listed = ", ".join(map(str, self.labels))
        text = f"before and after the change, on {self.examples:,} recent examples: {listed}"
        if self.obstacle:
            text += f" (the first loss was recorded in training, because {self.obstacle})"
        return text


class _Outputs(NamedTuple):
    """A model's logits and predictions, each float32[examples, labels], with NaN for unknown values."""

    logits: F32
    predictions: F32


class _Scorer:
    """One of the two models, with the examples in its layout."""

    def __init__(self, spec: ModelSpec, model: Pipeline, batch: Batch) -> None:
        self._spec = spec
        self._model = model
        self._batch = batch

    def fids(self) -> U64:
        return np.unique(self._batch.packed_columns().compact().fids)

    def score(self, excerpt: Block) -> _Outputs:
        weights = excerpt_weights(excerpt, self._spec.shards)
        logits = predict_logits(self._model, weights, self._batch)

        loss = self._model.loss
        predictions = loss.predictions(logits if loss.heads else logits.ravel())
        return _Outputs(logits, predictions.reshape(logits.shape))

    def plan_centering(
        self, location: Location, manifest: Manifest, excerpt: Block, changed: _Scorer
    ) -> Centering | None:
        """Plan how this model takes over the mean effect of the features that the changed one lacks."""
        weights = excerpt_weights(excerpt, self._spec.shards)
        layout = changed._model.spec.layout
        shards = changed._spec.shards
        return plan_centering(location, manifest, self._model, weights, self._batch, layout, shards)


def compare_models(
    spec: ModelSpec,
    location: Location,
    manifest: Manifest,
    edits: Edits,
    notify: Callable[[str], None],
    *,
    may_center: bool = False,
) -> Comparison | None:
    """Compare a job's model with a checkpoint's. Return None if the model has no layers that predict labels.

    notify: Receives progress messages.
    may_center: Whether the changed model may take over the mean effect of removed features, if its loss clearly rises otherwise.
    Raises StoreError, or ModelError if the job's module fails on the examples.
    """
    model = _find_pipeline(spec)
    if model is None:
        return None

    try:
        examples = read_recent_examples(location).named_as(manifest.description)
    except CorruptFileError as error:
        return Comparison(obstacle=f"the store's recent records are unreadable ({error})")
    if not examples.size:
        return Comparison(obstacle="the store has no records from recent training")

    examples = examples.tail(_affordable_examples(spec))
    # A recommender also reads its ranker's rows, which the comparison would not show.
    may_center = may_center and not spec.task.plans_pushes
    comparer = _Comparer(spec, model, manifest, edits, examples, may_center)
    if not edits.revalued_features:
        return comparer.compare(location, notify)

    search_source = spec.search_source if isinstance(spec, JobConfig) else None
    try:
        reread = reread_examples(spec, manifest, examples, edits, search_source)
    except RereadError as error:
        return replace(comparer.compare(location, notify), reread_obstacle=str(error))

    if reread.examples.size:
        comparer = replace(comparer, examples=reread.examples, reread=reread)
        comparison = comparer.compare(location, notify)
    else:
        comparison = Comparison(obstacle="the changed job rejects all of them")
    return replace(comparison, reread=reread.features, invalid=reread.invalid)


@dataclass(frozen=True)
class _Comparer:
    """The inputs of one comparison. `spec` and `model` are those of the changed job."""

    spec: ModelSpec
    model: Pipeline
    manifest: Manifest
    edits: Edits
    examples: RecentExamples
    may_center: bool
    reread: RereadExamples | None = None

    def compare(self, location: Location, notify: Callable[[str], None]) -> Comparison:
        renamed = renamed_inputs(self.manifest.description, describe_model(self.spec.shards))
        batch = self.examples.batch(self.model.spec.layout, renamed)
        if self.reread is not None:
            batch = self.reread.with_new_values(batch, self.model.spec.layout)
        changed = self._make_scorer(self.spec, self.model, batch)

        obstacle = ""
        try:
            stored = self._make_stored_scorer()
        except _REBUILD_ERRORS as error:
            stored = None
            obstacle = _describe_obstacle(error)

        fids = changed.fids() if stored is None else np.union1d(changed.fids(), stored.fids())
        progress = ThrottledProgress("checking the change", notify)
        excerpt = read_excerpt(location, self.manifest, fids, progress.record)

        before = None
        if stored is not None:
            try:
                before = stored.score(excerpt)
            except _REBUILD_ERRORS as error:
                obstacle = _describe_obstacle(error)

        def compare_with(centering: Centering | None) -> tuple[LabelLosses, ...]:
            conversion = build_reset_filter(
                self.manifest, self.spec.shards, self.edits.reset, centering=centering
            )
            return self._compare_labels(before, changed.score(conversion.filter_block(excerpt)))

        labels = compare_with(None)
        centering = None
        is_harmful = any(label.has_clearly_risen for label in labels)
        if self.may_center and is_harmful and stored is not None and before is not None:
            planned = stored.plan_centering(location, self.manifest, excerpt, changed)
            centered = labels if planned is None else compare_with(planned)
            if _total_loss(centered) < _total_loss(labels):
                labels = centered
                centering = planned

        if not labels and not obstacle:
            obstacle = "no recent record has a label that both models predict"

        unrecorded = self.edits.features.difference(
            self.examples.ids, self.examples.numbers, renamed
        )
        return Comparison(self.examples.size, labels, obstacle, unrecorded, centering=centering)

    @cached_property
    def _metrics(self) -> MetricsSpec:
        """The metrics settings, which list the labels whose logits only rank. A feed's do not cover its ranker."""
        if not self.spec.task.plans_pushes:
            return self.spec.train.metrics

        loss = self.model.loss
        heads = tuple((name, name in loss.numeric_labels) for name in loss.heads)
        return with_objectives(MetricsSpec(heads=heads), self.model)

    @property
    def _retrieves(self) -> bool:
        """Whether the model has a retrieval loss, whose examples may all be positive."""
        return bool(self._metrics.ranked) and not self._metrics.has_labels

    def _make_scorer(self, spec: ModelSpec, model: Pipeline, batch: Batch) -> _Scorer:
        if self._retrieves:
            batch = concat_batches([batch, _with_other_items(batch, spec.examples.features)])
        return _Scorer(spec, model, batch)

    def _make_stored_scorer(self) -> _Scorer:
        spec = rebuild_stored_model(self.spec, self.manifest.description, self.edits)
        model = _find_pipeline(spec)
        if model is None:
            raise RebuildError("it has no ranker")
        return self._make_scorer(spec, model, self.examples.batch(model.spec.layout))

    def _compare_labels(self, before: _Outputs | None, after: _Outputs) -> tuple[LabelLosses, ...]:
        """Compare each label that the change keeps. If `before` is None, use the predictions of training."""
        stored = self.manifest.description
        sources = label_sources(stored, describe_model(self.spec.shards))
        if sources is None or stored.labels is None:
            return ()

        compared = []
        # `position` is a label's index in the changed model. `source` is its index in the stored one, or None if it
        # is new.
        for position, source in enumerate(sources):
            if source is None:
                continue

            name = stored.labels[source]
            if position not in self._metrics.ranked:
                old = self._recorded(name) if before is None else before.predictions[:, source]
                new = after.predictions[:, position]
                compared.append(self._compare_predictions(name, position, old, new))
            elif before is not None:
                old = before.logits[:, source]
                compared.append(self._compare_rankings(name, old, after.logits[:, position]))
        return tuple(label for label in compared if label is not None)

    def _recorded(self, label: str) -> F32:
        """Return the predictions of training, or NaN for those of a model that is newer than the checkpoint."""
        is_later = self.examples.event_ts_us > self.manifest.event_ts_us
        return np.where(is_later, np.float32(np.nan), self.examples.predictions(label))

    def _compare_predictions(
        self, name: str, position: int, before: F32, after: F32
    ) -> LabelLosses | None:
        loss = self.model.loss
        is_numeric = loss.heads[position] in loss.numeric_labels if loss.heads else loss.of_numbers
        metric = "squared error" if is_numeric else "log loss"
        measure = losses.squared_errors if is_numeric else losses.log_losses

        labels = self.examples.labels(name)
        return losses.compare_losses(
            name, metric, measure(before, labels), measure(after, labels), self.examples.weights
        )

    def _compare_rankings(self, name: str, before: F32, after: F32) -> LabelLosses | None:
        """Compare logits that are not calibrated, of which only the differences have a meaning."""
        size = self.examples.size
        labels = self.examples.labels(name)
        if self._retrieves:
            # _make_scorer() has doubled the batch: example i + size is example i with another item.
            positives = np.flatnonzero(labels > 0)
            pairs = losses.Pairs(better=positives, worse=positives + size)
        else:
            pairs = losses.pairs_in_slates(labels, self.examples.slates)

        return losses.compare_losses(
            name,
            "pairwise loss",
            losses.pairwise_losses(before, pairs)[:size],
            losses.pairwise_losses(after, pairs)[:size],
            self.examples.weights,
        )


def _total_loss(labels: tuple[LabelLosses, ...]) -> float:
    return sum(label.after for label in labels)


def _find_pipeline(spec: ModelSpec) -> Pipeline | None:
    """Return the model that predicts a job's labels. A feed may have one as its ranker."""
    model = spec.make_model()
    scorer = model.scorer if isinstance(model, RecommenderCore) else model
    return scorer if isinstance(scorer, Pipeline) else None


def _affordable_examples(spec: ModelSpec) -> int:
    sizes = {variable.name: variable.size for shard in spec.shards for variable in shard.dense}
    return max(_LEAST_EXAMPLES, _MOST_PRODUCTS // max(1, sum(sizes.values())))


def _with_other_items(batch: Batch, features: FeatureSpec) -> Batch:
    """Return a copy in which each example has the item, with its attributes, of a distant example."""
    others = np.roll(np.arange(batch.size), batch.size // 2)
    columns = dict(batch.columns)
    numbers = batch.dense.copy()

    for feature in features.features:
        if features.recommended not in (feature.name, feature.attribute_of):
            continue
        if feature.name in columns:
            columns[feature.name] = columns[feature.name].take(others)
        else:
            span = features.layout.dense_slices[feature.name]
            numbers[:, span] = batch.dense[others, span]
    return replace(batch, columns=columns, dense=numbers)


def _describe_obstacle(error: Exception) -> str:
    return f"the stored model cannot be run: {' '.join(str(error).split())}"
