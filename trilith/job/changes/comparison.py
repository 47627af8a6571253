"""Score a checkpoint's model and its changed version on the store's recent examples.

An excerpt is a block with the dense variables of the checkpoint, and only the rows that these examples use.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import CorruptFileError
from trilith.job.changes.excerpt import excerpt_weights, predict_logits, read_excerpt
from trilith.job.changes.label_metrics import LogLoss, PairwiseLoss, RetrievalLoss, SquaredError
from trilith.job.changes.memorization import IdCounts
from trilith.job.changes.removed_features import plan_centering
from trilith.job.changes.reread import RereadError, reread_examples
from trilith.job.changes.stored_model import RebuildError, rebuild_stored_model
from trilith.job.errors import JobFileError
from trilith.job.plan import JobConfig
from trilith.job.recipe.objective import with_objectives
from trilith.model.assembly.assemble import concat_batches
from trilith.model.batch import FidColumn
from trilith.model.errors import ModelError
from trilith.model.fids import MISSING_IDENTITY, slot_prefix
from trilith.model.model import find_scorer
from trilith.model.models.external import NO_MODEL
from trilith.model.models.pytorch.changes.replay import ReplayError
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
    from trilith.job.changes.label_metrics import LabelMetric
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

    obstacle: Why the two models could not be compared, or "" if they were.
    unrecorded: The added and removed features of which the examples have no values.
    reread: The edited features whose new values the changed model got from the source.
    changed: Those of them whose values differ from the stored ones.
    reread_obstacle: Why the records with those values were not found, or "" if they were found or not needed.
    invalid: The examples that the changed job rejects, if any. The losses omit them.
    centering: The conversion for removed features that the changed model had, if any.
    """

    examples: int = 0
    labels: tuple[LabelLosses, ...] = ()
    obstacle: str = ""
    unrecorded: frozenset[str] = frozenset()
    reread: frozenset[str] = frozenset()
    changed: frozenset[str] = frozenset()
    reread_obstacle: str = ""
    invalid: InvalidExamples | None = None
    centering: Centering | None = None

    def __str__(self) -> str:
        if not self.labels:
            return f"the change was not checked on real records, because {self.obstacle}"

        listed = ", ".join(map(str, self.labels))
        return f"before and after the change, on {self.examples:,} recent examples: {listed}"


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
) -> Comparison:
    """Compare a job's model with a checkpoint's.

    notify: Receives progress messages.
    may_center: Whether the changed model may take over the mean effect of removed features, if its loss clearly rises otherwise.
    Raises StoreError, or ModelError if the job's module fails on the examples.
    """
    if not spec.task.has_model:
        return Comparison(obstacle=NO_MODEL)
    model = _find_pipeline(spec)
    if model is None:
        return Comparison(obstacle="a model that only counts keeps no examples")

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
    if not edits.needs_records:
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
    return replace(
        comparison, reread=reread.features, changed=reread.changed, invalid=reread.invalid
    )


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
        batch = self._with_added_lists(batch)
        if self.reread is not None:
            batch = self.reread.with_new_values(batch, self.model.spec.layout)
        changed = self._make_scorer(self.spec, self.model, batch)

        unrecorded = self.edits.features.difference(
            self.examples.ids, self.examples.numbers, renamed
        )
        try:
            stored = self._make_stored_scorer()
            progress = ThrottledProgress("checking the change", notify)
            fids = np.union1d(changed.fids(), stored.fids())
            excerpt = read_excerpt(location, self.manifest, fids, progress.record)
            before = stored.score(excerpt)
        except _REBUILD_ERRORS as error:
            return Comparison(obstacle=_describe_obstacle(error), unrecorded=unrecorded)

        def compare_with(centering: Centering | None) -> tuple[LabelLosses, ...]:
            conversion = build_reset_filter(
                self.manifest, self.spec.shards, self.edits.reset, centering=centering
            )
            return self._compare_labels(before, changed.score(conversion.filter_block(excerpt)))

        labels = compare_with(None)
        centering = None
        is_harmful = any(label.has_clearly_risen for label in labels)
        if self.may_center and is_harmful:
            planned = stored.plan_centering(location, self.manifest, excerpt, changed)
            centered = labels if planned is None else compare_with(planned)
            if _total_loss(centered) < _total_loss(labels):
                labels = centered
                centering = planned

        obstacle = "" if labels else "no recent record has a label that both models predict"
        return Comparison(self.examples.size, labels, obstacle, unrecorded, centering=centering)

    def _with_added_lists(self, batch: Batch) -> Batch:
        """Give each added list an untrained ID, as each added ID feature has. A module ignores both at first."""
        if self.spec.shards[0].trace:
            return batch

        # A new history is empty.
        stateless = {
            feature.name
            for feature in self.spec.examples.features.features
            if not feature.is_stateful
        }
        added = (self.edits.added & stateless).difference(self.examples.ids)
        columns = dict(batch.columns)
        for member in self.model.spec.layout.fields:
            if member.name in added and member.pooling is not None:
                fid = slot_prefix(member.name, member.slot) | np.uint64(MISSING_IDENTITY)
                weights = np.ones(batch.size, np.float32) if member.weighted else None
                columns[member.name] = FidColumn(
                    np.full(batch.size, fid), np.arange(batch.size + 1), weights
                )
        return replace(batch, columns=columns)

    @cached_property
    def _metrics(self) -> MetricsSpec:
        """The metrics settings, which list the labels whose logits only rank. A feed's do not cover its ranker."""
        if not self.spec.task.plans_pushes:
            return self.spec.train.metrics

        loss = self.model.loss
        heads = tuple((name, name in loss.numeric_labels) for name in loss.heads)
        return with_objectives(MetricsSpec(heads=heads), self.model)

    @cached_property
    def _id_counts(self) -> IdCounts:
        counts = dict.fromkeys(self.examples.numbers, 1)
        counts |= {name: len(np.unique(column.fids)) for name, column in self.examples.ids.items()}

        edited = {*self.edits.removed, *(() if self.reread is None else self.reread.changed)}
        lost = sum(count for name, count in counts.items() if name in edited)
        return IdCounts(lost, kept=sum(counts.values()) - lost)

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

    def _compare_labels(self, before: _Outputs, after: _Outputs) -> tuple[LabelLosses, ...]:
        """Compare each label that the change keeps."""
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
            metric = self._metric(name, position)
            old = before.logits if metric.takes_logits else before.predictions
            new = after.logits if metric.takes_logits else after.predictions
            recorded = self.examples.predictions(name)
            compared.append(
                metric.compare(recorded, old[:, source], new[:, position], self._id_counts)
            )
        return tuple(label for label in compared if label is not None)

    def _metric(self, name: str, position: int) -> LabelMetric:
        """Return the metric of the stored label `name`, which has this position in the changed model."""
        labels = self.examples.labels(name)
        weights = self.examples.weights
        if self._retrieves:
            return RetrievalLoss(name, labels, weights)

        loss = self.model.loss
        is_numeric = loss.heads[position] in loss.numeric_labels if loss.heads else loss.of_numbers
        if position in self._metrics.ranked:
            return PairwiseLoss(name, labels, weights, self.examples.slates, is_numeric)
        return (SquaredError if is_numeric else LogLoss)(name, labels, weights)


def _total_loss(labels: tuple[LabelLosses, ...]) -> float:
    return sum(label.after for label in labels)


def _find_pipeline(spec: ModelSpec) -> Pipeline | None:
    """Return the model that predicts a job's labels. A feed may have one as its ranker."""
    scorer = find_scorer(spec.make_model())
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
