"""Decide what the metrics of a closed loop measure: the served predictions, and the clicks earned."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.joiner.spec import SCORE
from trilith.job.opening.feedback import reads_joined_examples
from trilith.job.opening.join import resolve_join_spec
from trilith.job.opening.runtime import impression_settings
from trilith.job.recipe.examples import resolve_value
from trilith.job.schema.columns import position_column, used_columns
from trilith.job.tasks import task_of
from trilith.job.tasks.labels import model_heads
from trilith.model.assembly.served_scores import ServedScores
from trilith.worker.metrics.spec import LoopLabel, LoopSpec

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.worker.metrics.spec import MetricsSpec


def served_scores_reader(
    job: LoadedJob, metrics: MetricsSpec, *, follow: bool
) -> ServedScores | None:
    """Return the reader of logged predictions if the job follows its own joiner's examples, or else None.

    A run that reads the examples to their end, as `trilith compare` does, measures another model than the one
    that served them. `follow` applies unless the job file sets source.follow.
    """
    settings = job.settings
    if settings.join is None or not reads_joined_examples(job, settings.join):
        return None
    configured = getattr(settings.source, "follow", None)
    is_followed = follow if configured is None else configured
    if not (is_followed and metrics.has_labels):
        return None
    # Drawn negatives and the items of a list would repeat the score of their record.
    if settings.drawn_negatives or settings.explode is not None or SCORE in used_columns(job):
        return None

    from trilith.serving.server.impression_columns import MODEL

    # The logged score is that of the first label. Each head is (name, whether it is numeric).
    of_numbers = metrics.heads[0][1] if metrics.heads else metrics.of_numbers
    # Served predictions assume these values, such as position 0, and do not predict impressions with others.
    fixed_values = (
        (name, value) for name, value in position_column(job).items() if not isinstance(value, str)
    )
    return ServedScores(SCORE, MODEL, job.name, of_numbers, tuple(fixed_values))


def resolve_closed_loop_spec(job: LoadedJob, recommended: str | None) -> LoopSpec | None:
    """Return how to measure a closed loop's clicks, or None if the job does not read its joiner's examples.

    recommended: The name of the feature whose IDs servers recommend, if any.
    """
    settings = job.settings
    join = job.settings.join
    logged = impression_settings(job)
    if join is None or not reads_joined_examples(job, join) or settings.drawn_negatives:
        return None

    # The click is the first joined label that the model trains on, or else the first joined label.
    trained = [label.column for label in settings.label_sections]
    click = next(name for name in (*trained, *join.labels) if name in join.labels)
    pending_s, adds_late = _late_arrival(job, click)

    names_items = logged is None or logged.item is not None
    logs_all = logged is not None and logged.top is None
    ttls = (
        getattr(feature, "ttl", None)
        for feature in settings.features
        if feature.name == recommended
    )
    from_log = settings.stages is not None and not settings.stages.catalog
    unlogged = () if logged is None else task_of(job).unlogged_features()
    return LoopSpec(
        label=click,
        pending_s=pending_s,
        adds_late=adds_late,
        names_items=names_items,
        logs_all=logs_all,
        item_ttl_s=next(ttls, None),
        starts_from_log=from_log,
        unlogged=unlogged,
        labels=_loop_labels(job),
    )


def _loop_labels(job: LoadedJob) -> tuple[LoopLabel, ...]:
    """Describe each label of a job that has several. The heads, `labels` and the value's weights have the same order."""
    value = resolve_value(job)
    sections = job.settings.labels or ()
    labels = []
    for index, head in enumerate(model_heads(job)):
        section = sections[index]
        pending_s, adds_late = _late_arrival(job, section.column)
        label = LoopLabel(
            name=head.name,
            column=section.column,
            weight=0.0 if value is None else value.weights[index],
            conditions=head.conditions,
            positive_if=section.positive_if,
            least=-head.loss.largest_label if head.loss.link == "identity" else 0.0,
            most=head.loss.largest_label,
            pending_s=pending_s,
            adds_late=adds_late,
        )
        labels.append(label)
    return tuple(labels)


def _late_arrival(job: LoadedJob, column: str) -> tuple[float, bool]:
    """Return how many seconds after its example a label may still arrive, and whether late values are summed.

    Late values are not summed if they may replace a value that was already counted.
    """
    join = resolve_join_spec(job)
    if join is None:
        return 0.0, False
    names = [label.name for label in join.labels]
    if column not in names:
        return 0.0, False

    # Both delays count from the impression: until its example is written, and until this label is final.
    index = names.index(column)
    written_us = join.write_delay_us or 0
    label = join.labels[index]
    # A deferred label is written after its example. The two policies below can make other labels late too.
    final_us = join.deferred_delays_us.get(index, written_us)
    adds_late = label.keep in ("occurred", "first")

    if join.policy == "fake_negatives":
        # The example is written at once, so the label may arrive throughout its window.
        final_us = label.window_us
    elif join.policy == "two_windows" and label.window_us > written_us and adds_late:
        final_us = join.longest_window_us
    return (final_us - written_us) / 1e6, adds_late
