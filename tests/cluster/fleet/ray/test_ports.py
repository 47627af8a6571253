"""The deadlines of calls to a shard actor."""

from unittest.mock import Mock

import pytest
import ray
from ray.exceptions import GetTimeoutError

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.fleet.ray.ports import ActorPort


def test_a_restore_is_awaited_until_it_makes_no_progress(monkeypatch):
    port, get = ActorPort("shard-0", Mock), Mock(side_effect=GetTimeoutError)
    monkeypatch.setattr(ray, "get", get)
    port.hello = Mock(side_effect=[Mock(idle_s={"load": s, "save": 0}) for s in (1, 500, 600)])
    with pytest.raises(ShardUnavailableError, match="no response to restore"):
        port.restore(1, None, 1, None)
    assert [call.kwargs["timeout"] for call in get.call_args_list] == [600, 599, 100]
