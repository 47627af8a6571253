"""Fallbacks for Ray releases whose private API has changed. No test starts Ray."""

import pytest

from trilith.cluster.fleet.ray import internals

pytestmark = pytest.mark.system

START = "ray._private.services.start_ray_process"


@pytest.mark.parametrize(("option", "port"), [("runtime_env_agent_port", 7), ("renamed", 0)])
def test_the_agents_port_is_preset_only_if_ray_has_the_option(monkeypatch, caplog, option, port):
    from ray._private import services

    monkeypatch.setattr(START, lambda command: command)
    is_preset = internals.preset_agent_ports(7)
    assert services.start_ray_process(["raylet", f"--{option}=0"])[1] == f"--{option}={port}"
    assert (is_preset(), "busy machine" in caplog.text) == (bool(port), not port)


def test_missing_attributes_cause_warnings(monkeypatch, caplog):
    monkeypatch.delattr(START)
    monkeypatch.delattr("ray._private.ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV")
    monkeypatch.delenv("RAY_ENABLE_UV_RUN_RUNTIME_ENV", raising=False)
    assert not internals.preset_agent_ports(7)()
    internals.omit_uv_upload()
    assert "busy machine" in caplog.text
    assert "may upload" in caplog.text
