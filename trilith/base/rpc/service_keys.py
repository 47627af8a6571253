"""The job-file keys for TLS, tokens and tracing, which all services share."""

from typing import Annotated, Any

from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.base.section import RatePerS, Text, bounded, key, section, written_as

# The default idle timeout of a connection. A load balancer must close first, or it sends requests into a
# closing connection. Google's load balancer waits 600 s.
IDLE_S = 620.0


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
        "reloaded when it changes, and grants nothing while it is missing or empty.",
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


@section
class TracingSection:
    """OpenTelemetry tracing of calls between processes. This needs the `tracing` extra."""

    endpoint: str = key(
        "URL of an OpenTelemetry collector that accepts OTLP over gRPC.",
        "http://127.0.0.1:4317",
        pattern=r"^https?://[^\s/]+$",
    )
    share: float = key(
        "Fraction of the traces starting in the job to sample. Traces that start in a client follow "
        "the client's sampling decision.",
        1.0,
        ge=0,
        le=1,
        default=0.01,
    )


ServiceTls = Annotated[Tls | None, written_as(TlsSection | None)]
ServiceTokens = Annotated[tuple[TokenSource, ...], written_as(list[TokenSection])]


def tls_config_field() -> Any:
    """Declare the `tls` key of a service, whose type is ServiceTls."""
    return key(
        "Serve over TLS with this certificate. If null, connections are unencrypted.",
        {"cert": "tls/server.crt", "key": "tls/server.key"},
        default=None,
    )


def tokens_config_field() -> Any:
    """Declare the `tokens` key of a service, whose type is ServiceTokens."""
    return key(
        "Accepted bearer tokens. Every request must carry one. A job that has any token protects all its services.",
        [{"env": "TRILITH_SHOP_TOKEN"}],
        default_factory=tuple,
    )
