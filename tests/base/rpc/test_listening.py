"""A held port is nobody else's; one that cannot be had is told in a sentence."""

from __future__ import annotations

import socket

import pytest

from tests.ports import free_port
from trilith.base.rpc.listening import PortUnavailableError, ReservedPort

pytestmark = pytest.mark.system


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])  # noqa: S104
def test_reserved_port_cannot_be_bound_until_released(host: str) -> None:
    port = free_port()
    held = ReservedPort(host, port)
    with pytest.raises(PortUnavailableError, match=f":{port} cannot be listened on: the port is"):
        ReservedPort("127.0.0.1", port)
    held.release()
    held.release()
    ReservedPort("127.0.0.1", port).release()


def test_a_port_is_free_at_once_after_its_connections_were_closed() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)):
            server.accept()[0].close()  # this side waits for late packets
    ReservedPort("127.0.0.1", port).release()


def test_an_address_of_another_machine_is_rejected() -> None:
    with pytest.raises(PortUnavailableError, match="this machine has no such address"):
        ReservedPort("192.0.2.1", 0)


def test_unresolvable_host_name_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    # As a name server answers: none is asked.
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with pytest.raises(PortUnavailableError, match=r"the host name \S+ does not resolve"):
        ReservedPort("no-such-host.invalid", 0)
