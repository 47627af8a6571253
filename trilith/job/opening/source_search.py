"""A job's access to its source for the check of a change. The readers are imported only if that check needs them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.job.model_spec import ModelSpec
    from trilith.job.record_search import RecordSearch
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.store.manifest import Manifest


@dataclass(frozen=True, slots=True)
class SourceSearch:
    """The function search_trained_records() for one job.

    job: The whole job, with the environment that holds its tokens. A ModelSpec has neither the source nor those.
    """

    job: LoadedJob
    events_at: str | None = None

    def __call__(self, spec: ModelSpec, manifest: Manifest, search: RecordSearch) -> None:
        from trilith.job.opening.trained_records import search_trained_records

        search_trained_records(self.job, spec, manifest, search, events_at=self.events_at)
