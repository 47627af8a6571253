"""Read again the last records that a checkpoint has trained on, and prepare them as a changed job would."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.ingest.sources.ordering.passes import pass_number
from trilith.job.model_spec import ModelSpec, source_columns
from trilith.job.opening.stages import open_staged_source
from trilith.job.opening.stream import reread_span
from trilith.job.plan import Plan
from trilith.job.recipe.shuffle import shuffle_rule
from trilith.model.recent_examples import MOST_EXAMPLES
from trilith.ps.stream import Span
from trilith.worker.stream.reader import StreamRequest

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.batch import Batch
    from trilith.ps.store.manifest import Manifest

# The store's recent examples may be older than the checkpoint, so twice as many offsets are read.
_OFFSETS_PER_PARTITION = 2 * MOST_EXAMPLES
# This bounds the work for a folder of many files, whose last ones are usually the newest.
_MOST_PARTITIONS = 16


def reread_last_records(job: LoadedJob, spec: ModelSpec, manifest: Manifest) -> list[Batch]:
    """Return the valid records just before the checkpoint's offsets, without stateful features.

    The source is opened again, so that the source of a run keeps its state.
    Raises TrilithError if the records cannot be read, or lack a column.
    """
    if not job.document.value_at(("source",)):  # a Model gets its records from its caller
        return []

    columns = source_columns(spec.examples, spec.train)
    shuffle = shuffle_rule(job, spec)
    source = open_staged_source(job, columns, follow=False, shuffle=shuffle, warns=False)

    offsets = {name: end for name, end in manifest.positions.items() if pass_number(name) == 0}
    source.keep_starts(offsets)
    source.resume(offsets, manifest.event_ts_us)
    source.match_partitions(offsets)
    partitions = [name for name in source.partitions() if offsets.get(name)][-_MOST_PARTITIONS:]

    # A delay would deliver each record twice: once as it happens, and once with its label.
    without_delay = replace(ModelSpec.of(spec), train=replace(spec.train, delay=None))
    plan = Plan(**vars(without_delay), source=source)
    request = StreamRequest(partitions, [offsets])

    batches: list[Batch] = []
    for name in partitions:
        span = Span(name, max(offsets[name] - _OFFSETS_PER_PARTITION, 0), offsets[name])
        batches += [prepared.batch for prepared in reread_span(plan, SystemClock(), request, span)]
    return batches
