"""Decide whether a changed job may use a checkpoint (docs/design/checkpoints.md#changes).

An incompatible job is always rejected, as is one that has untrained parts and will not train. Otherwise both models
are scored on recent examples. A change is harmful if it clearly raises a loss or makes examples invalid, or if its
effect cannot be measured and it removes trained features or changes a module's logits. A harmful change needs the
user's consent (--accept-change), unless the edit itself shows the intent, as a reset does. A comparison's `obstacle`
is the reason why it is incomplete, or an empty string.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, IncompatibleModelError
from trilith.base.formatting import format_timestamp
from trilith.base.units import RoutineMessage, WarningMessage
from trilith.job.changes.edits import feature_names, find_edits, has_same_definition
from trilith.job.changes.unnamed_items import unnamed_item_warnings
from trilith.job.recipe.provenance import Provenance
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changes.compatibility import find_incompatibilities
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.description import describe_model
from trilith.worker.accounting.state import read_worker_state
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.heads import new_metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.job.changes.comparison import Comparison
    from trilith.job.changes.edits import Edits
    from trilith.job.model_spec import ModelSpec
    from trilith.ps.store.changes.centering import Centering
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.resume import ResumeSpec

# A message lists at most this many variables.
_MOST_NAMES = 8


class Use(Enum):
    """The purpose for which a job opens a checkpoint."""

    TRAIN = auto()
    TRAIN_WITH_CONSENT = auto()
    READ = auto()
    ROLL_BACK = auto()

    @classmethod
    def of_training(cls, wanted: ResumeSpec) -> Use:
        return cls.TRAIN_WITH_CONSENT if wanted.accepts_change else cls.TRAIN

    @property
    def trains(self) -> bool:
        return self in (Use.TRAIN, Use.TRAIN_WITH_CONSENT)


@dataclass(frozen=True, slots=True)
class Review:
    """The outcome of a change that may run. The defaults describe an unchanged model.

    messages: Notes and warnings for the user.
    loss_warning: The message with both losses, if a loss has risen.
    outdates_metrics: Whether the stored metrics do not describe the changed model.
    has_other_labels: Whether the labels or their order have changed.
    centering: A conversion of the checkpoint that the caller must apply, because the verdict relies on it.
    """

    is_changed: bool = False
    messages: tuple[str, ...] = ()
    loss_warning: str | None = None
    outdates_metrics: bool = False
    has_other_labels: bool = False
    centering: Centering | None = None

    def apply_to(self, manifest: Manifest, spec: ModelSpec) -> Manifest:
        """Return the checkpoint without outdated metrics. Its counts and stream offsets stay."""
        state = read_worker_state(manifest) if self.outdates_metrics else None
        if state is None:
            return manifest

        metrics = new_metrics(spec.train.metrics)
        with suppress(MetricsError):
            metrics.restore(state.metrics)

        # The earnings describe the traffic of all served models, so A/B tests continue.
        earnings = metrics.earnings
        metrics.reset_after(state.metrics)
        metrics.earnings = earnings
        return replace(manifest, worker=replace(state, metrics=metrics.to_dict()).encode())


def review_change(
    spec: ModelSpec,
    location: Location,
    manifest: Manifest,
    use: Use,
    *,
    reset: Collection[str] = (),
    may_center: bool = False,
    notify: Callable[[str], None] = lambda _: None,
) -> Review:
    """Check a job against a checkpoint. Nothing is written, and no weights are read for an unchanged job.

    spec: The job's model, fitted to the checkpoint.
    reset: The parts of the model that start empty.
    may_center: Whether the caller rewrites the checkpoint, and can therefore apply `Review.centering`.
    notify: Receives progress messages.
    Raises IncompatibleModelError if the change is rejected, or another StoreError.
    """
    job = describe_model(spec.shards)
    reviewer = _Reviewer(spec, location, manifest, use, may_center, notify)
    if problems := find_incompatibilities(manifest.description, job, reset):
        if use.trains:
            raise IncompatibleModelError(location.url, problems)
        raise reviewer.rejection(problems)

    edits = find_edits(manifest.description, job, reset)
    has_edits = not edits.is_empty and manifest.has_trained_model
    review = reviewer.review(edits) if has_edits else Review()

    unnamed_items = unnamed_item_warnings(spec.examples.features, manifest, reset)
    return replace(review, messages=(*review.messages, *unnamed_items))


@dataclass(frozen=True, slots=True)
class _Assessment:
    """The effect of a change on the model's predictions.

    harm: The reasons for which the change is harmful, if any.
    is_intended: Whether the edit itself states that predictions will change.
    is_similar: Whether every loss that was computed is similar in both models.
    """

    comparison: Comparison
    harm: tuple[str, ...]
    is_intended: bool
    is_similar: bool

    @property
    def needs_consent(self) -> bool:
        return bool(self.harm) and not self.is_intended

    @property
    def has_risen(self) -> bool:
        return any(label.has_risen for label in self.comparison.labels)

    @property
    def may_change_losses(self) -> bool:
        """Whether a loss differs, or the comparison is incomplete and a difference is expected."""
        is_expected = self.is_intended or bool(self.harm)
        is_unmeasured = is_expected and bool(self.comparison.obstacle)
        return is_unmeasured or not self.is_similar

    def summary(self) -> str:
        """Return the message with the comparison, which is a warning if the model may have become worse."""
        if self.is_intended or self.has_risen or self.comparison.obstacle:
            return WarningMessage(self.comparison)
        return RoutineMessage(self.comparison)


@dataclass(frozen=True, slots=True)
class _Reviewer:
    """The arguments of review_change()."""

    spec: ModelSpec
    location: Location
    manifest: Manifest
    use: Use
    may_center: bool
    notify: Callable[[str], None]

    def review(self, edits: Edits) -> Review:
        """Apply the policy in this module's docstring."""
        untrained = self._untrained_parts(edits)
        if untrained and not self.use.trains:
            problem = f"the checkpoint has no trained weights for {_list_names(untrained)}"
            raise self.rejection([problem, *edits.module.notes])

        comparison = self._compare(edits)
        if comparison is None:  # a recommender only counts, so it has no weights to mismatch
            return Review(is_changed=edits.is_certain)

        if not untrained and _has_no_effect(edits, comparison):
            return Review()

        assessment = self._assess(edits, comparison)
        if assessment.needs_consent and self.use is not Use.TRAIN_WITH_CONSENT:
            raise self.rejection([*assessment.harm, str(assessment.comparison)])

        return self._accept(edits, assessment, has_untrained_parts=bool(untrained))

    def _assess(self, edits: Edits, comparison: Comparison) -> _Assessment:
        is_similar = _are_losses_similar(comparison)
        if removed := self._unrecorded_removals(comparison):
            # Neither model has seen these features, so the losses would be misleading.
            obstacle = f"the checkpoint uses {_list_names(removed)}, which the recent records lack"
            comparison = replace(comparison, labels=(), obstacle=obstacle)
            harm = ["the change removes trained features"]
        else:
            harm = _describe_harm(edits, comparison)

        return _Assessment(
            comparison=comparison,
            harm=tuple(harm),
            is_intended=self._is_intended(edits),
            is_similar=is_similar,
        )

    def _accept(
        self, edits: Edits, assessment: _Assessment, *, has_untrained_parts: bool
    ) -> Review:
        """Return the outcome of a change that may run."""
        summary = assessment.summary()
        unmeasured_inputs = self._unmeasured_inputs(edits, assessment.comparison)
        input_warnings = _input_warnings(unmeasured_inputs, assessment.comparison)

        notes = self._notes(edits)
        centering = assessment.comparison.centering
        if centering is not None:
            removed = _list_names(list(centering.features))
            notes.append(f"the other weights take over the mean effect of {removed}")

        has_other_labels = bool(edits.labels)
        has_other_parts = has_untrained_parts or has_other_labels or bool(unmeasured_inputs)
        return Review(
            is_changed=True,
            messages=(*notes, summary, *input_warnings),
            loss_warning=summary if assessment.has_risen else None,
            outdates_metrics=assessment.may_change_losses or has_other_parts,
            has_other_labels=has_other_labels,
            centering=centering,
        )

    def _unmeasured_inputs(self, edits: Edits, comparison: Comparison) -> list[str]:
        """Describe the edits of inputs whose whole effect the comparison does not show."""
        # Stateful features, such as statistics, keep their stored values, although an edited feature may change them.
        shown = frozenset() if self.spec.examples.features.is_stateful else comparison.reread
        return [
            edit.description
            for edit in edits.unseen_inputs
            if not edit.features or not edit.features <= shown
        ]

    def _notes(self, edits: Edits) -> list[str]:
        notes = [*edits.labels, *edits.module.notes]
        if self.use is Use.READ:  # a reader changes nothing, so it needs only the warnings
            return [*map(_as_note, notes)]
        return notes

    def rejection(self, problems: list[str]) -> IncompatibleModelError:
        """Return an error with the problems and the way out."""
        epoch = self.manifest.at.epoch
        previous = f"the job file and code that {_describe_origin(self.manifest)}"
        if self.use.trains:
            advice = (
                f"Nothing was saved. Return to {previous}, or accept the change with --accept-change "
                "(accept_change=True in Python). To try the change beside this model, give it a new "
                "store and init_from"
            )
        elif self.use is Use.READ:
            advice = f"Use {previous}"
            if all(manifest.at <= self.manifest.at for manifest in self._manifests()):
                advice += (
                    ", or first train the changed job, which may need --accept-change or --reset"
                )
        else:
            advice = f"The model is unchanged. Restart with --from {epoch} and {previous}"

        if (matching := self._find_matching_epoch()) is not None:
            advice += f". Checkpoint {matching} matches the current job file and code"
        return IncompatibleModelError(self.location.url, problems, advice)

    def _untrained_parts(self, edits: Edits) -> list[str]:
        """Return the labels and the variables whose predictions would come from random weights."""
        labels = [f"the label {name}" for name in edits.new_labels]
        return [*labels, *edits.module.untrained, *self._new_built_in_layers(edits)]

    def _new_built_in_layers(self, edits: Edits) -> list[str]:
        variables = (variable for shard in self.spec.shards for variable in shard.dense)
        random = {variable.name for variable in variables if variable.init_scale is not None}
        conversion = build_reset_filter(self.manifest, self.spec.shards, edits.reset)
        return sorted((random & edits.variables) - conversion.converted_variables)

    def _is_intended(self, edits: Edits) -> bool:
        """Return whether the edit itself states that predictions will change, so that it needs no consent.

        These edits do: a change of features in a module that declares `approximate_changes`, except in a rollback,
        and, if the job will train, a reset or a change of layers.
        """
        module = edits.module
        if module.is_approximate and edits.features and self.use is not Use.ROLL_BACK:
            return True

        has_new_layers = "model" in edits.keys and bool(self._new_built_in_layers(edits))
        return self.use.trains and (bool(edits.reset) or module.has_other_layers or has_new_layers)

    def _unrecorded_removals(self, comparison: Comparison) -> list[str]:
        """Return the trained features that the job drops, and that the recent examples no longer have."""
        removed = feature_names(self.manifest.description) & comparison.unrecorded
        if not removed:
            return []

        # A feature that was added after the first checkpoint at these offsets has never been trained.
        offsets = self.manifest.positions
        peers = (manifest for manifest in self._manifests() if manifest.positions == offsets)
        first = next(peers, self.manifest)
        return sorted(removed & feature_names(first.description))

    def _compare(self, edits: Edits) -> Comparison | None:
        """Compare the models, and replace a damaged or compacted file by others that hold the same rows."""
        # Imported lazily, because an unchanged job needs none of it.
        from trilith.job.changes.comparison import compare_models

        manifest = self.manifest
        damaged: set[str] = set()
        while True:
            try:
                return compare_models(
                    self.spec,
                    self.location,
                    manifest,
                    edits,
                    self.notify,
                    may_center=self.may_center,
                )
            except (CorruptFileError, FileMissingError) as error:
                if error.name in damaged:
                    raise
                damaged.add(error.name)
                catalog = CheckpointCatalog(self.location)
                intact = catalog.manifest_avoiding_damage(self.manifest, damaged)
                if intact is None:
                    raise
                manifest = intact

    def _find_matching_epoch(self) -> int | None:
        """Return the newest other checkpoint that the job's own keys and code wrote."""
        job = describe_model(self.spec.shards)
        for manifest in reversed(self._manifests()):
            stored = manifest.description
            is_candidate = manifest.at != self.manifest.at and has_same_definition(stored, job)
            if is_candidate and not find_incompatibilities(stored, job):
                return manifest.at.epoch
        return None

    def _manifests(self) -> list[Manifest]:
        """Return the store's checkpoints, oldest first."""
        manifests = CheckpointCatalog(self.location).take_inventory().manifests
        return [manifests[at] for at in sorted(manifests)]


def _are_losses_similar(comparison: Comparison) -> bool:
    return all(label.is_similar for label in comparison.labels)


def _has_no_effect(edits: Edits, comparison: Comparison) -> bool:
    """Return whether the comparison shows that the edits leave the model as it was."""
    has_unchecked_keys = bool(edits.keys and comparison.obstacle)
    if edits.is_certain or has_unchecked_keys or comparison.centering is not None:
        return False
    return _are_losses_similar(comparison)


def _describe_harm(edits: Edits, comparison: Comparison) -> list[str]:
    """Return the reasons for which a change needs consent, if any."""
    harm = [
        f"the change clearly raises the {label.metric} of {label.label}"
        for label in comparison.labels
        if label.has_clearly_risen
    ]
    if comparison.invalid is not None and comparison.invalid.are_many:
        harm.append(str(comparison.invalid))

    # If the two models cannot be compared, only an edit that keeps the module's logits is safe.
    difference = edits.module.difference
    if difference and comparison.obstacle and not harm:
        harm.append("the module's logits change, and the effect cannot be measured exactly")
    if difference and harm:
        harm.append(difference)
    if harm:
        harm += [edit.description for edit in edits.unseen_inputs]
    return harm


def _input_warnings(unmeasured: list[str], comparison: Comparison) -> list[WarningMessage]:
    """Warn about invalid examples, and about the edits of inputs that `unmeasured` describes."""
    warnings = [] if comparison.invalid is None else [WarningMessage(comparison.invalid)]
    if not unmeasured:
        return warnings

    text = (
        f"{'; '.join(unmeasured)}. The stored examples cannot show whether this raises "
        "the loss, so compare the two versions with trilith score"
    )
    if comparison.reread_obstacle:
        text += f". Their records were not found in the source: {comparison.reread_obstacle}"
    return [*warnings, WarningMessage(text)]


def _as_note(message: str) -> str:
    return message if isinstance(message, WarningMessage) else RoutineMessage(message)


def _describe_origin(manifest: Manifest) -> str:
    """Return a phrase that identifies the code of a checkpoint."""
    text = f"wrote checkpoint {manifest.at.epoch}"
    if manifest.created_us:
        text += f" at {format_timestamp(manifest.created_us)} UTC"
    if not manifest.description.definition:
        return text

    model = Provenance.decode(manifest.description.definition).keys.get("model", {})
    if "module" not in model:
        return text
    if arguments := model.get("arguments"):
        return f"{text} ({model['module']} with {json.dumps(arguments)})"
    return f"{text} ({model['module']})"


def _list_names(names: list[str]) -> str:
    listed = ", ".join(names[:_MOST_NAMES])
    others = len(names) - _MOST_NAMES
    return f"{listed} and {others} more" if others > 0 else listed
