"""Build the configurations to compare from job files and --vary overrides."""

from __future__ import annotations

import itertools
import json
import logging
import os
import re
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.job import load_job
from trilith.job.data_notes.notes import collect_data_warnings
from trilith.job.errors import JobFileError, JobFileProblem
from trilith.job.plan import Plan, with_cli_overrides
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.job.schema.compatibility import require_compatible, setting_warnings
from trilith.job.schema.document import parse_document, url_or_path
from trilith.tools.compare.comparison import TrialConfig

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.job_file import LoadedJob

logger = logging.getLogger(__name__)

# The sections that define the model and its training. The others define the data or the deployment.
_VARIED = (
    "model",
    "bandit",
    "tables",
    "dense",
    "features",
    "computed",
    "statistics",
    "pairs",
    "train",
)
# The sections and key paths that define the examples, and so must be equal in all trials.
_OF_THE_STREAM = (
    "source",
    "event_time",
    "label",
    "labels",
    "explode",
    "negatives",
    "weight",
    ("train", "passes"),
    ("train", "max_examples"),
)
# Matches one part of a key: a word between dots, or a name in brackets.
_PART = re.compile(r"([^.\[\]]+)|\[([^\[\]]+)\]")


@dataclass(frozen=True, slots=True)
class JobVariant:
    """A job file with overrides, keyed by their path in the file."""

    file: Path
    name: str
    changes: Mapping[KeyPath, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Variation:
    """A job-file key, as the user wrote it, and the values to try."""

    key: str
    path: KeyPath
    values: tuple[Any, ...]


def parse_variation(text: str, example: str = "model.dim=4,8") -> Variation:
    """Parse KEY=VALUE,VALUE… with values in job-file syntax. Raises JobFileError."""
    key, equals, values = text.partition("=")
    path = parse_key_path(key)
    if not equals or not values.strip():
        raise _vary_option_error(key, f"has no values; list them as in {example}")
    listed = parse_document(f"values: [{values}]", f"--vary {key}", Path.cwd(), os.environ)
    # Repeated values are dropped by their JSON text, because lists and mappings are not hashable.
    distinct_json = tuple(dict.fromkeys(map(json.dumps, listed.root["values"])))
    return Variation(key, path, tuple(json.loads(value) for value in distinct_json))


def parse_key_path(key: str) -> KeyPath:
    """Parse a key such as tables.default.optimizer or features[user].ttl into a path.

    Raises JobFileError if the key is malformed, changes the stream, or does not affect the model.
    """
    path = tuple(word or item for word, item in _PART.findall(key))
    stray_characters = _PART.sub("", key).strip(".")
    if not path or stray_characters:
        raise _vary_option_error(
            key, "is not a valid key; write it as in model.dim or features[user].ttl"
        )
    if path[0] in _OF_THE_STREAM or path[:2] in _OF_THE_STREAM:
        raise _vary_option_error(
            key,
            "changes the stream, which all compared models share; omit it, or compare separate runs of "
            "`trilith train`",
        )
    if path[0] not in _VARIED or path[:2] == ("train", "metrics"):
        raise _vary_option_error(
            key, f"does not affect the model; vary a key under {', '.join(_VARIED[:-1])} or train"
        )
    return path


def job_variants(files: Sequence[Path], variations: Sequence[Variation]) -> list[JobVariant]:
    """Return one job variant per file and combination of values, each with a distinguishing name."""
    variants = []
    for file in files:
        for values in itertools.product(*(variation.values for variation in variations)):
            changes = {v.path: value for v, value in zip(variations, values, strict=True)}
            words = [variant_name(changes)] if changes else []
            if len(files) > 1 or not words:
                words.insert(0, file.stem)
            variants.append(JobVariant(file, " ".join(words), changes))
    return variants


def variant_name(changes: Mapping[KeyPath, Any]) -> str:
    """Return a short name for a set of overrides: dim=8 learning_rate=0.1."""
    names = _short_names([*changes])
    return " ".join(
        f"{name}={_format_value(value)}"
        for name, value in zip(names, changes.values(), strict=True)
    )


def trial_configs(
    variants: Sequence[JobVariant], *, max_examples: int | None, keep_going: bool
) -> list[TrialConfig]:
    """Resolve each job variant's settings. Raises SourceError, or JobFileError if their data differs."""
    configs: list[TrialConfig] = []
    first: LoadedJob | None = None
    warned: set[str] = set()
    for variant in variants:
        job, warnings = make_comparable(_load_variant(variant), "compare or tune")
        first = first or job
        for line in sorted({*warnings} - warned):
            logger.warning("%s: %s", variant.file, line)
        warned.update(warnings)

        _check_same_stream(first, job)
        plan = _plan_reusing_source(job, [config.plan for config in configs])
        plan = with_cli_overrides(plan, max_examples=max_examples, keep_going=keep_going)
        configs.append(TrialConfig(variant.name, plan))
    return configs


def _plan_reusing_source(job: LoadedJob, known: Sequence[Plan]) -> Plan:
    """Build a job's plan, reusing the open source of a `known` plan that has the same examples."""
    if known:
        config = resolve_job_config(job)
        for other in known:
            if other.examples == config.examples:
                notes = partial(
                    collect_data_warnings, job, config.examples, workers=config.train.workers
                )
                return Plan(**vars(config), source=other.source, data_notes=notes)
    return resolve_plan(job)


def _load_variant(variant: JobVariant) -> LoadedJob:
    try:
        return load_job(variant.file, changes=variant.changes)
    except JobFileError as error:
        sections_with_varied_kind = [
            path[:-1] for path in variant.changes if len(path) > 1 and path[-1] == "kind"
        ]
        if not sections_with_varied_kind:
            raise
        section = ".".join(map(str, sections_with_varied_kind[0]))
        advice = (
            "these kinds take different keys, so vary the whole section: --vary "
            f"'{section}={{kind: …}},{{kind: …}}'"
        )
        raise JobFileError(
            [
                *error.problems,
                JobFileProblem("--vary", line=None, key=f"{section}.kind", message=advice),
            ]
        ) from error


def make_comparable(job: LoadedJob, use: str) -> tuple[LoadedJob, list[str]]:
    """Return a job without its live stream and warm start, and the warnings for this use. Raises JobFileError."""
    settings = job.settings
    document = job.document.with_value(("stages",), None)
    if settings.stages is not None:
        settings = settings.model_copy(update={"source": settings.stages.history, "stages": None})
        document = document.with_value(("source",), job.document.value_at(("stages", "history")))
    require_compatible(document, use)
    settings = settings.model_copy(update={"init_from": None})
    return replace(job, settings=settings, document=document), setting_warnings(job.document, use)


def _check_same_stream(first: LoadedJob, other: LoadedJob) -> None:
    for key in _OF_THE_STREAM:
        path: KeyPath = (key,) if isinstance(key, str) else (*key,)
        if _stream_setting_at(first, path) != _stream_setting_at(other, path):
            message = (
                f"differs from {first.document.file}; compared models must train on the same examples, "
                "so use one value in all files"
            )
            raise JobFileError([other.document.make_problem(path, message)])


def _stream_setting_at(job: LoadedJob, path: KeyPath) -> object:
    setting: Any = job.settings
    for key in path:
        setting = getattr(setting, str(key))
    part = setting.model_dump() if hasattr(setting, "model_dump") else setting
    if isinstance(part, dict) and isinstance(part.get("path"), str):
        part["path"] = os.path.realpath(url_or_path(part["path"], job.document.folder))
    return part


def _short_names(paths: Sequence[KeyPath]) -> list[str]:
    """Return the shortest suffix of each path that distinguishes it from the others."""
    names = []
    for path in paths:
        length = 1
        while any(other != path and other[-length:] == path[-length:] for other in paths):
            length += 1
        names.append(".".join(map(str, path[-length:])))
    return names


def _format_value(value: Any) -> str:
    """Format a value briefly, such as adagrad(learning_rate=0.05) for a mapping with a `kind`."""
    if isinstance(value, dict):
        inner = ", ".join(
            f"{key}={_format_value(item)}" for key, item in value.items() if key != "kind"
        )
        return f"{value.get('kind', '')}({inner})" if inner else str(value.get("kind", "{}"))
    return value if isinstance(value, str) else json.dumps(value).replace(" ", "")


def _vary_option_error(key: str, message: str) -> JobFileError:
    return JobFileError([JobFileProblem("--vary", line=None, key=key, message=message)])
