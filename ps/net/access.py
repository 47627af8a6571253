"""What the processes of a job show each other on the data path: a token, and a certificate where they encrypt."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.rpc.certificates import make_shared

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls


@dataclass(frozen=True, slots=True)
class DataAccess:
    """Both are drawn when a job starts, and are the same in all of its processes. tls: None: plain text."""

    token: str = field(repr=False)
    tls: Tls | None = field(default=None, repr=False)

    @classmethod
    def draw(cls, clock: Clock, *, encrypt: bool) -> DataAccess:
        """Of a job that starts now."""
        return cls(secrets.token_hex(16), make_shared(clock.now_us()) if encrypt else None)
