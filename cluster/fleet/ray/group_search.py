"""Reserve a placement group for one process in the background, for as long as that takes."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.cluster.fleet.ray.capacity import free_if_groups_released
from trilith.cluster.fleet.ray.placement import (
    create_group,
    release_groups,
    wait_for_node,
    wait_until_released,
)

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.placement import PlacementRequest
    from trilith.cluster.fleet.ray.spreading import Spreader

# Ray places a group within milliseconds if a machine has the capacity.
_PLACE_S = 0.1
# Ray retries a pending group every second, and reports freed resources with a delay.
_PIN_S = 5.0


class GroupSearch:
    """The search for a machine for a request of one process. Its pending group shows an autoscaler the demand.

    If the process must be apart from its copies, the group is pinned to the machine that was found. See
    placement.pin_requests() for the reason.
    """

    def __init__(
        self, job: str, request: PlacementRequest, spreader: Spreader, clock: Clock
    ) -> None:
        self._job = job
        self.request = request
        self._spreader = spreader
        self._clock = clock
        self._is_requested = False

    def advance(self, avoided_nodes: frozenset[str]) -> bool:
        """Continue the search, and return whether the group is reserved. This blocks for a few seconds at most."""
        if not self._is_requested or avoided_nodes != self.request.avoided_nodes:
            self.request = replace(self.request, avoided_nodes=avoided_nodes)
            self._replace_group(self._steered_request())
            self._is_requested = True

        name = self.request.name
        node = wait_for_node(name, _PLACE_S)
        if node is None or self.request.apart == "preferred":
            return node is not None

        # If another group takes the resources before the pinned one does, the search starts over.
        self._is_requested = False
        self._replace_group(replace(self.request, avoided_nodes=frozenset(), pinned_node=node))
        return wait_for_node(name, _PIN_S) is not None

    def _steered_request(self) -> PlacementRequest:
        """Return the request with a preferred machine that has no copy of the process, if it fits anywhere now."""
        name = self.request.name
        free = free_if_groups_released([name])
        layout = self._spreader.layout(
            [self.request], free, self._spreader.placed_processes(but=[name])
        )
        return self.request if layout is None else layout.rooms[0]

    def _replace_group(self, request: PlacementRequest) -> None:
        release_groups(self._job, [request.name])
        wait_until_released([request.name], self._clock)
        create_group(request)
