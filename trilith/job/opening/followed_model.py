"""Load another job's model as a challenger, from its job file and its checkpoint store."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.base.errors import IncompatibleModelError, NoCheckpointError, NoStoreError, SpecError
from trilith.base.module_calls import runs_module
from trilith.base.redaction import redact_url, strip_credentials
from trilith.job.errors import JobFileError
from trilith.job.opening.base import read_base_model_source
from trilith.job.opening.checkpoint import Checkpoint
from trilith.job.opening.runtime import resolve_store_section
from trilith.job.recipe.definition import MODEL_KEYS, model_definition
from trilith.job.recipe.examples import resolve_value
from trilith.job.schema.compatibility import require_compatible, setting_warnings
from trilith.job.schema.document import parse_document, render_document
from trilith.job.schema.job_file import parse_job, validate_job
from trilith.job.schema.secret_keys import without_secrets
from trilith.job.tasks import task_of
from trilith.model.columns.computed import conflicting_source_path
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.server.served_models import FollowedModel

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.job.model_spec import ModelSpec
    from trilith.job.schema.job_file import LoadedJob

logger = logging.getLogger(__name__)


def challenger_source(job: LoadedJob, store: str | None = None) -> ModelSource:
    """Return the copy of a challenger's job file that the serving job keeps in its store.

    The copy has the values of the file's environment variables, and none of its secrets.

    store: The absolute path or URL of the challenger's store, if it is not the one in its file.
    """
    return ModelSource(
        name=job.name,
        text=render_document(without_secrets(job.document.root, job.document.written)),
        file=job.document.file,
        folder=str(job.document.folder.absolute()),
        store=store and strip_credentials(store),
    )


def _parse_challenger(source: ModelSource) -> LoadedJob:
    """Parse a challenger's job file without the servers' environment variables. Raises JobFileError."""
    document = parse_document(source.text, source.file, Path(source.folder), environment={})
    # Earlier releases stored the whole file, whose services may break the current rules for tokens.
    # Its store's URL stays as it is, because the servers may have no other credentials.
    stores = {name: document.root[name] for name in ("store", "base") if name in document.root}
    return validate_job(replace(document, root=without_secrets(document.root) | stores), {})


def describe_followed_model(
    source: ModelSource,
    build_spec: Callable[..., ModelSpec],
    host: LoadedJob | None = None,
    host_store: str | None = None,
) -> FollowedModel:
    """Describe another job's newest checkpoint, so that the job `host` can serve it as a challenger.

    The challenger's job file is untrusted, and must not read the host's secrets or run arbitrary code:

    - It gets none of the servers' environment variables. challenger_source() has filled in the operator's.
    - Its computed columns are rejected.
    - Its modules and encoders must be listed by the host, and are loaded from the host's folder.

    build_spec: Builds a job's model. Its optional second argument is the job file of the base model.
    host_store: The URL of the host's store. A challenger with the same store reuses the host's model, and only
        weights the predicted labels differently (serve.value).

    Raises SpecError, JobFileError, NoStoreError, NoCheckpointError, IncompatibleModelError or StoreError.
    """
    job = _parse_challenger(source)
    store = resolve_store_section(job, source.store)
    recommend = job.settings.serve.recommend
    if host is not None:
        _warn_of_other_availability(job, host)

    is_being_added = not source.added  # a model gets this version number once it is added
    shares_store = store is not None and store.url in (
        host_store,
        strip_credentials(host_store or ""),
    )
    if host is not None and host_store is not None and shares_store:
        # The challenger is the host's own model with different label weights. Compare the two job files only when the
        # challenger is first added. Otherwise a later edit of the host's file could get the challenger rejected.
        if is_being_added:
            _check_same_model(job, host, host_store)
        settings = job.settings.model_copy(update={"labels": host.settings.labels})
        value = resolve_value(replace(job, settings=settings))
        spec = build_spec(host)
        features = replace(spec.examples.features, value=value)
        return FollowedModel(
            name=job.name,
            store=host_store,
            features=features,
            make_model=spec.make_model,
            specs=spec.shards,
            added=source.added,
            shares_replica=True,
            recommend=recommend,
        )

    require_compatible(job.document, "challenger", SpecError)
    if host is not None and host.settings.serve.parts > 1:
        require_compatible(job.document, "host with parts", SpecError)
    allowed_code = (
        () if host is None else (*_imported_code_names(host), *host.settings.serve.modules)
    )
    _check_imports_allowed(job, allowed_code)
    base = _base_model_source(job)
    job = replace(job, served_from=None if host is None else host.document.folder)
    spec = build_spec(job, base)
    _check_no_module_conflicts(job, is_being_added=is_being_added)

    if store is None:
        raise NoStoreError(f"serving model {job.name}")
    url = store.url
    location = open_location(store.url)
    manifest = CheckpointCatalog(location).newest_intact(warn=logger.warning)
    if manifest is None or not manifest.has_trained_model:
        raise NoCheckpointError(
            f"store {redact_url(url)} of job {job.name} holds no model yet; start the job with "
            f"trilith train {source.file}, and add its model after the first checkpoint"
        )

    checkpoint = Checkpoint.of(spec, location, manifest, logger.warning, source_job=job)
    spec = checkpoint.spec
    specs = spec.shard_specs(len(manifest.shards))
    if checkpoint.is_changed and build_reset_filter(manifest, specs).changes_anything:
        # Replicas apply a challenger's blocks as they are stored.
        raise IncompatibleModelError(
            redact_url(url),
            [f"{job.name} has changed since checkpoint {manifest.at.epoch}"],
            f"run trilith train {source.file} first, which converts the stored weights",
        )

    if host is not None:
        _check_fits_host(job, spec, host)
    return FollowedModel(
        name=job.name,
        store=url,
        features=spec.examples.features,
        make_model=spec.make_model,
        # Blocks carry the stored model name, which may differ from the job's name.
        specs=tuple(replace(shard, model=manifest.model) for shard in specs),
        added=source.added,
        recommend=recommend,
        layer_sync_interval_s=job.settings.serve.layer_sync_interval_s,
    )


def _warn_of_other_availability(job: LoadedJob, host: LoadedJob) -> None:
    """Warn if the challenger's rule for unavailable items differs from the host's."""
    recommend = job.settings.serve.recommend
    if recommend is None or recommend.available is None:
        return

    # A host that recommends nothing counts as one without an availability attribute.
    served = host.settings.serve.recommend or replace(recommend, available=None)
    has_other_attribute = recommend.available != served.available
    has_other_values = recommend.unavailable not in (None, served.unavailable)
    if has_other_attribute or has_other_values:
        logger.warning(
            "%s has its own availability rule, whose values apply only once it has trained on them; "
            "to apply them at once, copy serve.recommend.available and unavailable to the serving job",
            job.name,
        )


def _check_no_module_conflicts(job: LoadedJob, *, is_being_added: bool) -> None:
    """Raise SpecError if the servers have loaded other code under the name of one of the job's modules.

    An edit of the host's files does not get a challenger rejected once it has been added.
    """
    for name in job.settings.model.dependencies:
        other = _find_conflict(
            name, job.code_folder, job.document.folder, sees_edits=is_being_added
        )
        if other:
            raise SpecError(
                f"module {name} of {job.name} differs from {other} as the servers have loaded it; "
                "give the changed module another name, or restart the serving job with it"
            )


@runs_module
def _find_conflict(name: str, code_folder: Path, folder: Path, *, sees_edits: bool) -> Path | None:
    """Import a module's class as the servers do, and return its file if that differs from the one in `folder`."""
    from trilith.model.models.pytorch.module import import_class

    import_class(name, code_folder)
    return conflicting_source_path(name, folder, sees_edits=sees_edits)


def _check_fits_host(job: LoadedJob, spec: ModelSpec, host: LoadedJob) -> None:
    """Check a challenger against the calls that its host serves, and log the settings that they ignore."""
    task = task_of(host)
    served = host.settings.serve.recommend
    if served is not None:
        spec.retrieval.check_host(served)

    # These strings are the names of uses in the compatibility table (job.schema.compatibility).
    uses = []
    if "Predict" in task.calls:
        uses.append("host with Predict")
    if task.item:
        uses.append("host with Recommend")
    for warning in setting_warnings(job.document, *uses):
        logger.warning("%s: %s", job.name, warning)


def _check_same_model(job: LoadedJob, host: LoadedJob, store: str) -> None:
    keys = _serving_keys(job)
    host_keys = _serving_keys(host)
    if changed := [key for key in keys | host_keys if keys.get(key) != host_keys.get(key)]:
        raise SpecError(
            f"store {redact_url(store)} belongs to this job, from which {job.name} differs in "
            f"{', '.join(changed)}; change only its name and its value, or give it a separate store"
        )


def _serving_keys(job: LoadedJob) -> dict[str, Any]:
    """Return the job keys that affect a model's responses, except the label weights (serve.value)."""
    keys = model_definition(job)
    selection = (keys.get("serve", {}).get("recommend") or {}).get("selection")
    model = {name: value for name, value in keys.items() if name in MODEL_KEYS}
    return model | {"serve.recommend.selection": selection}


def _imported_code_names(job: LoadedJob) -> tuple[str, ...]:
    of_features = (
        name for feature in job.settings.features for name in feature.to_feature().dependencies
    )
    return (*job.settings.model.dependencies, *of_features)


def _check_imports_allowed(job: LoadedJob, allowed: Collection[str]) -> None:
    for name in _imported_code_names(job):
        if name not in allowed:
            raise SpecError(
                f"{job.name} runs {name}, but running servers cannot load new code; name it in "
                "serve.modules of the serving job, and restart that job"
            )


def _base_model_source(job: LoadedJob) -> ModelSource | None:
    """Return the job file of the base model, if any. Errors never reveal the contents of local files."""
    try:
        source = read_base_model_source(job)
        if source is not None:
            base = parse_job(
                source.text, file=source.file, folder=Path(source.folder), environment={}
            )
            require_compatible(base.document, "challenger", SpecError)
            if names := _imported_code_names(base):
                raise SpecError(
                    f"the base model of {job.name} runs {names[0]}, but running servers cannot load new "
                    f"code; serve {job.name} as a separate job"
                )
    except JobFileError:
        raise SpecError(
            f"the base model of {job.name} cannot be read; put its job file on the servers' machines, "
            "and use no environment variables in it"
        ) from None
    return source
