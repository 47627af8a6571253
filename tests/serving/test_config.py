"""Settings of a Predict server: impossible ones are refused."""

from __future__ import annotations

from typing import Any

import pytest

from trilith.base.rpc.tls import Tls
from trilith.serving.config import ServingConfig
from trilith.serving.errors import ConfigError


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"threads": 0}, "threads is 0; it must be at least 1"),
        ({"port": 70_000}, "port is 70000"),
        ({"metrics_port": -1}, "metrics_port is -1"),
        ({"grace_s": float("nan")}, "grace_s is nan"),
        ({"host": ""}, "host is empty"),
        ({"host": "192.0.2.1"}, "add tokens or tls.client_ca"),
        ({"host": "192.0.2.1", "tls": Tls(b"", b"")}, "add tokens or tls.client_ca"),
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        ServingConfig(**settings)
