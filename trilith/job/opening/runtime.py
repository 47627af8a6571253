"""Resolve a job file's train, serve, store, init_from and cluster sections into run-time settings."""

from __future__ import annotations

import os
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.base.redaction import ALMOST_A_URL, is_malformed_credential_url, redact_url
from trilith.base.section import extend_section, section_to_dict
from trilith.base.units import format_duration
from trilith.job.opening.access import (
    LAST_PORT,
    host_and_port,
    resolve_shared_access,
    resolve_tls_and_tokens,
)
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.delay import resolve_delay
from trilith.job.recipe.examples import (
    resolve_deduplication,
    resolve_timestamps,
    resolve_value,
)
from trilith.job.recipe.slates import has_ranking_metrics
from trilith.job.schema.columns import position_column
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.document import url_or_path
from trilith.job.schema.live_sources import KafkaSourceSection
from trilith.job.schema.problems import did_you_mean
from trilith.job.tasks import task_of
from trilith.ps.store.settings import InitFromSection, StoreSection
from trilith.serving.config import ServingConfig
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.replay import ReplaySpec

if TYPE_CHECKING:
    from collections.abc import Callable

    import pyarrow as pa

    from trilith.job.plan import Deployment
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.operator_sections import ClusterSection, ResourcesSection
    from trilith.serving.config import ImpressionSettings

# The minimum of store.compact_after.memory. With less, compaction would read and write only a few rows at a time.
_LEAST_COMPACTOR_BYTES = 1 << 20

# Names that Ray rejects as custom resources, each with the key in cluster.resources to use instead.
_NAMED_RESOURCES = {"CPU": "num_cpus", "GPU": "num_gpus of the worker", "memory": "memory"}
# Ray rejects a smaller share of a resource.
_LEAST_GPUS = 1e-4


@dataclass(frozen=True, slots=True)
class ProcessCounts:
    """Process counts that override the job file. None keeps the job file's value."""

    shards: int | None = None
    standbys: int | None = None
    workers: int | None = None
    replicas: int | None = None


def resolve_training(job: LoadedJob) -> TrainingSettings:
    """Derive the training settings from the train section and the rest of the job. Raises JobFileError."""
    is_timed = resolve_timestamps(job) is not None
    train = job.settings.train
    task = task_of(job)
    metrics = _resolve_metrics(job, is_timed=is_timed)
    _check_train_limits(job)

    stages = job.settings.stages
    source = job.settings.source
    replay_share: Any = train.replay
    # Only some kinds of source have the keys `records` (a synthetic stream's length) and `lateness`.
    is_unlimited_synthetic = not getattr(source, "records", True)
    is_endless = is_unlimited_synthetic and not (stages or train.max_examples)
    lateness_s = getattr(source, "lateness", None) if is_timed else None
    return replace(
        extend_section(train, TrainingSettings),
        early_stopping=train.early_stopping and task.may_stop_early and not is_endless,
        padded=_padded_stages(job),
        compensates=task.compensates,
        needs_user_order=task.needs_user_order,
        passes=train.passes if stages is None else stages.passes,
        metrics=task.metrics(metrics, is_timed=is_timed),
        # Time derived from record order cannot jump.
        max_jump_s=train.max_jump_s if is_timed else None,
        quarantine=train.quarantine and job.document.folder / train.quarantine,
        lateness_us=None if lateness_s is None else round(lateness_s * 1e6),
        replay=None if replay_share is None else ReplaySpec(replay_share),
        unique=resolve_deduplication(job),
        delay=resolve_delay(job),
    )


def _resolve_metrics(job: LoadedJob, *, is_timed: bool) -> MetricsSpec:
    train = job.settings.train
    loss = Defaults(job).loss
    task = task_of(job)
    # Each head is (label name, whether it is numeric). A model with a single label has one unnamed head.
    heads = tuple((head.name, head.loss.of_numbers) for head in task.heads())
    heads = heads or (("", loss.of_numbers),)

    # The comparison with a frozen copy of the model needs real timestamps and at least one binary label.
    can_compare_frozen = is_timed and not all(is_numeric for _, is_numeric in heads)
    labels = job.settings.label_sections
    label = heads[0][0] or (labels[0].column if labels else None)
    user_column = _resolve_user_column(job)
    with job.located_at("train", "metrics"):
        return replace(
            extend_section(train.metrics, MetricsSpec),
            impressions=has_ranking_metrics(job),
            impression_column=job.settings.slate_column,
            frozen_s=train.metrics.frozen_s if can_compare_frozen else None,
            checks_frozen=train.metrics.frozen_s is not None,
            of_numbers=loss.of_numbers,
            top_k=train.metrics.ndcg_at if task.item else None,
            ranks_by_value=resolve_value(job) is not None,
            takes_initial_bias=not (
                task.presets.initial_bias or job.settings.base or loss.heads or loss.of_numbers
            ),
            heads=heads if loss.heads else (),
            label=label or "label",
            user_column=user_column,
        )


def _resolve_user_column(job: LoadedJob) -> str | None:
    """Return the column of the feature that train.metrics.user names. Raises JobFileError unless it is categorical."""
    user = job.settings.train.metrics.user
    if user is None:
        return None
    features = (section.to_feature() for section in job.settings.features)
    columns = {
        feature.name: feature.columns[0]
        for feature in features
        if feature.kind == "categorical" and not feature.attribute_of
    }
    if user not in columns:
        job.reject(
            ("train", "metrics", "user"),
            f"{user} is not a categorical feature of the records{did_you_mean(user, [*columns])}; "
            "give the name of the feature that holds the user's ID",
        )
    return columns[user]


def _check_train_limits(job: LoadedJob) -> None:
    train = job.settings.train
    if train.max_wait_s < 1:
        job.reject(("train", "max_wait"), f"found {train.max_wait_s:g}s; set it to 1s or more")
    if train.memory_bytes == 0:
        job.reject(("train", "memory"), "the limit must be above 0, such as 8GiB")
    if train.max_jump_s == 0:
        job.reject(("train", "max_jump"), "the limit must be above 0, or null for any jump")


def _padded_stages(job: LoadedJob) -> tuple[str, ...]:
    """Return the stages that read Arrow messages from Kafka, which reserve more offsets than they have rows."""
    stages = job.settings.stages
    sources = {"history": stages.history if stages else None, "live": job.settings.source}
    return tuple(
        stage
        for stage, source in sources.items()
        if isinstance(source, KafkaSourceSection) and source.payload == "arrow"
    )


def resolve_serve_section(job: LoadedJob, replicas: int | None = None) -> ServingConfig:
    """Resolve the job file's `serve` section into a serving configuration. Raises JobFileError.

    replicas: Overrides the job's total number of replicas.
    """
    serve = job.settings.serve
    replicas = serve.replicas * serve.parts if replicas is None else replicas
    if serve.sync_interval_s == 0:
        job.reject(("serve", "sync_interval"), "the interval must be above 0, such as 1s")

    host, port = host_and_port(serve.listen)
    metrics_host, metrics_port = (
        ("127.0.0.1", None) if serve.metrics is None else host_and_port(serve.metrics)
    )
    http_host, http_port = ("127.0.0.1", None) if serve.http is None else host_and_port(serve.http)
    # The replicas use consecutive ports, starting at each configured one.
    first_ports = {"listen": port, "http": http_port or 0, "metrics": metrics_port or 0}
    for key, first in first_ports.items():
        last = first + replicas - 1
        if last > LAST_PORT:
            job.reject(
                ("serve", key),
                f"found port {first} for {replicas} replicas; ports end at {LAST_PORT}: "
                "choose a lower one, or 0 for any free ones",
            )

    _check_split_columns(job)
    resolve_access = resolve_tls_and_tokens if serve.anonymous else resolve_shared_access
    access = resolve_access(job, "serve", serve)
    with job.located_at("serve"):
        config = replace(
            extend_section(serve, ServingConfig),
            replicas=replicas,
            host=host,
            port=port,
            http_host=http_host,
            http_port=http_port,
            metrics_host=metrics_host,
            metrics_port=metrics_port,
            # With serve.parts, a prediction waits for embeddings from other servers, so several can share the CPU.
            parallel_predictions=serve.threads if serve.parts > 1 else 1,
            tracing=job.settings.tracing,
            impressions=impression_settings(job),
            **access,
        )
    _check_impressions(job)
    return config


def _check_split_columns(job: LoadedJob) -> None:
    """Raise JobFileError unless serve.split_by names only columns with IDs that requests carry."""
    settings = job.settings
    for column in settings.serve.split_columns:
        features = (section.to_feature() for section in settings.features)
        ids = {
            feature.columns[0]
            for feature in features
            if feature.kind == "categorical" and not feature.attribute_of
        }
        allowed = sorted(ids.difference(settings.computed or ()))
        if column not in allowed:
            job.reject(
                ("serve", "split_by"),
                f"found {column}, which is not the column of a categorical feature that requests "
                f"carry{did_you_mean(column, allowed)}; allowed: {', '.join(allowed) or 'none'}",
            )


def impression_settings(job: LoadedJob) -> ImpressionSettings | None:
    """Resolve `serve.impressions`. A closed loop on the event log also logs each impression's time in event_time.column."""
    section = job.settings.serve.impressions
    time = job.settings.event_time
    if section is None:
        return None

    section = replace(
        section,
        item=section.item or task_of(job).logged_item_column(),
        has_random_share=job.settings.serve.random_share is not None,
        infers_slates=job.settings.slates is None,
        ignores_position=bool(position_column(job)),
    )

    join = job.settings.join
    if time is None or join is None or join.kafka:
        return section
    return replace(section, time_column=time.column)


def _check_impressions(job: LoadedJob) -> None:
    """Raise JobFileError if impressions cannot be logged as configured."""
    section = impression_settings(job)
    if section is None:
        return

    columns = {
        getattr(feature, "column", None) or feature.name for feature in job.settings.features
    }
    if section.item is not None and section.item not in columns:
        job.reject(
            ("serve", "impressions", "item"),
            f"no feature reads a column {section.item}{did_you_mean(section.item, sorted(columns))}",
        )

    from trilith.serving.server.impression_columns import ITEM, RESERVED, SERVED_RANDOMLY

    reserved = RESERVED | {SERVED_RANDOMLY} if job.settings.serve.random_share else RESERVED
    taken = sorted(reserved & columns)
    # A feature may read the column ITEM only if that column is also the one that identifies the logged items.
    if not taken and ITEM in columns and section.item != ITEM:
        taken = [ITEM]
    if taken:
        job.reject(
            ("serve", "impressions"),
            f"a feature reads a column {taken[0]}, which is a reserved name in a stream of impressions; "
            + ("set item: item, or rename it" if taken == [ITEM] else "rename it"),
        )


def impressions_producer_factory(
    job: LoadedJob,
) -> Callable[[], Callable[[pa.RecordBatch], None]] | None:
    """Return a factory for the Kafka producer of impressions, or None if they do not go to Kafka."""
    section = job.settings.serve.impressions
    join = job.settings.join
    if section is None or join is None or join.kafka is None:
        return None
    from trilith.job.opening.kafka import open_producer

    return partial(open_producer, join.kafka, section.stream, job.document)


def resolve_store_section(job: LoadedJob, url: str | None = None) -> StoreSection | None:
    """Resolve the store section, or return None if the job has no store. Raises JobFileError.

    url: Overrides the job's store. A path is relative to the working directory.
    """
    section = job.settings.store
    if url is not None:
        if not url:
            job.reject(("store", "url"), "the store's URL is empty; give a folder or URL")
        url_or_path(url, Path.cwd())  # rejects an invalid path before it enters the section
        section = StoreSection(url) if section is None else replace(section, url=url)
    if section is None:
        return None
    if is_malformed_credential_url(section.url):
        job.reject(("store", "url"), f"found {redact_url(section.url)}, which {ALMOST_A_URL}")

    sync_s = job.settings.serve.sync_interval_s
    checkpoint_s = section.interval_s(sync_s)
    if checkpoint_s < sync_s or checkpoint_s == 0:
        job.reject(
            ("store", "checkpoint_every"),
            f"found {format_duration(checkpoint_s)}; a checkpoint saves a model version, and there is one "
            f"every {format_duration(sync_s)}: set it to that or more, or lower serve.sync_interval",
        )

    # `keep: {checkpoints: null}` on its own also lifts the default limit on copies.
    if job.document.value_at(("store", "keep")) == {"checkpoints": None}:
        section = replace(section, keep=replace(section.keep, copies=None))
    for name, limit in section_to_dict(section.keep).items():
        if limit == 0:
            job.reject(
                ("store", "keep", name),
                "found 0, but the newest checkpoint is always kept: set it above 0, or to null for no "
                + ("history" if name == "history" else "limit"),
            )

    memory_bytes = section.compact_after.memory_bytes
    if memory_bytes < _LEAST_COMPACTOR_BYTES:
        job.reject(
            ("store", "compact_after", "memory"),
            f"found {memory_bytes} bytes; set it to 1MiB or more, 512MiB is usual",
        )

    folder = job.document.folder if url is None else Path.cwd()
    return replace(section, url=_store_url(folder, section.url))


def resolve_init_section(job: LoadedJob, url: str | None = None) -> InitFromSection | None:
    """Return the checkpoint from which a new model is warm-started, or None.

    url: Overrides init_from. A path is relative to the working directory.
    """
    section = job.settings.init_from
    if url is not None:
        return InitFromSection(
            url_or_path(url, Path.cwd()), resume=bool(section and section.resume)
        )
    if section is None:
        return None

    checkpoint = None if section.checkpoint is None else str(section.checkpoint)
    folder = job.document.folder
    store_url = section.url and url_or_path(section.url, folder)
    state_dict = section.state_dict and url_or_path(section.state_dict, folder)
    files = {name: url_or_path(path, folder) for name, path in (section.embeddings or {}).items()}
    return InitFromSection(store_url, checkpoint, files or None, state_dict, section.resume)


def check_warm_start(
    job: LoadedJob, init_from: InitFromSection | None, store: StoreSection | None
) -> None:
    """Raise JobFileError if a job cannot copy the weights of `init_from` into its own store."""
    if init_from is None:
        return
    if store is None:
        job.reject(
            ("init_from",),
            "a warm start needs a store to copy the initial weights into; add store: {url: ...}",
        )
    if init_from.url and os.path.realpath(init_from.url) == os.path.realpath(store.url):
        job.reject(
            ("init_from", "store"),
            "init_from is the job's own store, from which it resumes automatically; give the new model "
            "a store of its own, or leave init_from out",
        )


def resolve_cluster_section(job: LoadedJob, spread: ProcessCounts | None = None) -> ClusterSection:
    """Resolve the cluster section, taking omitted counts from the train section. Raises JobFileError.

    spread: The counts that override the job file in a run on a cluster, or None for any other use.

    In the result, `replicas` counts processes: each copy of the model has one for each of serve.parts.
    """
    section = job.settings.cluster
    train = job.settings.train
    if spread is not None:
        require_compatible(job.document, "--cluster")
    wanted = spread or ProcessCounts()
    if wanted.workers is not None:
        require_compatible(job.document, "--workers")
    if section.start_timeout_s == 0:
        job.reject(("cluster", "start_timeout"), "the timeout must be above 0, such as 60s")
    _check_resources(job, section)

    workers = _first_not_none(wanted.workers, section.workers)
    if section.max_workers is not None and section.max_workers < workers:
        job.reject(
            ("cluster", "max_workers"),
            f"found {section.max_workers}, but the job starts with {workers} workers; raise it, or lower "
            + ("cluster.workers" if wanted.workers is None else "--workers"),
        )

    copies = section.replicas if wanted.replicas is None else wanted.replicas
    return replace(
        section,
        shards=_first_not_none(wanted.shards, section.shards, train.shards),
        standbys=_first_not_none(wanted.standbys, section.standbys, train.standbys),
        workers=workers,
        replicas=None if copies is None else copies * job.settings.serve.parts,
    )


def check_cluster(job: LoadedJob, plan: Deployment) -> None:
    """Raise JobFileError if the job cannot run on a cluster."""
    if plan.store is None:
        job.reject(
            ("store",),
            "is missing; on a cluster, failed processes recover from the checkpoint store: add store: "
            "{url: ...} that every machine reaches, or give --store URL",
        )
    if plan.store.url.startswith("memory:"):
        job.reject(
            ("store", "url"),
            f"found {redact_url(plan.store.url)}, which is in the memory of one process; on a cluster every "
            "machine must reach the store: name a shared folder, s3://... or the like",
        )
    if plan.needs_ingest_process and plan.events is not None and plan.events.listen.endswith(":0"):
        job.reject(
            ("events", "listen"),
            f"found {plan.events.listen}; on a cluster the service must keep its port across restarts: "
            "give it a port, 8600 is usual",
        )
    if plan.events is not None and plan.streams != plan.events.folder:
        job.reject(
            ("join", "path"),
            f"join.path differs from events.path, {plan.events.folder}, which the job's processes read "
            "on a cluster: leave it out",
        )


def _store_url(folder: Path, text: str) -> str:
    """Resolve a store's location against `folder`, and normalize the path if that has changed it."""
    url = url_or_path(text, folder)
    return url if url == text else os.path.normpath(url)


def _check_resources(job: LoadedJob, section: ClusterSection) -> None:
    gpus = section.resources.worker.num_gpus
    if 0 < gpus < _LEAST_GPUS:
        path = ("cluster", "resources", "worker", "num_gpus")
        job.reject(path, f"found {gpus:g}; set it to 0, or to at least {_LEAST_GPUS:g}")
    for role in fields(section.resources):
        needs: ResourcesSection = getattr(section.resources, role.name)
        for name in needs.custom:
            if name in _NAMED_RESOURCES:
                job.reject(
                    ("cluster", "resources", role.name, "custom", name),
                    f"this name is not a custom resource; give it as {_NAMED_RESOURCES[name]}",
                )


def _first_not_none(*numbers: int | None) -> int:
    return next(number for number in numbers if number is not None)
