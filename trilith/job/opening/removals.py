"""Find the removals that apply to a model which is about to train (docs/design/removals.md)."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import IncompatibleModelError
from trilith.base.redaction import redact_url
from trilith.ingest.sources.staged import StagedSource
from trilith.ps.store.removals.columns import ModelColumns
from trilith.ps.store.removals.notice import Removals
from trilith.ps.store.removals.skips import SkipHistory

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ingest.stream.source import Source
    from trilith.job.model_spec import ModelSpec
    from trilith.ps.store.removals.notice import Notice


def model_columns(spec: ModelSpec) -> ModelColumns:
    return ModelColumns.of(spec.shards[0].features, spec.examples.features.recommended)


def source_removals(spec: ModelSpec, source: Source) -> Removals:
    """Return the removals that other jobs have left with the event logs of a source. Raises StoreError."""
    notices = [notice for board in source.removal_boards() for notice in board.notices()]
    none = Removals(skips=SkipHistory(offsets_per_record=source.offsets_per_record))
    return none.with_notices(notices, model_columns(spec))


def partitions_with_skips(source: Source, history: SkipHistory, trained: Iterable[str]) -> set[str]:
    """Return the names that a source of files should use, beside those in `trained`, so that the skipped ranges apply."""
    # The name of a log or a topic says where a job began to read it, and ranges apply whatever that is.
    has_only_files = not (
        source.has_retention or source.needs_saved_names or isinstance(source, StagedSource)
    )
    return history.file_parts(trained) if has_only_files else set()


def check_log_deletions_follow(spec: ModelSpec, source: Source) -> None:
    """Call check_deletions_follow() for the deletions that other jobs have left with a source's event logs."""
    for board in source.removal_boards():
        notices = board.notices()
        # An operator may have deleted the IDs under their new column too, in another job.
        deletions = Removals().with_notices(notices, model_columns(spec)).deletions
        for notice in notices:
            check_deletions_follow(
                str(board.link.folder), replace(notice, removals=Removals(deletions)), spec
            )


def check_deletions_follow(url: str, stored: Notice, spec: ModelSpec) -> None:
    """Raise IncompatibleModelError if a model may read the deleted IDs of a store in a column of another name."""
    problems = [
        f"the job no longer reads {column}, which has deleted IDs, and now reads {', '.join(sorted(new))}"
        for column, new in stored.unmatched_columns(model_columns(spec)).items()
    ]
    if problems:
        raise IncompatibleModelError(
            redact_url(url),
            problems,
            "if a column was renamed, keep the name of its feature and set `column`, so that the IDs stay "
            "deleted. Otherwise keep the old feature, or pass --accept-change",
        )
