"""The model of another job, for the servers of this one: features from its job file, what it learned from its store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.errors import IncompatibleModelError, NoCheckpointError, NoStoreError, SpecError
from trilith.base.redaction import printable_url
from trilith.job.document import ErrorLocations
from trilith.job.errors import JobFileError
from trilith.job.job_file import parse_job
from trilith.job.open_source import NoSource
from trilith.job.plan import Learned
from trilith.job.resolve_access import token_variables
from trilith.job.resolve_base import base_source
from trilith.model.computed import other_source
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.description import describe
from trilith.ps.store.differences import differences
from trilith.ps.store.opening import open_location
from trilith.serving.server.served_models import FollowedModel

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.job.job_file import Job
    from trilith.job.plan import Plan
    from trilith.ps.store.serving_record import ModelSource


# In place of the tokens of services that are not started.
_NO_TOKEN = "no-token-is-needed"  # noqa: S105


def followed_model(
    source: ModelSource, resolve: Callable[..., Plan], host: Job | None = None
) -> FollowedModel:
    """As the newest checkpoint of its store has it. resolve: of job.resolve. host: the job that serves.

    The file comes from whoever may operate the job that serves. That one has secrets in its environment, and code that is
    nobody else's to call: variables count as not set, and functions are refused before their modules are imported. Modules and
    encoders must be named by the host, and come from its folder. Raises SpecError, JobFileError, NoStoreError, NoCheckpointError, IncompatibleModelError, StoreError.
    """
    job = parse_job(source.text, file=source.file, folder=Path(source.folder), environment={})
    _check_computed(job)
    _check_loads(job, () if host is None else (*_loads(host), *host.settings.serve.modules))
    base = _base_of(job)
    job = replace(job, served_from=None if host is None else host.document.folder)
    # Its own services need their tokens; nothing of them is started here.
    job = replace(job, environment=dict.fromkeys(token_variables(job.settings), _NO_TOKEN))
    plan = resolve(job, source=NoSource(), store=source.store, base=base)
    for name in job.settings.model.loads:
        if other := other_source(name, job.document.folder):
            raise SpecError(
                f"{name} of {job.name} differs from {other}, which the servers have; give a module that was changed another name"
            )
    if plan.store is None:
        raise NoStoreError(f"serving model {job.name}")
    url = plan.store.url
    manifest = Catalog(open_location(url)).newest_whole()
    if manifest is None or not manifest.holds_model:
        raise NoCheckpointError(
            f"store {printable_url(url)} of job {job.name} holds no model yet; start the job with trilith train "
            f"{source.file}, and add its model once it has learned something"
        )
    plan = plan.fitted(Learned(manifest.description))
    specs = plan.shard_specs(len(manifest.shards))
    if found := differences(manifest.description, describe(specs)):
        raise IncompatibleModelError(printable_url(url), found)
    return FollowedModel(
        name=job.name,
        store=url,
        features=plan.examples.features,
        make_model=plan.make_model,
        # By that name its blocks are known, whatever the file calls the job.
        specs=tuple(replace(spec, model=manifest.model) for spec in specs),
        added=source.added,
    )


def _check_computed(job: Job) -> None:
    if job.settings.computed:
        raise SpecError(
            f"{job.name} computes columns by functions, and code is not added to running servers; compute them before the "
            "requests, and read them as columns"
        )


def _loads(job: Job) -> tuple[str, ...]:
    of_features = (name for one in job.settings.features for name in one.feature().loads)
    return (*job.settings.model.loads, *of_features)


def _check_loads(job: Job, allowed: Collection[str]) -> None:
    for name in _loads(job):
        if name not in allowed:
            raise SpecError(
                f"{job.name} runs {name}, and code is not added to running servers; name it in serve.modules of the job that "
                "serves, and start that again"
            )


def _base_of(job: Job) -> ModelSource | None:
    """The file of the job of its base, if it has one. What is in another file of this machine, no message says."""
    try:
        source = base_source(job, ErrorLocations(job.document))
        if source is not None:
            base = parse_job(
                source.text, file=source.file, folder=Path(source.folder), environment={}
            )
            _check_computed(base)
            if names := _loads(base):
                raise SpecError(
                    f"the base of {job.name} runs {names[0]}, and code is not added to running servers; serve {job.name} by itself"
                )
    except JobFileError:
        raise SpecError(
            f"the base of {job.name} cannot be read: the servers' machines need its job file, without variables"
        ) from None
    return source
