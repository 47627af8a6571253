"""The token and optional TLS certificate with which a job's processes authenticate each other."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.rpc.certificates import make_job_certificate

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls


@dataclass(frozen=True, slots=True)
class DataAccess:
    """The credentials that all processes of a job share. `tls` is None for unencrypted connections."""

    token: str = field(repr=False)
    tls: Tls | None = field(default=None, repr=False)

    @classmethod
    def generate(cls, clock: Clock, *, encrypt: bool) -> DataAccess:
        """Generate new credentials for a job that is starting."""
        return cls(secrets.token_hex(16), make_job_certificate(clock.now_us()) if encrypt else None)
