"""Recognize a job of tables alone, and fill in the sections that it leaves out (docs/design/models.md#tables-alone)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from trilith.model.models.external import ExternalModel

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.schema.settings import JobSettings

# A job that sets any of these keys trains a model. If it has only a label, it is told which sections it has forgotten.
MODEL_JOB_KEYS = ("source", "model", "bandit", "label", "labels")


@dataclass(frozen=True, slots=True)
class ExternalSource:
    """The `source` section that a job of tables alone implies. A job file cannot name this format."""

    format: str = "external"


def is_tables_alone(keys: Mapping[str, Any]) -> bool:
    """Return whether a job's keys describe tables that the user's own loop trains."""
    return keys.get("tables") is not None and all(keys.get(key) is None for key in MODEL_JOB_KEYS)


def with_external_loop(settings: JobSettings) -> JobSettings:
    """Return the settings with the user's loop in the place of the source, the model and the workers."""
    changes = {
        "source": ExternalSource(),
        "model": ExternalModel(kind="external"),
        # The loop has cleaned its own data, so an ID such as "null" is an ordinary one.
        "missing": (),
        "train": replace(settings.train, workers=0),
        "cluster": replace(settings.cluster, workers=0),
    }
    return settings.model_copy(update=changes)
