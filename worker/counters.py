"""The counts that each worker keeps about the records of its stream."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from trilith.base.metrics import counter, metric_values


@dataclass(slots=True, kw_only=True)
class TrainingCounters:
    """Counts that add up over workers, are saved in checkpoints, and appear in all reports of a run."""

    late: int = counter(
        "training_late",
        "Examples that arrived later than source.lateness allows.",
        title="late examples",
    )
    retimed: int = counter(
        None,
        "Examples whose event time was far ahead and was replaced by their neighbors'.",
        title="outlier event times corrected",
    )
    repeated: int = counter(
        "training_repeated",
        "Records skipped as duplicates of earlier events (source.unique).",
        title="duplicate records skipped",
    )
    already_trained: int = counter(
        None,
        "Examples that the metrics leave out, because an earlier or base model had trained on them.",
        title="already trained on, so not in the metrics",
    )
    catalog_updates: int = counter(
        "training_catalog_updates",
        "Records without a label that only changed the attributes of an ID.",
    )
    unscored_impressions: int = counter(
        "training_unscored_impressions",
        "Impressions of a feed that did not train its click model, such as those of another model.",
        title="impressions without click model inputs",
    )
    unused_entries: int = counter(
        "training_unused_entries",
        "Nonzero entries of libsvm or libffm lines that no column of the job reads.",
        title="entries that the job does not use",
    )
    passed_over: int = counter(
        None, "Records skipped by request or as non-events (deletes).", title="records skipped"
    )
    batches_dropped: int = counter(
        "training_batches_dropped", "Batches dropped because their gradient was not finite."
    )

    def counts(self) -> dict[str, Any]:
        """Return all counts by their names in JSON."""
        return metric_values(TrainingCounters, self)
