"""Resolve the addresses, tokens and TLS files of a job's services."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trilith.base.rpc.addresses import is_loopback
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.rpc.service_keys import TlsSection, TokenSection
    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.operator_sections import AdminSection, StatusPageSection
    from trilith.job.schema.settings import JobSettings

LAST_PORT = 65_535


def resolve_tls_and_tokens(job: LoadedJob, service: str, section: Any) -> dict[str, Any]:
    """Return the TLS settings and tokens of the job file section `service`. Raises JobFileError."""
    return {
        "tls": None if section.tls is None else _resolve_tls(job, section.tls),
        "tokens": tuple(
            _resolve_token(job, (service, "tokens", number), token)
            for number, token in enumerate(section.tokens)
        ),
    }


def resolve_shared_access(job: LoadedJob, service: str, section: Any) -> dict[str, Any]:
    """Return the TLS settings and tokens of `serve` or `status_page`. Raises JobFileError.

    A job that has any token protects all its routes. So if the service identifies no callers itself, it accepts the
    tokens of the job's other services, except those that web pages may publish.
    """
    access = resolve_tls_and_tokens(job, service, section)
    needs_certificate = section.tls is not None and section.tls.ca is not None
    if section.tokens or needs_certificate:
        return access

    shared = tuple(
        replace(_resolve_token(job, place, token), calls_per_s=None)
        for place, token in _token_sections(job.settings)
        if not token.feedback_only
    )
    return access | {"tokens": shared}


def _token_sections(settings: JobSettings) -> Iterator[tuple[KeyPath, TokenSection]]:
    """Yield the key and the settings of every token in a job file."""
    services: dict[str, Any] = {
        "serve": settings.serve,
        "events": settings.events,
        "admin": settings.admin,
        "status_page": settings.status_page,
    }
    for name, service in services.items():
        if service is not None:
            for number, token in enumerate(service.tokens):
                yield (name, "tokens", number), token


def _resolve_tls(job: LoadedJob, section: TlsSection) -> Tls:
    """Resolve the TLS paths. The files are read later, by the process that opens the port."""
    path = job.document.resolve_path
    ca = None if section.ca is None else path(section.ca)
    return Tls(path(section.cert), path(section.private_key), ca)


def _resolve_token(job: LoadedJob, place: KeyPath, section: TokenSection) -> TokenSource:
    if (section.file is None) == (section.env is None):
        job.reject(place, "a token needs exactly one source; give either file or env")
    if section.feedback_only and place[0] != "events":
        job.reject(place, "this service takes no feedback; move the token to events.tokens")
    token = None if section.env is None else job.environment.get(section.env)
    if section.env is not None and not token:
        job.reject(
            # Do not quote the name, which may be the token itself.
            (*place, "env"),
            "this key names an environment variable that is not set; set it, or correct the name",
        )
    with job.located_at(*place):
        file = None if section.file is None else job.document.resolve_path(section.file)
        return TokenSource(token, file, section.calls_per_s, section.feedback_only)


def token_env_variables(settings: JobSettings) -> list[str]:
    """Return the names of the environment variables that hold the tokens of the job's services."""
    return [token.env for _, token in _token_sections(settings) if token.env is not None]


def _parse_listen_address(job: LoadedJob, section: str, listen: str) -> tuple[str, int]:
    host, port = host_and_port(listen)
    if port > LAST_PORT:
        job.reject(
            (section, "listen"),
            f"found port {port}; ports end at {LAST_PORT}: choose a lower one, or 0 for any free one",
        )
    return host, port


def resolve_admin_section(job: LoadedJob) -> AdminSection | None:
    """Return the resolved admin section, or None if it is off. Raises JobFileError."""
    section = job.settings.admin
    if section is None:
        return None
    host, port = _parse_listen_address(job, "admin", section.listen)
    missing = [name for name in ("tokens", "tls") if not getattr(section, name)]
    if missing and not is_loopback(host):
        job.reject(
            ("admin", "listen"),
            f"found {section.listen}, which other machines reach, so anyone could roll the model back: "
            f"add admin.{' and admin.'.join(missing)}, or listen on 127.0.0.1:{port}",
        )
    return replace(section, host=host, port=port, **resolve_tls_and_tokens(job, "admin", section))


def resolve_status_page_section(job: LoadedJob) -> StatusPageSection | None:
    """Return the resolved status_page section, or None if it is off. Raises JobFileError."""
    section = job.settings.status_page
    if section is None:
        return None
    host, port = _parse_listen_address(job, "status_page", section.listen)
    if not section.tokens and not is_loopback(host):
        job.reject(
            ("status_page", "listen"),
            f"found {section.listen}, which other machines reach: add status_page.tokens, or listen on "
            f"127.0.0.1:{port}",
        )
    return replace(
        section, host=host, port=port, **resolve_shared_access(job, "status_page", section)
    )


def host_and_port(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host, int(port)
