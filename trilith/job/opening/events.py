"""Validate a job's events section, and create its events service."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import host_of, is_host_port, is_loopback
from trilith.base.rpc.tokens import pick_internal_token
from trilith.ingest.errors import EventsStartError
from trilith.job.opening.access import resolve_tls_and_tokens
from trilith.job.opening.feedback import resolve_stream_rules

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock
    from trilith.ingest.events_service.catalog import JobCatalog
    from trilith.ingest.events_service.connection import EventsAddress
    from trilith.ingest.events_service.server import EventsServer
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.job.schema.job_file import LoadedJob


def resolve_events_section(job: LoadedJob) -> EventsServiceSection | None:
    """Return the resolved events section, or None if the job has none. Raises JobFileError."""
    section = job.settings.events
    if section is None:
        return None
    if not is_host_port(section.listen):
        job.reject(("events", "listen"), f"invalid port in {section.listen}; use 0 to 65535")
    if not section.tokens and not is_loopback(host_of(section.listen)):
        job.reject(
            ("events", "listen"),
            f"found {section.listen}, which other machines reach, so anyone could send training data: "
            "add events.tokens, or listen on 127.0.0.1",
        )

    are_feedback_only = [token.feedback_only for token in section.tokens]
    path = ("events", "tokens")
    if are_feedback_only and all(are_feedback_only):
        job.reject(path, "the job itself needs a token without feedback_only; add a secret one")
    takes_feedback = job.settings.join is not None or job.settings.serve.impressions is not None
    if any(are_feedback_only) and not takes_feedback:
        job.reject(path, "the job takes no feedback; add join, or remove feedback_only")
    if section.sync_every_s == 0:
        job.reject(("events", "sync_every"), "the interval must be above 0, or omitted")

    folder = job.document.resolve_path(str(section.folder))
    rules = resolve_stream_rules(job)
    access = resolve_tls_and_tokens(job, "events", section)
    return replace(section, folder=folder, rules=rules, **access)


def events_address(section: EventsServiceSection, target: str) -> EventsAddress:
    """Return the address and credentials with which the job's own processes call the service.

    Raises EventsStartError if a token or TLS file is unusable.
    """
    from trilith.base.rpc.certificates import internal_client_tls
    from trilith.ingest.events_service.connection import EventsAddress

    with _translate_start_errors():
        return EventsAddress(
            target, pick_internal_token(section.tokens), internal_client_tls(section.tls)
        )


def create_events_server(
    section: EventsServiceSection, clock: Clock, catalog: JobCatalog | None = None
) -> EventsServer:
    """Create the service without starting it. Raises EventsStartError if a token file is unusable."""
    from trilith.ingest.events_service.server import EventsServer
    from trilith.ingest.log.writer import LogSettings

    log = LogSettings(sync_every_s=section.sync_every_s, retention=section.keep)
    with _translate_start_errors():
        return EventsServer(
            section.folder,
            section.listen,
            tokens=section.tokens,
            tls=section.tls,
            log=log,
            clock=clock,
            rules=section.rules,
            catalog=catalog,
        )


@contextmanager
def _translate_start_errors() -> Iterator[None]:
    try:
        yield
    except SpecError as error:
        raise EventsStartError(f"events: {error}; correct the job's events section") from error
