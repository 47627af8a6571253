"""Certificates of a job's own: made for its processes, and trusted by them where a server of the job has one."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.tls import Tls

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

# No host has it: processes look for this name, whatever machine they run on.
_NAME = "processes.trilith.internal"
# The certificate ends with the job, which draws another at its next start.
_VALID = timedelta(days=3650)
# Clocks of machines differ.
_SKEW = timedelta(days=1)


def make_shared(now_us: int) -> Tls:
    """One certificate and key for all processes of a job, which are both ends of a connection and trust nothing else."""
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
    return Tls(pem, private, pem, _NAME)


def to_own_server(tls: Tls | None) -> Tls | None:
    """How processes of a job reach a server of the job, at whatever address: they trust its very certificate, and
    show it where clients need one. None: plain text.

    Raises SpecError for a file that cannot be used.
    """
    if tls is None or tls.cert is None:
        return None
    asks = tls.ca is not None
    return Tls(
        tls.cert if asks else None, tls.key if asks else None, tls.cert, _name_in(_leaf(tls.cert))
    )


def _leaf(cert: bytes | Path) -> Certificate:
    from cryptography import x509

    try:
        pem = cert.read_bytes() if isinstance(cert, Path) else cert
        return x509.load_pem_x509_certificates(pem)[0]
    except OSError as error:
        raise SpecError(f"{error.filename} cannot be read ({error.strerror})") from error
    except ValueError as error:
        where = str(cert) if isinstance(cert, Path) else "what was given"
        raise SpecError(f"{where} is no certificate in PEM") from error


def _name_in(cert: Certificate) -> str:
    """A name that the certificate is good for. Raises SpecError where it has none."""
    from cryptography import x509

    try:
        names = cert.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound as error:
        raise SpecError(
            "a certificate has no subjectAltName, by which clients know a server; make one with it"
        ) from error
    hosts = names.get_values_for_type(x509.DNSName)
    found = hosts or [str(one) for one in names.get_values_for_type(x509.IPAddress)]
    return found[0].replace("*", "any") if found else ""
