"""Why nobody answers at an address, in words of a person."""

from __future__ import annotations

import pytest

from trilith.base.rpc.addresses import explain_connection_failure


@pytest.mark.parametrize(
    ("details", "why"),
    [
        (
            (
                "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:1: Failed to connect to "
                "remote host: Connection refused"
            ),
            "Connection refused",
        ),
        (
            (
                "failed to connect to all addresses; last error: UNAVAILABLE: ipv6:[::1]:9: recvmsg:Connection "
                "reset by peer (104)"
            ),
            "recvmsg:Connection reset by peer (104)",
        ),
        (
            (
                "errors resolving nohost: [field:hostname lookup error:address lookup failed for nohost: Domain name "
                "not found]"
            ),
            "cannot resolve the host name nohost",
        ),
        (
            (
                "failed to connect to all addresses; last error: UNKNOWN: ipv4:127.0.0.1:8500: Tls handshake failed "
                "(TSI_PROTOCOL_FAILURE): SSL_ERROR_SSL: error:1000007d:SSL routines:OPENSSL_internal:"
                "CERTIFICATE_VERIFY_FAILED: certificate has expired: OK"
            ),
            "the server's certificate has expired",
        ),
        (
            (
                "failed to connect to all addresses; last error: UNAVAILABLE: ipv4:127.0.0.1:8600: connection attempt "
                "timed out before receiving SETTINGS frame"
            ),
            "the server accepts connections but does not respond; check whether its process is hung or stopped",
        ),
        ("the replica has no model yet", None),
    ],
)
def test_grpc_connection_error_is_shortened_to_its_cause(details: str, why: str | None) -> None:
    assert explain_connection_failure(details) == why
