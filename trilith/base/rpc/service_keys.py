"""The job-file keys for TLS and tokens, shared by the serve, events, admin and status_page sections."""

from typing import Annotated, Any

from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.base.section import RatePerS, Text, bounded, key, section, written_as


@section
class TlsSection:
    """A TLS certificate and its private key, as PEM files that are reloaded when they change."""

    cert: Text = key(
        "PEM file with the server's certificate and any intermediate certificates, relative to the job "
        "file.",
        "tls/server.crt",
    )
    private_key: Text = key(
        "PEM file with the private key, relative to the job file.", "tls/server.key", name="key"
    )
    ca: Text | None = key(
        "PEM file with the CAs that sign client certificates. If set, clients must present a "
        "certificate (mutual TLS). If null, they need none.",
        "tls/clients.crt",
        name="client_ca",
        default=None,
    )


@section
class TokenSection:
    """The location of a secret token, which is never in the job file. Set exactly one of `file` and `env`."""

    file: Text | None = key(
        "File with one token of at least 8 characters per line, relative to the job file. It is "
        "reloaded when it changes.",
        "secrets/shop.token",
        default=None,
    )
    env: Annotated[str, bounded(pattern="^[A-Za-z_][A-Za-z0-9_]*$")] | None = key(
        "Name of the environment variable that holds the token.", "TRILITH_SHOP_TOKEN", default=None
    )
    calls_per_s: RatePerS | None = key(
        "Rate limit for this token, in requests per second per server. Excess requests are rejected "
        "immediately with a retry delay. If null, there is no limit.",
        500,
        default=None,
    )
    feedback_only: bool = key(
        "Whether the token may only send feedback and report shown items. Valid only in `events.tokens`.",
        True,
        default=False,
    )


ServiceTls = Annotated[Tls | None, written_as(TlsSection | None)]
ServiceTokens = Annotated[tuple[TokenSource, ...], written_as(list[TokenSection])]


def tls_key() -> Any:
    """Declare the `tls` key of a service, whose type is ServiceTls."""
    return key(
        "Serve over TLS with this certificate. If null, connections are unencrypted.",
        {"cert": "tls/server.crt", "key": "tls/server.key"},
        default=None,
    )


def tokens_key() -> Any:
    """Declare the `tokens` key of a service, whose type is ServiceTokens."""
    return key(
        "Accepted bearer tokens. Every request must carry one. If empty, no token is required.",
        [{"env": "TRILITH_SHOP_TOKEN"}],
        default_factory=tuple,
    )
