"""A process that follows the deletions makes few requests to a remote store."""

from unittest.mock import Mock

import pytest

from tests.simulation.environment import simulation
from trilith.ps.store.records.deletions import follow_deletions


@pytest.mark.parametrize(("is_local", "listings"), [(True, 60), (False, 6)])
def test_a_remote_store_is_listed_every_ten_seconds(is_local, listings):
    store = Mock(is_local=is_local, **{"list.return_value": []})
    with simulation(0) as scheduler, follow_deletions(lambda: store, pytest.fail):
        scheduler.sleep(59.5)
    assert store.list.call_count == listings
