"""Decide whether a job's metrics score the predictions that its impressions logged."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.joiner.spec import SCORE
from trilith.job.job_columns import named_columns
from trilith.job.resolve_examples import draws_negatives
from trilith.job.resolve_streams import reads_examples
from trilith.model.served_scores import ServedScores

if TYPE_CHECKING:
    from trilith.job.job_file import LoadedJob
    from trilith.worker.metrics.spec import MetricsSpec


def served_scores(job: LoadedJob, metrics: MetricsSpec, *, follow: bool) -> ServedScores | None:
    """Return the reader of logged predictions if the job follows its own joiner's examples, or else None.

    A run that reads the examples to their end, as `trilith compare` does, measures another model than the one
    that served them. `follow` applies unless the job file sets source.follow.
    """
    settings = job.settings
    if settings.join is None or not reads_examples(job, settings.join):
        return None
    own = getattr(settings.source, "follow", None)
    if not (follow if own is None else own) or not metrics.has_labels:
        return None
    # Drawn negatives and the items of a list would repeat the score of their record.
    if draws_negatives(job) or settings.explode is not None or SCORE in named_columns(job):
        return None
    from trilith.serving.server.impressions import MODEL

    of_numbers = metrics.heads[0][1] if metrics.heads else metrics.of_numbers
    return ServedScores(SCORE, MODEL, job.name, of_numbers)
