"""Who may call a shard elsewhere: whoever has the job's token and certificate."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.ps.net.served import TOKEN, ConcurrentShard, calls_of, remote
from trilith.base.clock import SystemClock
from trilith.base.errors import ShardUnavailableError, SpecError, TokenRefusedError
from trilith.ps.net.access import DataAccess
from trilith.ps.net.data_server import ShardDataServer


@pytest.mark.system
@pytest.mark.parametrize("token", ["", "another word", TOKEN + "x", TOKEN[:-1]])
def test_calls_without_the_token_are_rejected(
    held: ConcurrentShard, server: ShardDataServer, token: str
) -> None:
    with closing(remote(server, token=token)) as handle:
        for call in calls_of(handle):
            with pytest.raises(TokenRefusedError):
                call()
    assert held.pushed == []


@pytest.mark.system
def test_certificate_of_another_job_is_rejected(held: ConcurrentShard) -> None:
    ours, others = (DataAccess.generate(SystemClock(), encrypt=True).tls for _ in range(2))
    with ShardDataServer(held, token=TOKEN, tls=ours) as server:
        for tls in (others, None):
            with closing(remote(server, tls=tls)) as handle:
                for call in (handle.positions, handle.pull_dense):
                    with pytest.raises(ShardUnavailableError):
                        call()
        with closing(remote(server, tls=ours)) as handle:
            assert handle.positions() == {}


def test_token_that_is_not_a_valid_header_value_is_rejected(held: ConcurrentShard) -> None:
    for token in ("", "a\nb", "é"):
        with pytest.raises(SpecError, match="ASCII"):
            ShardDataServer(held, token=token)
