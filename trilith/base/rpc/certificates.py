"""Create and trust the TLS certificates that a job's processes use among themselves."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.tls import Tls

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

# Not a real host name. Processes verify this name on whichever machine they run.
_NAME = "processes.trilith.internal"
# The certificate only has to outlast the job, which generates a new one at each start.
_VALID = timedelta(days=3650)
# Allow for clock skew between machines.
_SKEW = timedelta(days=1)


def make_job_certificate(now_us: int) -> Tls:
    """Generate a self-signed certificate that all of a job's processes present and exclusively trust."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    now = datetime.fromtimestamp(now_us / 1e6, UTC)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, _NAME)])
    cert = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SKEW)
        .not_valid_after(now + _VALID)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(_NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )

    pem = cert.public_bytes(serialization.Encoding.PEM)
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return Tls(cert=pem, key=private, ca=pem, server_name=_NAME)


def internal_client_tls(tls: Tls | None) -> Tls | None:
    """Return the client TLS settings with which a job's processes call the job's own server.

    The client trusts only the server's certificate, and presents that same certificate for mutual TLS.
    Returns None for an unencrypted server. Raises SpecError for an unusable file.
    """
    if tls is None or tls.cert is None:
        return None
    is_mutual = tls.ca is not None
    return Tls(
        cert=tls.cert if is_mutual else None,
        key=tls.key if is_mutual else None,
        ca=tls.cert,
        server_name=_alt_name(_load_leaf(tls.cert)),
    )


def _load_leaf(cert: bytes | Path) -> Certificate:
    from cryptography import x509

    try:
        pem = cert.read_bytes() if isinstance(cert, Path) else cert
        return x509.load_pem_x509_certificates(pem)[0]
    except OSError as error:
        raise SpecError(f"cannot read {error.filename} ({error.strerror})") from error
    except ValueError as error:
        where = str(cert) if isinstance(cert, Path) else "the given data"
        raise SpecError(f"{where} is not a PEM certificate") from error


def _alt_name(cert: Certificate) -> str:
    """Return a name that the certificate is valid for. Raises SpecError if it has no subjectAltName."""
    from cryptography import x509

    try:
        names = cert.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound as error:
        raise SpecError(
            "the TLS certificate has no subjectAltName, which clients need to verify the server; issue "
            "a certificate that has one"
        ) from error

    hosts = names.get_values_for_type(x509.DNSName)
    valid_names = hosts or [str(address) for address in names.get_values_for_type(x509.IPAddress)]
    # A wildcard such as *.example.com is not a host name itself, but it covers any.example.com.
    return valid_names[0].replace("*", "any") if valid_names else ""
