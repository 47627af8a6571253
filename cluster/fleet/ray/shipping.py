"""A job on its way to other machines: the text of its file, and what it needs to mean the same there."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from trilith.base.local_path import local_path
from trilith.job import parse_job, resolve
from trilith.job.document import ErrorLocations, variables_of
from trilith.job.open_source import NoSource
from trilith.job.plan import with_options
from trilith.job.resolve_access import token_variables
from trilith.job.resolve_base import base_source
from trilith.job.resolve_runtime import Spread
from trilith.ps.store.serving_record import ModelSource  # noqa: TC001  # pickled by its name

if TYPE_CHECKING:
    from trilith.job.plan import Plan


class Shipped(Protocol):
    """What can be pickled, and gives the same plan on every machine."""

    @property
    def name(self) -> str:
        """Of the job."""
        ...

    def plan(self, *, source: bool, events_at: str | None = None) -> Plan:
        """The plan. source: whether the stream will be read here; else the plan's source is empty. events_at:
        see job.resolve.

        Raises what resolve() raises.
        """
        ...

    def difference(self, other: Shipped) -> str | None:
        """In words, why this is not the same job as another of that name; None: it is."""
        ...


@dataclass(frozen=True, slots=True)
class JobText:
    """A job file, as whoever started the job had it.

    file, folder: its name, and where its relative paths begin, there and everywhere. environment: the
    variables it speaks of. keep_going: however many records cannot be used. store, init_from: URLs instead of the file's. serve: whether replicas are wanted even
    where the cluster section names none. base: the job that learns the base; None: there is none.
    """

    name: str
    text: str = field(repr=False)
    file: str
    folder: str
    environment: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    spread: Spread = field(default_factory=Spread)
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
        spread: Spread,
        store: str | None = None,
        init_from: str | None = None,
        max_examples: int | None = None,
        serve: bool = False,
        keep_going: bool = False,
    ) -> JobText:
        """Of a file of this machine. Raises JobFileError for what cannot run on a cluster."""
        from trilith.job import load_job

        job = load_job(job_file)
        text = job_file.read_text(encoding="utf-8")
        base = base_source(job, ErrorLocations(job.document))
        variables = [*variables_of(text), *token_variables(job.settings)]
        variables += () if base is None else variables_of(base.text)
        store, init_from = _from_here(store), _from_here(init_from)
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
        shipped.plan(source=False)
        return shipped

    def plan(self, *, source: bool, events_at: str | None = None) -> Plan:
        job = parse_job(
            self.text,
            file=self.file,
            folder=Path(self.folder),
            environment=dict(self.environment),
        )
        spread = self.spread
        if spread.replicas is None and job.settings.cluster.replicas is None:
            spread = replace(spread, replicas=job.settings.serve.replicas if self.serve else 0)
        plan = resolve(
            job,
            source=None if source else NoSource(),
            store=self.store,
            init_from=self.init_from,
            spread=spread,
            follow=self.serve,
            events_at=events_at,
            base=self.base,
        )
        return with_options(plan, max_examples=self.max_examples, keep_going=self.keep_going)

    def difference(self, other: Shipped) -> str | None:
        if not isinstance(other, JobText):
            return "it is of another kind"
        if self.text != other.text:
            return f"its job file ({other.file}) reads otherwise"
        if replace(self, file="") != replace(other, file=""):
            return "it was started with other options, or other values of environment variables"
        return None


def _from_here(url: str | None) -> str | None:
    """A path from the working directory means the same on every machine; a URL does."""
    if not url or "://" in url:
        return url
    return os.path.normpath(local_path(url, Path.cwd()))
