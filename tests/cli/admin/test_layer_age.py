"""The status shows the age of layers that lag behind the embeddings."""

import pytest

from trilith.cli.admin.status_screen import _format_ages
from trilith.ps.status import ReplicaStatus


@pytest.mark.parametrize(
    ("layers_s", "shown"), [(None, "2.00 s"), (2.001, "2.00 s"), (12.0, "2.00 s\nlayers\n12.00 s")]
)
def test_the_age_of_the_layers_is_shown_only_if_they_lag(layers_s, shown):
    status = ReplicaStatus("a", True, [1], [1], 0, None, None, None, 2.0, layers_age_s=layers_s)
    assert _format_ages(status) == shown
