"""Choose the pooling of the features that do not set one (docs/design/features.md#pooling)."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING, Any, get_args

from trilith.model.features import KINDS, FidFeature
from trilith.model.features.feature import Pooling

if TYPE_CHECKING:
    from trilith.job.model_spec import TrainedModel
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import Feature
    from trilith.ps.features import Features

logger = logging.getLogger(__name__)


class DefaultPooling:
    """The default pooling of a job's features. `stored` has the features of its stored or base model."""

    def __init__(
        self, job: LoadedJob, learned: TrainedModel | None, stored: Features | None
    ) -> None:
        self._job = job
        sections = job.settings.features
        # The names of the features that have several IDs per example.
        self._lists = {
            section.name
            for section in sections
            if section.kind in KINDS and KINDS[section.kind].has_many
        }
        # The oldest checkpoints do not describe their features, and their default was the sum.
        self._is_legacy = learned is not None and stored is None

        reset = () if learned is None else learned.reset
        # A reset feature keeps its stored pooling if it is part of a cross, or the cross would have to be reset too.
        crossed = {name for feature in stored or () for name in feature.members}
        kept = (
            feature
            for feature in stored or ()
            if feature.name in crossed or feature.name not in reset
        )
        self._stored = {feature.name: feature for feature in kept}

        names = {section.name for section in sections}
        # The stored features whose names the job lacks. They were either removed or renamed.
        self._removed = [feature for name, feature in self._stored.items() if name not in names]

    def apply(self, feature: Feature) -> Feature:
        """Return a feature with its default pooling, or unchanged if its kind has no pooling."""
        if not isinstance(feature, FidFeature) or feature.pooling is None:
            return feature

        pooling = self._stored_pooling(feature) or self._new_pooling(feature)
        feature = _with_pooling(feature, pooling)
        if is_unstable_sum_pooling(feature, self._job):
            logger.warning("%s", unstable_sum_warning(feature.name))
        return feature

    def _stored_pooling(self, feature: FidFeature) -> str | None:
        """Return the pooling that a feature was trained with, under this name or an earlier one."""
        # A renamed feature has the same kind and slot. If it uses another feature's rows, the kind alone decides.
        renamed = (
            stored
            for stored in self._removed
            if stored.kind == feature.kind
            and (stored.slot == feature.slot or not feature.has_own_rows)
        )
        stored = self._stored.get(feature.name) or next(renamed, None)
        pooling = None if stored is None else dict(stored.settings).get("pooling")
        return pooling if pooling in get_args(Pooling) else None

    def _new_pooling(self, feature: FidFeature) -> str:
        # A cross of single IDs pools nothing, but the setting is part of the model's fingerprint.
        reads_list = not self._lists.isdisjoint((feature.name, *feature.member_names))
        if self._is_legacy or not reads_list:
            return "sum"
        if is_unstable_sum_pooling(_with_pooling(feature, "sum"), self._job):
            return "mean"
        return "sqrtn"


def _with_pooling(feature: Any, pooling: str) -> FidFeature:
    changed: FidFeature = replace(feature, pooling=pooling)
    return changed


def is_unstable_sum_pooling(feature: Feature, job: LoadedJob) -> bool:
    """Return whether a feature is a sum-pooled history or sequence that can make the job's training diverge.

    With drawn negatives, a sum of many embeddings saturates the logit. The loss then has no curvature to damp
    the Kalman step, so the item and its history enlarge each other's embeddings without bound.
    """
    model = job.settings.model
    is_drawn = job.settings.drawn_negatives is not None
    is_summed = isinstance(feature, FidFeature) and feature.target and feature.pooling == "sum"
    return is_drawn and bool(is_summed) and model.by_example and not model.is_linear


def unstable_sum_warning(name: str) -> str:
    """Return the warning for a feature of which is_unstable_sum_pooling() is true."""
    return (
        f"feature {name} uses sum pooling, which can make training diverge with negatives.draw: "
        "set pooling: mean on it, and train into a new store"
    )
