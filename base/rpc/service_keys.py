"""The parts of a job file that say who may call a service. They are the same under serve, events, admin and status_page."""

from typing import Annotated, Any

from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.base.section import RatePerS, Text, bounded, key, section, written_as


@section
class TlsSection:
    """A certificate and its key, as PEM files, which are read again when they change."""

    cert: Text = key(
        "File with the certificate, and those between it and its authority; relative to the job "
        "file.",
        "tls/server.crt",
    )
    private_key: Text = key(
        "File with the private key; relative to the job file.", "tls/server.key", name="key"
    )
    ca: Text | None = key(
        "File with the authorities that sign certificates of clients, who must show one then (mutual "
        "TLS). null: clients need none.",
        "tls/clients.crt",
        name="client_ca",
        default=None,
    )


@section
class TokenSection:
    """Where a token is: in a file or in the environment, never in the job file. One of `file` and `env`."""

    file: Text | None = key(
        "File with a token on each line, of 8 characters or more; relative to the job file. It is "
        "read again when it changes.",
        "secrets/shop.token",
        default=None,
    )
    env: Annotated[str, bounded(pattern="^[A-Za-z_][A-Za-z0-9_]*$")] | None = key(
        "Name of the environment variable that holds it.", "TRILITH_SHOP_TOKEN", default=None
    )
    calls_per_s: RatePerS | None = key(
        "Calls that whoever has the token may make in a second, at each server. Those beyond are "
        "refused at once, and told when to come again. null: any number.",
        500,
        default=None,
    )


ServiceTls = Annotated[Tls | None, written_as(TlsSection | None)]
ServiceTokens = Annotated[tuple[TokenSource, ...], written_as(list[TokenSection])]


def tls_key() -> Any:
    """Of type ServiceTls."""
    return key(
        "Serve over TLS. null: plain text.",
        {"cert": "tls/server.crt", "key": "tls/server.key"},
        default=None,
    )


def tokens_key() -> Any:
    """Of type ServiceTokens."""
    return key(
        "Tokens, of which every call must carry one. Empty: none is asked for.",
        [{"env": "TRILITH_SHOP_TOKEN"}],
        default_factory=tuple,
    )
