"""The replicas of one job share their ports with each other, and with nobody else."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.ports import free_port
from trilith.base.rpc.listening import PortUnavailableError, open_listeners
from trilith.serving.config import ServingConfig
from trilith.serving.multiprocess.shared_port import SharedPort
from trilith.serving.server.port_claims import reserve_ports

pytestmark = pytest.mark.system


@pytest.fixture
def held():
    with ExitStack() as stack:
        yield stack


def listen(config: ServingConfig, held: ExitStack) -> None:
    for listener in open_listeners(config.host, config.port, shared=True):
        held.enter_context(listener)


def ports_of(config: ServingConfig) -> tuple[int, int | None, bool]:
    return config.port, config.http_port, config.shares_port


def test_ports_are_reused_across_runs_of_a_job_but_not_by_other_jobs(held) -> None:
    config = ServingConfig(port=free_port(), http_port=free_port())
    before = held.enter_context(ExitStack())
    for _ in range(3):
        run = held.enter_context(ExitStack())
        assert ports_of(reserve_ports("a", config, run)) == (config.port, config.http_port, True)
        # Whether or not anybody listens yet.
        assert ports_of(reserve_ports("b", config, held)) == (0, 0, False)
        listen(config, run)
        before.close()
        before = run
    before.close()
    assert reserve_ports("b", config, held).port == config.port


def test_port_used_by_an_unrelated_process_is_neither_shared_nor_claimed(held) -> None:
    config = ServingConfig(port=free_port(), http_port=free_port())
    listen(ServingConfig(port=config.http_port), held)
    assert ports_of(reserve_ports("a", config, held)) == (0, 0, False)
    assert reserve_ports("b", ServingConfig(port=config.port), held).port == config.port


def test_processes_of_different_replicas_never_share_a_port(held) -> None:
    config = reserve_ports("a", ServingConfig(port=free_port()), held)
    listen(config, held)
    with pytest.raises(PortUnavailableError, match="another replica is serving there"):
        SharedPort(config.host, config.port)
    theirs = SharedPort(config.host, free_port())
    held.callback(theirs.release)
    assert reserve_ports("a", ServingConfig(port=theirs.port), held).port == 0
