"""A job in a form that can be sent to other machines: its file's text, its code and the context to resolve them."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.job_code.pinning import pin_code, pin_entries, unload_edited
from trilith.base.local_path import resolve_local_path
from trilith.cluster.fleet.ray.module_results import resolve_and_record
from trilith.job import parse_job
from trilith.job.opening.access import token_env_variables
from trilith.job.opening.base import read_base_model_source
from trilith.job.opening.events import resolve_events_section
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.own_code import code_entries
from trilith.job.plan import JobConfig, with_cli_overrides
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.job.ray_upload import check_outside_upload
from trilith.job.schema.document import referenced_variables, url_or_path
from trilith.job.schema.live_sources import EmbeddedLogSource
from trilith.ps.store.records.serving_record import ModelSource  # noqa: TC001  # pickled by its name

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.job_code.files import JobCode
    from trilith.cluster.fleet.ray.sharing import PathKind
    from trilith.job.plan import JobConfig, Plan
    from trilith.job.schema.job_file import LoadedJob

# Ray keeps up to 10 MiB of an actor's arguments for its restarts (inline_arguments), and the code is not the only one.
_MOST_CODE_BYTES = 8 << 20
# A message names at most this many modules.
_LISTED_MODULES = 3


@dataclass(frozen=True)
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
    code: The copy of the user's code, from which every process imports.
    module_results: The description of the PyTorch module, for the processes that do not run it (base.module_calls).

    A running job returns this object to the commands of later releases. So add fields only at the end, with a default.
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
    code: JobCode | None = field(default=None, repr=False)
    module_results: bytes = field(default=b"", repr=False, compare=False)

    def __getstate__(self) -> list[object]:
        return [getattr(self, declared.name) for declared in fields(self)]

    def __setstate__(self, values: list[object]) -> None:
        """Restore the fields in order. Those that an earlier release lacked keep the defaults of the class."""
        names = (declared.name for declared in fields(self))
        vars(self).update(zip(names, values, strict=False))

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
        """Read a local job file and the code that it names. Raises JobFileError if the job cannot run on a cluster."""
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

        entries = code_entries(job)
        unload_edited(entries)
        # This raises any error here, before the job is sent.
        config, module_results = resolve_and_record(shipped.config)
        check_outside_upload(job, config)

        # The module has now run, so the copy also gets the files that it imports by computed names.
        code = pin_entries(entries)
        _check_code_size(job, code)
        return replace(shipped, code=code, module_results=module_results)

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

    def _parse_and_resolve[AnyConfig: JobConfig](
        self, resolver: Callable[..., AnyConfig]
    ) -> AnyConfig:
        if self.code is not None:
            pin_code(self.code)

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
        if self.code is not None:
            config = replace(config, code_hash=self.code.hash)
        return with_cli_overrides(
            config, max_examples=self.max_examples, keep_going=self.keep_going
        )

    def difference(self, other: JobText) -> str | None:
        """Describe how this job differs from another of the same name, or return None if they are equal."""
        if self.text != other.text:
            return f"its job file differs from {other.file}"

        if self.code is not None and other.code is not None and self.code.hash != other.code.hash:
            modules = ", ".join(self.code.changed_modules(other.code)[:_LISTED_MODULES])
            return (
                f"its code differs in {modules} (it runs {self.code.hash or 'none'}, and the files here "
                f"are {other.code.hash or 'none'})"
            )

        if self.folder != other.folder:
            return f"it was started from another folder, {self.folder}"
        if replace(self, file="", code=None) != replace(other, file="", code=None):
            return "it was started with different options or environment variables"
        return None


def _check_code_size(job: LoadedJob, code: JobCode) -> None:
    """Raise JobFileError if the code is too large to travel with the job."""
    total_bytes = sum(len(file.source) for file in code.files)
    if total_bytes <= _MOST_CODE_BYTES:
        return
    largest = max(code.files, key=lambda file: len(file.source))
    job.reject(
        (),
        f"the job imports {total_bytes / 2**20:.1f} MiB of local Python files, but at most "
        f"{_MOST_CODE_BYTES >> 20} MiB can travel with it. The largest is {largest.path}; move data to a "
        "file that the machines share, or install a large package on every machine",
    )


def _absolute_url(url: str | None) -> str | None:
    """Make a local path absolute, so that it means the same on every machine. URLs are unchanged."""
    if not url or "://" in url:
        return url
    return os.path.normpath(resolve_local_path(url, Path.cwd()))
