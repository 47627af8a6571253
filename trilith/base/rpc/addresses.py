"""Parse host:port addresses, and explain connection failures."""

from __future__ import annotations

import ipaddress
import re

_HOST_PORT = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[^\s/:\[\]]+):(\d{1,5})")

# Matches gRPC's message for a failed connection, and captures the underlying error.
_UNREACHED = re.compile(
    r"failed to connect to all addresses; last error: (?:[A-Z_]+: )?(?:ipv[46]:\S+: )?"
    r"(?:Failed to connect to remote host: )?(?P<why>.+)",
    re.DOTALL,
)
# Explanations of common underlying errors.
_MEANINGS = (
    (
        "before receiving SETTINGS frame",
        (
            "the server accepts connections but does not respond; check whether its process is hung or "
            "stopped"
        ),
    ),
    ("certificate has expired", "the server's certificate has expired"),
    (
        "is not in peer certificate|Hostname Verif",
        "the server's certificate was issued for a different host name",
    ),
    (
        "CERTIFICATE_VERIFY_FAILED",
        (
            "this client does not trust the CA of the server's certificate; pass the CA certificate with "
            "--tls-ca"
        ),
    ),
    (
        "security handshaker",
        "this client's certificate, key or CA certificate is unusable; provide matching PEM files",
    ),
    (
        "^Socket closed|WRONG_VERSION_NUMBER",
        (
            "the server closed the connection; either only one side uses TLS, or a client certificate is "
            "required"
        ),
    ),
)
_UNKNOWN_HOST = re.compile(r"errors resolving (?P<host>[^\s:]+):")


def is_host_port(text: str) -> bool:
    """Return whether a string is host:port (or [IPv6]:port) rather than a store URL or path."""
    match = _HOST_PORT.fullmatch(text)
    return match is not None and int(match[2]) <= 65_535


def explain_connection_failure(details: str) -> str | None:
    """Explain a connection failure from gRPC's error details. Return None for any other error."""
    if match := _UNKNOWN_HOST.match(details):
        return f"cannot resolve the host name {match['host']}"
    match = _UNREACHED.match(details)
    if match is None:
        return None
    why = match["why"]
    return next((meaning for pattern, meaning in _MEANINGS if re.search(pattern, why)), why)


def host_of(address: str) -> str:
    """Return the host part of host:port, without IPv6 brackets."""
    return address.rpartition(":")[0].strip("[]")


def join_host_port(host: str, port: int) -> str:
    """Format host:port, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether a host is localhost or a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
