"""The events section of a job, checked as a whole, and opened."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import host_of, is_host_port, is_loopback
from trilith.base.rpc.certificates import to_own_server
from trilith.base.rpc.tokens import first_of
from trilith.ingest.errors import EventsStartError
from trilith.job.resolve_access import access
from trilith.job.resolve_streams import stream_rules

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.clock import Clock
    from trilith.ingest.events_service.connection import EventsAddress
    from trilith.ingest.events_service.server import EventsServer
    from trilith.ingest.events_service.settings import EventsServiceSection
    from trilith.job.document import ErrorLocations
    from trilith.job.job_file import Job


def events_section(job: Job, errors: ErrorLocations) -> EventsServiceSection | None:
    """Where events are taken, and how they are kept; None if the job has no such service.

    Raises JobFileError.
    """
    section = job.settings.events
    if section is None:
        return None
    if not is_host_port(section.listen):
        errors.refuse(("events", "listen"), f"found {section.listen}; ports end at 65535")
    if not section.tokens and not is_loopback(host_of(section.listen)):
        errors.refuse(
            ("events", "listen"),
            f"found {section.listen}, which other machines reach, and whoever reaches it can teach the model "
            "anything: add events.tokens, or listen on 127.0.0.1",
        )
    if section.sync_every_s == 0:
        errors.refuse(("events", "sync_every"), "found 0; leave it out to sync every append")
    folder = job.document.path(str(section.folder))
    rules = stream_rules(job, errors)
    return replace(section, folder=folder, rules=rules, **access(job, errors, "events", section))


def events_address(section: EventsServiceSection, target: str) -> EventsAddress:
    """The service as other processes of the job reach it at host:port.

    Raises EventsStartError where a file of its tokens or TLS cannot be used.
    """
    from trilith.ingest.events_service.connection import EventsAddress

    with _starting():
        return EventsAddress(target, first_of(section.tokens), to_own_server(section.tls))


def open_events(section: EventsServiceSection, clock: Clock) -> EventsServer:
    """The service, not started yet. Raises EventsStartError where a token file cannot be used."""
    from trilith.ingest.events_service.server import EventsServer
    from trilith.ingest.log.writer import LogSettings

    log = LogSettings(sync_every_s=section.sync_every_s, retention=section.keep)
    with _starting():
        return EventsServer(
            section.folder,
            section.listen,
            tokens=section.tokens,
            tls=section.tls,
            log=log,
            clock=clock,
            rules=section.rules,
        )


@contextmanager
def _starting() -> Iterator[None]:
    """Name the section whose files are at fault."""
    try:
        yield
    except SpecError as error:
        raise EventsStartError(f"events: {error}; correct the section events of the job") from error
