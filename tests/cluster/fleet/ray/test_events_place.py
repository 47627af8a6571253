"""Which machine of a cluster takes events: the one whose streams are the job's."""

from __future__ import annotations

import pytest

from trilith.cluster.fleet.ray.events_place import last_written_node


@pytest.mark.parametrize(
    ("written_s", "chosen"),
    [
        ({"here": None, "b": None}, None),
        ({"here": None, "b": 5.0}, "b"),
        ({"here": 1.0, "b": 5.0, "c": 3.0}, "b"),
        # A folder that all machines share.
        ({"b": 5.0, "here": 5.0, "c": 5.0}, "here"),
    ],
)
def test_node_with_the_most_recently_written_streams_is_chosen(
    written_s: dict[str, float | None], chosen: str | None
) -> None:
    assert last_written_node(written_s, "here") == chosen
