"""Describe a job's PyTorch module once, in the command, for the processes that do not run it (base.module_calls)."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import TrilithError
from trilith.base.module_calls import recording_module_calls
from trilith.job.model_spec import TrainedModel
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.plan import JobConfig

# The results include the module's initial weights, and every actor gets them. Processes compute larger ones themselves.
_MOST_BYTES = 1 << 20
# The store only saves later work here. The check of the machines waits longer for it, and reports an outage.
_STORE_S = 2.0


class ResolvedJob(NamedTuple):
    """A job's configuration, whose model cannot train, and the argument of delegate_module_calls()."""

    config: JobConfig
    module_results: bytes


def resolve_and_record(resolve: Callable[[], JobConfig]) -> ResolvedJob:
    """Resolve a job, and record the results of its module, also for the stored model. Raises as `resolve` does."""
    with recording_module_calls() as recording:
        config = resolve()
        if recording.results and config.store is not None:
            with suppress(TrilithError):  # the coordinator repeats this, and reports the error
                _fit_to_store(config, config.store.url)

    results = recording.to_bytes()
    return ResolvedJob(config, results if len(results) <= _MOST_BYTES else b"")


def _fit_to_store(config: JobConfig, url: str) -> None:
    """Build the model with the stored recipe and order of features, which can give the module other inputs."""
    catalog = CheckpointCatalog(open_location(url, deadline_s=_STORE_S))
    manifest = catalog.take_inventory().newest_manifest
    if manifest is not None:
        config.with_stored_model(TrainedModel(manifest.description))
