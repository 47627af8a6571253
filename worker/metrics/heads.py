"""Progressive validation of a multi-task model, with separate metrics for each label."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.metrics.progressive import ProgressiveMetrics
from trilith.worker.metrics.spec import MetricsSpec

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.worker.metrics.groups import EncodedKeys, GroupKeys
    from trilith.worker.metrics.summary import WindowSummary


class HeadMetrics(ProgressiveMetrics):
    """The metrics of the first label, with the other labels' metrics by name in `others`.

    Predictions and labels are float32[n, labels]. An example with a NaN label counts only for its other
    labels.
    """

    def __init__(self, spec: MetricsSpec) -> None:
        # The other labels get single-label specs, in which their own index is 0. The top-k and loop metrics belong to
        # the whole job, so only this object has them.
        single = replace(spec, heads=(), top_k=None, loop=None)
        self.others = {
            name: ProgressiveMetrics(
                replace(
                    single,
                    label=name,
                    of_numbers=of_numbers,
                    ranked=(0,) if head in spec.ranked else (),
                )
            )
            for head, (name, of_numbers) in enumerate(spec.heads[1:], start=1)
        }
        super().__init__(spec)  # this calls clear(), which needs `others`

    def clear(self) -> None:
        for other in self.others.values():
            other.clear()
        super().clear()

    def update(
        self,
        probabilities: F32,
        labels: F32,
        event_ts_us: I64,
        groups: Mapping[str, GroupKeys] | None = None,
        records: I64 | None = None,
        weights: F32 | None = None,
        shown: U64 | None = None,
        users: U64 | None = None,
    ) -> list[WindowSummary]:
        """Add predictions for all labels, and return the first label's newly closed windows."""
        for head, other in enumerate(self.others.values(), start=1):
            head_labels, head_weights = _mask_missing_labels(labels[:, head], weights)
            other.update(
                probabilities[:, head],
                head_labels,
                event_ts_us,
                groups,
                records,
                head_weights,
                shown,
                users,
            )
        head_labels, head_weights = _mask_missing_labels(labels[:, 0], weights)
        return super().update(
            probabilities[:, 0],
            head_labels,
            event_ts_us,
            groups,
            records,
            head_weights,
            shown,
            users,
        )

    def record_served(
        self,
        served: F32,
        at_training: F32,
        labels: F32,
        event_ts_us: I64,
        weights: F32 | None,
        slates: I64 | None = None,
        groups: Mapping[str, EncodedKeys] | None = None,
        users: U64 | None = None,
    ) -> None:
        for head, other in enumerate(self.others.values(), start=1):
            if not np.isnan(served[:, head]).all():
                other.record_served(
                    served[:, head],
                    at_training[:, head],
                    labels[:, head],
                    event_ts_us,
                    weights,
                    groups=groups,
                    users=users,
                )
        super().record_served(
            served[:, 0],
            at_training[:, 0],
            labels[:, 0],
            event_ts_us,
            weights,
            slates,
            groups,
            users,
        )

    def add_frozen_predictions(
        self, live: F32, frozen: F32, labels: F32, event_ts_us: I64, weights: F32 | None = None
    ) -> None:
        for head, other in enumerate(self.others.values(), start=1):
            head_labels, head_weights = _mask_missing_labels(labels[:, head], weights)
            other.add_frozen_predictions(
                live[:, head], frozen[:, head], head_labels, event_ts_us, head_weights
            )
        head_labels, head_weights = _mask_missing_labels(labels[:, 0], weights)
        super().add_frozen_predictions(
            live[:, 0], frozen[:, 0], head_labels, event_ts_us, head_weights
        )

    def reset_after(self, state: Mapping[str, Any]) -> None:
        super().reset_after(state)
        for name, other in self.others.items():
            other.reset_after(state.get("others", {}).get(name, {}))

    def forget(self, ids: Mapping[str, U64]) -> bool:
        changes = [other.forget(ids) for other in self.others.values()]
        return super().forget(ids) or any(changes)

    def merge(self, other: ProgressiveMetrics) -> None:
        super().merge(other)
        if isinstance(other, HeadMetrics):
            for name, metrics in self.others.items():
                metrics.merge(other.others[name])

    def to_dict(self) -> dict[str, Any]:
        others = {name: metrics.to_dict() for name, metrics in self.others.items()}
        return {**super().to_dict(), "others": others}

    def _restore_state(self, state: Mapping[str, Any]) -> list[str]:
        resets = super()._restore_state(state)
        states = state.get("others", {})
        for name, metrics in self.others.items():
            if name in states:
                resets += [f"{name}: {what}" for what in metrics.restore(states[name])]
            else:
                resets.append(f"metrics of {name} (a new label)")
        return resets


def metrics_by_label(metrics: ProgressiveMetrics) -> dict[str, ProgressiveMetrics]:
    """Return each label's metrics by name and in order, or nothing for a single-label model."""
    if not isinstance(metrics, HeadMetrics):
        return {}
    first_name, _ = metrics.spec.heads[0]
    return {first_name: metrics, **metrics.others}


def metrics_of_each_label(metrics: ProgressiveMetrics) -> list[ProgressiveMetrics]:
    """Return each label's metrics in order, for a model with any number of labels."""
    return [*metrics_by_label(metrics).values()] or [metrics]


def new_metrics(spec: MetricsSpec) -> ProgressiveMetrics:
    """Return empty metrics for the spec's labels."""
    return HeadMetrics(spec) if spec.heads else ProgressiveMetrics(spec)


def read_metrics(state: Mapping[str, Any]) -> ProgressiveMetrics:
    """Restore saved metrics with the settings that they were saved with. Raises MetricsError, KeyError or TypeError."""
    metrics = new_metrics(MetricsSpec.from_dict(state["spec"]))
    metrics.restore(state)
    return metrics


def _mask_missing_labels(labels: F32, weights: F32 | None) -> tuple[F32, F32 | None]:
    """Return labels and weights in which missing labels have weight 0."""
    missing = np.isnan(labels)
    if not missing.any():
        return np.ascontiguousarray(labels), weights
    counts = np.ones(len(labels), np.float32) if weights is None else weights
    return np.where(missing, np.float32(0), labels), np.where(missing, np.float32(0), counts)
