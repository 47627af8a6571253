"""Issue the certificate with which a machine encrypts Ray's traffic. The cluster configurations run this at each start.

    python -m trilith.cluster.fleet.ray.node_tls FOLDER

Ray needs a certificate that lists the machine's addresses, which are unknown until an autoscaler has started it. The
CA's key is therefore derived from Ray's token, which every machine has, and which already grants all access. So
operators have no further secret to distribute.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from trilith.base.rpc.tls import Tls

if TYPE_CHECKING:
    from collections.abc import Iterable

_TOKEN_FILE = "~/.ray/auth_token"  # noqa: S105  # Ray's default path
# Any number of this size is below the order of the curve P-256, and so is a valid key.
_KEY_BYTES = 31
# The certificates are valid for as long as the token is, whatever a machine's clock shows.
_VALID_FROM = datetime(2020, 1, 1, tzinfo=UTC)
_VALID_UNTIL = datetime(2120, 1, 1, tzinfo=UTC)
_AUTHORITY = x509.Name.from_rfc4514_string("CN=Trilith Ray cluster")
_NODE = x509.Name.from_rfc4514_string("CN=Trilith Ray node")


def issue_node_certificate(token: bytes, hosts: Iterable[str]) -> Tls:
    """Return a certificate for these names and addresses, which all machines with the same token trust."""
    seed = HKDF(hashes.SHA256(), _KEY_BYTES, salt=None, info=b"trilith ray ca").derive(token)
    authority_key = ec.derive_private_key(int.from_bytes(seed) + 1, ec.SECP256R1())
    node_key = ec.generate_private_key(ec.SECP256R1())

    def sign(name: x509.Name, key: ec.EllipticCurvePrivateKey, use: x509.ExtensionType) -> bytes:
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(_AUTHORITY)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_VALID_FROM)
            .not_valid_after(_VALID_UNTIL)
            .add_extension(use, critical=False)
            .sign(authority_key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM)

    return Tls(
        cert=sign(_NODE, node_key, x509.SubjectAlternativeName(map(_alt_name, hosts))),
        key=node_key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ),
        ca=sign(_AUTHORITY, authority_key, x509.BasicConstraints(ca=True, path_length=0)),
    )


def _alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _own_hosts() -> list[str]:
    """Return this machine's names, and the addresses of its network interfaces."""
    addresses = (
        address.address.partition("%")[0]  # a link-local address ends with its interface
        for interface in psutil.net_if_addrs().values()
        for address in interface
        if address.family in (socket.AF_INET, socket.AF_INET6)
    )
    return sorted({"localhost", socket.gethostname(), socket.getfqdn(), *addresses})


def _read_token() -> bytes:
    """Return Ray's token from the places in which Ray looks, or exit with a message."""
    file = Path(os.environ.get("RAY_AUTH_TOKEN_PATH") or _TOKEN_FILE).expanduser()
    token = os.environ.get("RAY_AUTH_TOKEN", "").encode()
    if not token and file.is_file():
        token = file.read_bytes()
    if not token.strip():
        sys.exit(f"{file} holds no token; run ray get-auth-token --generate")
    return token.strip()


def main(folder: Path) -> None:
    """Write node.crt, node.key and ca.crt into a folder."""
    tls = issue_node_certificate(_read_token(), _own_hosts())
    folder.mkdir(0o700, parents=True, exist_ok=True)
    for name, pem in (("node.crt", tls.cert), ("node.key", tls.key), ("ca.crt", tls.ca)):
        assert isinstance(pem, bytes)  # noqa: S101  # it was generated, and has no file yet
        with tempfile.NamedTemporaryFile(dir=folder, delete=False) as draft:
            draft.write(pem)
        Path(draft.name).replace(folder / name)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
