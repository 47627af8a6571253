"""Addresses as operators write them: host:port, whether other machines reach it, why nobody answers there."""

from __future__ import annotations

import ipaddress
import re

_HOST_PORT = re.compile(r"(\[[0-9A-Fa-f:.%]+\]|[^\s/:\[\]]+):(\d{1,5})")

# How gRPC tells that no connection came about, with what the system said last.
_UNREACHED = re.compile(
    r"failed to connect to all addresses; last error: (?:[A-Z_]+: )?(?:ipv[46]:\S+: )?"
    r"(?:Failed to connect to remote host: )?(?P<why>.+)",
    re.DOTALL,
)
# What some of that means.
_MEANINGS = (
    (
        "before receiving SETTINGS frame",
        "it takes connections and says nothing: its process hangs or is stopped; look at that process",
    ),
    ("certificate has expired", "its certificate has expired"),
    ("is not in peer certificate|Hostname Verif", "its certificate is for a host of another name"),
    (
        "CERTIFICATE_VERIFY_FAILED",
        "its certificate is of an authority that this client does not trust: give that one's, as --tls-ca",
    ),
    (
        "security handshaker",
        "this client's certificate, key or authority cannot be used: give PEM files that belong together",
    ),
    (
        "^Socket closed|WRONG_VERSION_NUMBER",
        "it ended the connection: one of the two wants TLS, or a certificate of the client",
    ),
)
_UNKNOWN_HOST = re.compile(r"errors resolving (?P<host>[^\s:]+):")


def is_host_port(text: str) -> bool:
    """Whether a text is host:port ([address]:port for IPv6), and not the URL or path of a store."""
    found = _HOST_PORT.fullmatch(text)
    return found is not None and int(found[2]) <= 65_535


def why_unreached(details: str) -> str | None:
    """Why a call found nobody, from what gRPC says of it; None if somebody did answer."""
    if found := _UNKNOWN_HOST.match(details):
        return f"no machine is known as {found['host']}"
    found = _UNREACHED.match(details)
    if found is None:
        return None
    why = found["why"]
    return next((meant for sign, meant in _MEANINGS if re.search(sign, why)), why)


def host_of(address: str) -> str:
    """The host of host:port, without brackets."""
    return address.rpartition(":")[0].strip("[]")


def joined(host: str, port: int) -> str:
    """host:port, in brackets where the host is an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether only this machine reaches a host's address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
