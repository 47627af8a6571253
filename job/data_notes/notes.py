"""Every check of what a job's data begin with."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.sources.log_files import note_of
from trilith.job.data_notes import ids, labels, order, repeats, slates, texts, times
from trilith.job.data_notes.glance import Glance, first_records
from trilith.job.join import JoinSection
from trilith.job.resolve_streams import missing_join

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.ingest.stream.events import Source
    from trilith.job.job_file import Job
    from trilith.model.assemble import ExampleSpec

_USUAL_PAUSE_S: float = JoinSection.model_fields["idle"].default


def _renamed_columns(glance: Glance) -> Iterable[str]:
    """Columns that a file seems to call otherwise than the others do."""
    return dict.fromkeys(filter(None, map(note_of, glance.heads)))


def _short_pauses(glance: Glance) -> Iterator[str]:
    """Settings that a pause of whoever sends events outlasts. Pauses of all others do not matter."""
    join = glance.job.settings.join
    if join is not None and max(join.idle, join.lateness) < _USUAL_PAUSE_S:
        yield (
            f"join.idle is {join.idle:g} s: if all who send a stream stand still for longer, as machines may, while the other "
            "stream goes on, windows end without their records, and clicks are learned as none; set it to the "
            "longest such pause"
        )


def _missing_join(glance: Glance) -> Iterator[str]:
    if (reason := missing_join(glance.job)) is not None:
        yield f"feedback is rejected unless another job joins it: {reason}"


# Each gives what is noteworthy, in words that name the setting that mends it.
_CHECKS: Sequence[Callable[[Glance], Iterable[str]]] = (
    _renamed_columns,  # first: what it says is not logged as well by whoever reads on
    order.check,
    times.check,
    labels.check,
    ids.check,
    texts.check_lists,
    repeats.check,
    slates.check_undeclared,
    slates.check_shared_ids,
    _short_pauses,
    _missing_join,
)


def data_notes(job: Job, examples: ExampleSpec, source: Source) -> list[str]:
    """What the first records tell, a line each."""
    glance = Glance(job, examples, list(first_records(source)), source)
    return [note for check in _CHECKS for note in check(glance)]
