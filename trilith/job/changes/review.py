"""Decide whether a changed job may use a checkpoint (docs/design/checkpoints.md#changes).

An incompatible job is always rejected, as is one that has untrained parts and will not train. Otherwise both models
are scored on recent examples. A change needs the user's consent (--accept-change) in two cases:

- The comparison misses one of its edits (job.changes.coverage). No losses are reported then.
- It clearly raises a loss or makes examples invalid, and the edit does not show that intent, as a reset does.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, IncompatibleModelError
from trilith.base.formatting import format_timestamp, list_names
from trilith.base.units import RoutineMessage, WarningMessage
from trilith.job.changes.coverage import confirm_suspected_edits, describe_gaps, find_gaps
from trilith.job.changes.earlier_stores import with_stored_keys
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
    from trilith.job.changes.coverage import Gap
    from trilith.job.changes.edits import Edits
    from trilith.job.model_spec import ModelSpec
    from trilith.ps.store.changes.centering import Centering
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.resume import ResumeSpec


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
    loss_warning: The summary of the change, if a loss has risen or may have.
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

    stored = with_stored_keys(location, manifest, job)
    reads_log = spec.builder is not None and spec.builder.job.settings.source.format == "log"
    edits = find_edits(stored, job, reset, reads_log=reads_log)
    has_edits = not edits.is_empty and manifest.has_trained_model
    review = reviewer.review(edits) if has_edits else Review()

    unnamed_items = unnamed_item_warnings(spec.examples.features, manifest, reset)
    return replace(review, messages=(*review.messages, *unnamed_items))


@dataclass(frozen=True, slots=True)
class _Assessment:
    """The effect of a change on the model's predictions.

    gaps: The edits that the comparison misses.
    harm: The reasons for which the change is harmful, if any.
    is_intended: Whether the edit itself states that predictions will change.
    """

    comparison: Comparison
    gaps: tuple[Gap, ...]
    harm: tuple[str, ...]
    is_intended: bool

    @property
    def needs_consent(self) -> bool:
        return bool(self.gaps) or (bool(self.harm) and not self.is_intended)

    @property
    def may_be_worse(self) -> bool:
        return bool(self.gaps) or any(label.has_risen for label in self.comparison.labels)

    @property
    def may_change_losses(self) -> bool:
        """Whether a loss differs, or a difference is expected and was not measured."""
        is_unmeasured = bool(self.gaps) or (self.is_intended and bool(self.comparison.obstacle))
        return is_unmeasured or not _are_losses_similar(self.comparison)

    @property
    def has_effect(self) -> bool:
        """Whether an edit may have changed the model, although only the spelling of its keys was certain to differ."""
        return self.may_change_losses or self.comparison.centering is not None

    def summary(self) -> str:
        """Return the message with the comparison, which is a warning if the model may have become worse."""
        if self.gaps:
            return WarningMessage(describe_gaps(self.gaps))
        if self.is_intended or self.may_be_worse:
            return WarningMessage(str(self.comparison))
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
            problem = f"the checkpoint has no trained weights for {list_names(untrained)}"
            raise self.rejection([problem, *edits.module.notes])

        comparison = self._compare(edits)
        edits = confirm_suspected_edits(edits, comparison)
        assessment = self._assess(edits, comparison)
        if not (untrained or edits.is_certain or assessment.has_effect):
            return Review()

        if assessment.needs_consent and self.use is not Use.TRAIN_WITH_CONSENT:
            raise self.rejection([*assessment.harm, str(assessment.summary())])

        return self._accept(edits, assessment, has_untrained_parts=bool(untrained))

    def _assess(self, edits: Edits, comparison: Comparison) -> _Assessment:
        if removed := self._unrecorded_removals(comparison):
            # Neither model has seen these features, so the losses would be misleading.
            obstacle = f"the checkpoint uses {list_names(removed)}, which the recent records lack"
            comparison = replace(comparison, labels=(), obstacle=obstacle)

        is_intended = self._is_intended(edits)
        gaps = find_gaps(edits, comparison, self.spec.examples.features, is_intended=is_intended)
        if gaps:
            comparison = replace(comparison, labels=())
        return _Assessment(comparison, gaps, _describe_harm(edits, comparison), is_intended)

    def _accept(
        self, edits: Edits, assessment: _Assessment, *, has_untrained_parts: bool
    ) -> Review:
        """Return the outcome of a change that may run."""
        comparison = assessment.comparison
        summary = assessment.summary()

        messages = self._notes(edits)
        if comparison.centering is not None:
            removed = list_names(comparison.centering.features)
            messages.append(f"the other weights take over the mean effect of {removed}")
        messages.append(summary)
        if comparison.invalid is not None:
            messages.append(WarningMessage(str(comparison.invalid)))

        has_other_labels = bool(edits.labels)
        return Review(
            is_changed=True,
            messages=tuple(messages),
            loss_warning=summary if assessment.may_be_worse else None,
            outdates_metrics=assessment.may_change_losses
            or has_untrained_parts
            or has_other_labels,
            has_other_labels=has_other_labels,
            centering=comparison.centering,
        )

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

        has_new_layers = edits.has_edited("model") and bool(self._new_built_in_layers(edits))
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

    def _compare(self, edits: Edits) -> Comparison:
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


def _describe_harm(edits: Edits, comparison: Comparison) -> tuple[str, ...]:
    """Return the harm that a comparison shows, if any, followed by its possible causes."""
    harm = [
        f"the change clearly raises the {label.metric} of {label.label}"
        for label in comparison.labels
        if label.has_clearly_risen
    ]
    if comparison.invalid is not None and comparison.invalid.are_many:
        harm.append(str(comparison.invalid))
    if not harm:
        return ()

    causes = [edits.module.difference, *(edit.description for edit in edits.unseen_inputs)]
    return (*harm, *filter(None, causes))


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
