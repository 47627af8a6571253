"""A job in a form that can be sent to other machines: its file's text and the context to resolve it."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.local_path import resolve_local_path
from trilith.job import parse_job
from trilith.job.opening.access import token_env_variables
from trilith.job.opening.base import read_base_model_source
from trilith.job.opening.events import resolve_events_section
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.plan import JobConfig, with_cli_overrides
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.job.schema.document import referenced_variables, url_or_path
from trilith.job.schema.live_sources import EmbeddedLogSource
from trilith.ps.store.records.serving_record import ModelSource  # noqa: TC001  # pickled by its name

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.fleet.ray.sharing import PathKind
    from trilith.job.model_spec import AnySpec
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob


@dataclass(frozen=True, slots=True)
class JobText:
    """A job file's text, with the options and environment of the command that started the job.

    file: The job file's path, for messages.
    folder: The base of relative paths on every machine.
    environment: The names and values of the variables that the job uses.
    spread: The numbers of processes that override the file's.
    store, init_from: URLs that override the file's.
    serve: Follow the source, and start replicas even if the cluster section sets none.
    keep_going: Allow any number of invalid records.
    base: The job that trains the base model.
    """

    name: str
    text: str = field(repr=False)
    file: str
    folder: str
    environment: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    spread: ProcessCounts = field(default_factory=ProcessCounts)
    store: str | None = field(default=None, repr=False)
    init_from: str | None = field(default=None, repr=False)
    max_examples: int | None = None
    serve: bool = False
    keep_going: bool = False
    base: ModelSource | None = None

    @classmethod
    def read(
        cls,
        job_file: Path,
        *,
        spread: ProcessCounts,
        store: str | None = None,
        init_from: str | None = None,
        max_examples: int | None = None,
        serve: bool = False,
        keep_going: bool = False,
    ) -> JobText:
        """Read a local job file. Raises JobFileError if the job cannot run on a cluster."""
        from trilith.job import load_job

        job = load_job(job_file)
        text = job_file.read_text(encoding="utf-8")
        base = read_base_model_source(job)
        variables = [*referenced_variables(text), *token_env_variables(job.settings)]
        if base is not None:
            variables += referenced_variables(base.text)

        store = _absolute_url(store)
        init_from = _absolute_url(init_from)
        shipped = cls(
            name=job.name,
            text=text,
            file=str(job_file),
            folder=str(job.document.folder),
            environment=tuple((name, os.environ[name]) for name in variables if name in os.environ),
            spread=spread,
            store=store,
            init_from=init_from,
            max_examples=max_examples,
            serve=serve,
            keep_going=keep_going,
            base=base,
        )
        shipped.config()  # raise any error here, before the job is sent
        return shipped

    def config(self) -> JobConfig:
        """Resolve the job without opening its source. The result is the same on every machine."""
        return self._parse_and_resolve(resolve_job_config)

    def plan(self, events_at: str | None = None) -> Plan:
        """Resolve the job and open its source. `events_at` is the address of its events service, if it has one."""
        return self._parse_and_resolve(partial(resolve_plan, events_at=events_at, only_trains=True))

    def local_inputs(self, events_at: str | None) -> list[tuple[PathKind, str]]:
        """Return the kind and the path of each source that plan() reads from this machine's disks."""
        from trilith.job.opening.source import is_events_stream

        job = self._parse()
        events = resolve_events_section(job) if events_at else None
        stages = job.settings.stages

        inputs: list[tuple[PathKind, str]] = []
        for section in (job.settings.source, stages and stages.history, stages and stages.items):
            configured_path = getattr(section, "path", None)
            if configured_path is None:  # the section is absent, or its kind of source has no path
                continue
            path = url_or_path(configured_path, job.document.folder)
            if "://" in path:
                continue
            if not isinstance(section, EmbeddedLogSource):
                inputs.append(("input", path))
                continue
            is_read_from_service = events and is_events_stream(path, events)
            if not is_read_from_service:
                inputs.append(("event log", path))
        return inputs

    def _parse(self) -> LoadedJob:
        environment = dict(self.environment)
        return parse_job(
            self.text, file=self.file, folder=Path(self.folder), environment=environment
        )

    def _parse_and_resolve(self, resolver: Callable[..., AnySpec]) -> AnySpec:
        job = self._parse()
        spread = self.spread
        if spread.replicas is None and job.settings.cluster.replicas is None:
            spread = replace(spread, replicas=job.settings.serve.replicas if self.serve else 0)

        config = resolver(
            job,
            store=self.store,
            init_from=self.init_from,
            spread=spread,
            follow=self.serve,
            base=self.base,
        )
        return with_cli_overrides(
            config, max_examples=self.max_examples, keep_going=self.keep_going
        )

    def difference(self, other: JobText) -> str | None:
        """Describe how this job differs from another of the same name, or return None if they are equal."""
        if self.text != other.text:
            return f"its job file differs from {other.file}"
        if replace(self, file="") != replace(other, file=""):
            return "it was started with different options or environment variables"
        return None


def _absolute_url(url: str | None) -> str | None:
    """Make a local path absolute, so that it means the same on every machine. URLs are unchanged."""
    if not url or "://" in url:
        return url
    return os.path.normpath(resolve_local_path(url, Path.cwd()))
