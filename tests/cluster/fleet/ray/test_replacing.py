"""A deploy waits for its model to catch up, unless the old replicas already serve the model in its store."""

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from trilith.base.clock import SystemClock
from trilith.cluster.admin.offline.changes import hold_lease
from trilith.cluster.fleet.ray.replacing import _describe_store_change
from trilith.ps.store.opening import open_location


@pytest.mark.parametrize(
    ("is_behind", "has_writer", "waits"),
    [
        pytest.param(False, True, False, id="the store of the running job"),
        pytest.param(False, False, True, id="another store"),
        pytest.param(True, True, True, id="the store of a deploy that is still catching up"),
        pytest.param(True, False, True, id="the store of a deploy that has failed"),
    ],
)
def test_replicas_of_a_release_that_does_not_report_its_store(
    tmp_path, is_behind, has_writer, waits
):
    url = str(tmp_path)
    replica = Mock(state={"is_behind": is_behind})
    with ExitStack() as writer:
        writer.enter_context(hold_lease(open_location(url), "prune"))
        if not has_writer:
            writer.close()
        assert (_describe_store_change(url, [replica], SystemClock()) is not None) == waits
