"""A job whose services all require a token and TLS, and a check for leaks of its secrets."""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any

from tests.certificates import Authority
from trilith.base.rpc.tls import Tls

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SERVICES = ("serve", "events", "admin")


class GuardedJob:
    """tokens: by service. tls: of clients. environment: what the job's process needs. hidden: all of its secrets."""

    def __init__(self, folder: Path) -> None:
        """folder: of the job file. Certificates and one of the tokens are written to secrets/ in it."""
        self._folder = folder / "secrets"
        self._folder.mkdir()
        authority = Authority(self._folder)
        _, key = authority.sign("server")
        self.tls = Tls(ca=authority.cert)
        self.tokens = {service: secrets.token_hex(16) for service in SERVICES}
        self.environment = {f"TOKEN_OF_{name}": self.tokens[name] for name in ("serve", "admin")}
        (self._folder / "events.token").write_text(self.tokens["events"], encoding="utf-8")
        self.hidden = [*self.tokens.values(), key_second_line(key.read_bytes())]

    def section(self, service: str, listen: str, **more: Any) -> dict[str, Any]:
        """A service in the job file."""
        token = (
            {"file": "secrets/events.token"}
            if service == "events"
            else {"env": f"TOKEN_OF_{service}"}
        )
        tls = {"cert": "secrets/server.pem", "key": "secrets/server.key"}
        return {"listen": listen, "tokens": [token], "tls": tls, **more}

    def access(self, service: str) -> dict[str, Any]:
        """What a client of a service is given."""
        return {"token": self.tokens[service], "tls": self.tls}

    def find_leaked_secrets(self, *places: str | Path) -> list[str]:
        """Where any of the secrets is: in a text, or a file below a folder."""
        wanted = [secret.encode() for secret in self.hidden]
        return [
            name
            for place in places
            for name, content in self._contents(place)
            if any(secret in content for secret in wanted)
        ]

    def _contents(self, place: str | Path) -> Iterator[tuple[str, bytes]]:
        if isinstance(place, str):
            yield place, place.encode()
            return
        for file in place.rglob("*"):
            if file.is_file() and self._folder not in file.parents:
                yield str(file), file.read_bytes()


def key_second_line(key: bytes) -> str:
    """What a private key in PEM has in its second line: enough to know it by."""
    return key.decode().splitlines()[1]
